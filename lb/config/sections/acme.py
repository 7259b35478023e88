"""Schema of `[acme]`, `[acme_dns]` and listener certificates, which come from files or an ACME CA."""

import os
import re
from collections.abc import Collection, Iterable, Iterator
from typing import Annotated, Any, Final

from pydantic import ValidationInfo, model_validator

from lb.config.sections.plugin_sections import SectionWithInternalFields
from lb.config.values.address_types import DnsServer
from lb.config.values.addresses import is_host_name, is_host_name_or_ip, is_http_url
from lb.config.values.http_types import HostPattern
from lb.config.values.secrets import ALLOW_REDACTED, UnhashedSecret
from lb.config.values.section import (
    Bool,
    File,
    NameStr,
    OneOrMany,
    PositiveSeconds,
    Seconds,
    Section,
    String,
    internal_field,
    setting,
)
from lb.config.values.value_errors import quote_value, value_error
from lb.config.values.value_types import Choice, Text, ValueType
from lb.support.host_port import split_host_port

PROPAGATION_TIMEOUT_MAX_S: Final = 1800.0
# Suffixes that are not in the public DNS (RFC 2606, 6761, 6762, 7686, 8375, 9476, and ICANN's
# .internal). Public CAs do not issue certificates for them.
RESERVED_SUFFIXES: Final = (
    ".localhost",
    ".test",
    ".example",
    ".invalid",
    ".local",
    ".internal",
    ".onion",
    ".alt",
    ".home.arpa",
    ".corp",
    ".home",
    ".intranet",
    ".lan",
    ".private",
)
# The keys of `[acme_dns]` that only some providers use.
_PROVIDER_KEYS: Final = {
    "rfc2136": ("server", "key_name", "key_algorithm", "token", "token_file"),
    "cloudflare": ("token", "token_file"),
    "command": ("command",),
}
# The name of a challenge record becomes an argument of the operator's command.
RECORD_NAME: Final = re.compile(r"(?:\w[\w-]{0,62}\.)+", re.ASCII)
RECORD_NAME_MAX: Final = 254  # Characters, with the final dot.


class AcmeHostName(HostPattern):
    """A host name or wildcard that a CA can issue a certificate for."""

    description = 'host name, such as "example.com" or "*.example.com"'

    def parse(self, value: object) -> str:
        """Parse a host name, rejecting IP addresses."""
        name = HostPattern.parse(self, value)
        if name.startswith("[") or name.rpartition(".")[2].isdigit():
            raise value_error(
                f"{quote_value(name)} is an IP address",
                "Accord requests ACME certificates only for host names",
            )
        return name


class AcmeDirectoryUrl(ValueType):
    """The URL of an ACME directory (RFC 8555 7.1.1)."""

    description = 'URL, such as "https://acme-v02.api.letsencrypt.org/directory"'

    def parse(self, value: object) -> str:
        """Require https://, because this server issues the certificates that listeners present."""
        text = Text().parse(value)
        if not text.startswith("https://") or not is_http_url(text):
            raise value_error(
                f"{quote_value(text)} is not an https:// URL",
                "see the CA's documentation for its ACME directory URL",
            )
        return text


class DnsUpdateServer(ValueType):
    """The host name or IP address of a DNS server, with an optional port."""

    description = 'address, such as "ns1.example.com" or "10.0.0.2:53"'

    def parse(self, value: object) -> str:
        """Parse `host` or `host:port`."""
        text = self.require_str(value)
        host, port = split_host_port(text)
        if (
            not is_host_name_or_ip(host)
            or not re.fullmatch("[0-9]{0,5}", port)
            or not 0 < int(port or 53) < 65536
        ):
            raise value_error(f"{quote_value(text)} is not a server address", 'write "ns1.example.com:53"')
        return text


class DelegatedHost(AcmeHostName):
    """A host name whose challenge record is delegated. Its wildcard has the same record."""

    description = 'host name, such as "example.com"'

    def parse(self, value: object) -> str:
        """Parse a host name, rejecting wildcards and the name of the challenge record itself."""
        text = self.require_str(value).lower()
        host = text.removeprefix("_acme-challenge.").removeprefix("*.")
        if host != text:
            raise value_error(
                f"{quote_value(text)} is not a plain host name",
                f"write {quote_value(host)}, which also applies to its wildcard certificate",
            )
        return AcmeHostName.parse(self, value)


class RecordName(ValueType):
    """The name of a DNS record, which may contain underscores."""

    description = 'DNS name, such as "example.com.challenges.example.net"'

    def parse(self, value: object) -> str:
        """Parse the name, and return it in lower case without a final dot."""
        name = self.require_str(value).lower().removesuffix(".")
        if not RECORD_NAME.fullmatch(f"{name}.") or len(name) >= RECORD_NAME_MAX:
            raise value_error(
                f"{quote_value(value)} is not a valid record name",
                "use only letters, digits, underscores and hyphens, and do not start a label with a hyphen",
            )
        return name


class SelfSignedName(HostPattern):
    """A host name, wildcard or IP address in a self-signed certificate."""

    sent_to_clients = True


def needs_self_signed_cert(name: str, *, custom_ca: bool = False) -> bool:
    """
    Return whether a name or IP address needs a self-signed certificate.

    `custom_ca` means that an ACME CA was chosen. That CA may be private and issue for internal names.
    """
    name = name.removeprefix("*.")
    if not is_host_name(name) or name == "localhost" or name.endswith(".localhost"):
        return True
    return not custom_ca and ("." not in name or name.endswith(RESERVED_SUFFIXES))


class Certificate(SectionWithInternalFields):
    """A TLS certificate and its private key, from files, from an ACME CA or self-signed."""

    noun = "a certificate"

    cert: File = setting(
        "",
        "Certificate chain (PEM file): the server certificate, followed by any intermediate certificates.",
        "example.pem",
    )
    key: File = setting("", "Private key of the certificate (PEM file, without a passphrase).", "example.key")
    acme: OneOrMany[Annotated[str, AcmeHostName()]] = setting(
        [],
        "Host names to obtain and renew certificates for automatically, instead of using cert and"
        " key. Each name gets its own certificate from the CA in [acme]. Wildcards require [acme_dns].",
        ["example.com", "www.example.com"],
    )
    self_signed: OneOrMany[Annotated[str, SelfSignedName()]] = setting(
        [],
        "Host names or IP addresses to create self-signed certificates for, instead of using cert and key."
        " Each instance keeps its own certificates in the subdirectory `self-signed` of instance.data_dir.",
        ["localhost"],
    )
    directory: str = internal_field("", "*directory")  # the directory for ACME or self-signed certificates
    # A site's certificate is never presented to a client that asks for an unknown name.
    named_only: bool = internal_field(False, "*named_only")
    site_hosts: list[str] = internal_field([], "*site_hosts")  # The names of the sites that list these files.
    # The entry has no files, and stands for the certificates that are ordered for runtime host names.
    runtime: bool = internal_field(False, "*runtime")

    @model_validator(mode="before")
    @classmethod
    def _read_dumped_hosts(cls, value: object, info: ValidationInfo) -> object:
        """Accept the key that `redact` adds to a dump, but not from a file."""
        if isinstance(value, dict) and "hosts" in value and "folder" not in (info.context or {}):
            return {"*site_hosts" if key == "hosts" else key: each for key, each in value.items()}
        return value

    @model_validator(mode="after")
    def _require_acme_or_files(self, info: ValidationInfo) -> Certificate:
        if not self.model_fields_set and info.context == ALLOW_REDACTED:
            return self  # The admin API shows a `runtime` entry as an empty table.
        if self.acme and (self.cert or self.key):
            raise value_error(
                "a certificate must use either acme or cert and key, not both", "remove one of them"
            )
        if self.self_signed and (self.acme or self.cert or self.key):
            raise value_error(
                "a self-signed certificate must not also have acme, cert or key", "use a separate entry"
            )
        if not (self.managed_names or self.runtime or (self.cert and self.key)):
            key = "key" if self.cert else "cert"
            acme_hint = "" if self.cert or self.key else ', or acme = ["example.com"]'
            example = type(self).model_fields[key].examples or [""]
            raise value_error(
                f"a certificate requires {key}", f"add {key} = {quote_value(example[0])}{acme_hint}"
            )
        return self

    def redact(self, dump: dict[str, Any], *, marked: bool) -> None:
        """Omit empty keys, so that the output is a valid config again."""
        for key in [key for key, value in dump.items() if not value]:
            del dump[key]
        if self.site_hosts:  # Two sites may swap their certificates and change nothing else.
            dump["hosts"] = self.site_hosts

    @property
    def managed_names(self) -> list[str]:
        """The names whose certificates Accord obtains or creates itself."""
        return self.acme or self.self_signed

    @property
    def uses_acme(self) -> bool:
        """Whether the entry needs an account with the ACME CA."""
        return bool(self.acme) or self.runtime

    def file_pairs(self) -> Iterator[tuple[str, str]]:
        """Yield (certificate path, key path) pairs. The files of managed names may not exist yet."""
        if self.cert:
            yield self.cert, self.key
        for name in self.managed_names:
            stem = os.path.join(self.directory, name.replace("*", "_"))
            yield f"{stem}.pem", f"{stem}.key"


class Acme(Section):
    """The CA that issues certificates automatically through ACME (RFC 8555)."""

    noun = "[acme]"

    email: String | None = setting(None, "Contact email address for the ACME account.", "ops@example.com")
    directory: Annotated[str, AcmeDirectoryUrl()] = setting(
        "https://acme-v02.api.letsencrypt.org/directory",
        "Directory URL of the ACME CA. By requesting certificates, you agree to the CA's terms of service.",
        "https://acme.internal/directory",
    )
    ca: File | None = setting(
        None,
        "CA certificates (PEM file) for verifying the HTTPS certificate of a private ACME server.",
        "internal-ca.pem",
    )
    profile: String | None = setting(
        None,
        "Name of the certificate profile to request from the CA. By default, the CA chooses a profile.",
        "shortlived",
    )
    secret: Annotated[str, UnhashedSecret()] = setting(
        "",
        "Secret from which the ACME account key is derived. It must be the same on all cluster members."
        " Defaults to cluster.secret. A standalone instance generates its own secret by default.",
        repr=False,
    )
    secret_file: File | None = setting(
        None, "File that contains the ACME secret, as an alternative to `secret`.", "acme.secret"
    )
    eab_id: String | None = setting(
        None, "Key ID for external account binding (EAB), which some CAs, such as ZeroSSL, require.", "kid-1"
    )
    eab_key: Annotated[str, UnhashedSecret()] = setting(
        "", "HMAC key for external account binding (EAB).", repr=False
    )
    eab_key_file: File | None = setting(
        None, "File that contains the EAB HMAC key, as an alternative to `eab_key`.", "zerossl.key"
    )

    @model_validator(mode="after")
    def _check_eab_complete(self) -> Acme:
        if bool(self.eab_id) != bool(self.eab_key or self.eab_key_file):
            raise value_error(
                "external account binding requires both eab_id and its key", "add eab_id and eab_key_file"
            )
        return self


class DnsProvider(Section):
    """How this instance publishes the TXT records of DNS-01 challenges (RFC 8555 8.4) at one DNS service."""

    noun = "a DNS provider"

    provider: Annotated[str, Choice(tuple(_PROVIDER_KEYS))] | None = setting(
        None,
        'How Accord changes DNS records: "rfc2136" sends dynamic DNS updates, "cloudflare" calls'
        ' Cloudflare\'s API, and "command" runs your own program.',
        "rfc2136",
    )
    server: Annotated[str, DnsUpdateServer()] | None = setting(
        None, "For rfc2136: the primary DNS server, which receives the updates over TCP.", "ns1.example.com"
    )
    key_name: String | None = setting(None, "For rfc2136: the name of the TSIG key.", "accord")
    key_algorithm: Annotated[
        str, Choice(("hmac-sha1", "hmac-sha224", "hmac-sha256", "hmac-sha384", "hmac-sha512"))
    ] = setting("hmac-sha256", "For rfc2136: the algorithm of the TSIG key.")
    token: Annotated[str, UnhashedSecret()] = setting(
        "", "The TSIG secret in Base64 for rfc2136, or the API token for cloudflare.", repr=False
    )
    token_file: File | None = setting(
        None, "File that contains the TSIG secret or API token, as an alternative to `token`.", "dns.token"
    )
    # There is no key for arguments, because a secret among them would be shown with the config.
    command: File | None = setting(
        None,
        'For the provider "command": the program to run, without a shell. It receives three arguments: the'
        " action (`present` or `cleanup`), the name of the TXT record, and the record's value.",
        "/usr/local/bin/dns-hook",
    )
    names: OneOrMany[Annotated[str, AcmeHostName()]] = setting(
        [],
        'Host names to validate through this provider. "*.example.com" selects all names below that domain.'
        " A wildcard name and its base domain are always validated through DNS. If no provider lists"
        " either name, both use the provider that is set directly in [acme_dns].",
        ["*.internal.example.com"],
    )
    delegation: dict[Annotated[str, DelegatedHost()], Annotated[str, RecordName()]] = setting(
        {},
        "For each host name, the DNS name at which Accord publishes the challenge TXT records. An entry also"
        " covers the host's wildcard. By default, Accord follows the CNAME records from"
        " `_acme-challenge.HOST`.",
        {"example.com": "example.com.challenges.example.net"},
    )
    resolver: OneOrMany[Annotated[str, DnsServer()]] = setting(
        [],
        "DNS servers for looking up a host name's zone and its name servers. Defaults to instance.resolver.",
        ["1.1.1.1"],
    )
    propagation_servers: OneOrMany[Annotated[str, DnsServer()]] = setting(
        [],
        "DNS servers that must return the challenge TXT record before Accord asks the CA to validate it."
        " Defaults to all authoritative servers of the zone.",
        ["10.0.0.2", "10.0.0.3"],
    )
    propagation_timeout: PositiveSeconds = setting(
        120.0,
        "How long to wait for the `propagation_servers` to return the TXT record, up to 30 minutes.",
        "10m",
    )
    propagation_delay: Seconds = setting(
        0.0,
        "Time to wait after publishing the TXT record and before checking it. The limit is 30 minutes.",
        "90s",
    )
    propagation_check: Bool = setting(
        True,
        "Whether to check that the DNS servers return the TXT record. If you turn the check off, set"
        " propagation_delay instead.",
    )

    @model_validator(mode="after")
    def _check_keys(self) -> DnsProvider:
        self._check_provider_keys()
        for key in ("propagation_timeout", "propagation_delay"):
            if getattr(self, key) > PROPAGATION_TIMEOUT_MAX_S:
                raise value_error("this duration is too long", "the maximum is 30m", at=(key,))
        if not self.propagation_check:
            self._reject_keys(("propagation_servers", "propagation_timeout"), "propagation_check = false")
            if not self.propagation_delay:
                raise value_error(
                    "without the propagation check, the CA would look for the record too early",
                    'add propagation_delay = "90s"',
                    at=("propagation_check",),
                )
        return self

    def _check_provider_keys(self) -> None:
        if self.provider is None:
            raise value_error(f"{self.noun} requires provider", 'add provider = "rfc2136"')
        own, fields = _PROVIDER_KEYS[self.provider], type(self).model_fields
        others = [key for keys in _PROVIDER_KEYS.values() for key in keys if key not in own]
        self._reject_keys(others, f'provider "{self.provider}"')
        for key in own:
            if getattr(self, key) is None and not (key == "token_file" and self.token):
                example = quote_value((fields[key].examples or [""])[0])
                raise value_error(f'provider "{self.provider}" requires {key}', f"add {key} = {example}")
        if self.key_name and not is_host_name(self.key_name):
            raise value_error("a TSIG key name must be a DNS name", 'for example "accord"', at=("key_name",))

    def _reject_keys(self, keys: Iterable[str], subject: str, hint: str = "remove it") -> None:
        for key in keys:
            if getattr(self, key) != type(self).model_fields[key].default:
                raise value_error(f"{subject} does not use {key}", hint, at=(key,))

    def patterns(self) -> set[str]:
        """Return the host names and wildcards that select this provider."""
        return {*self.names, *self.delegation}


class AcmeDns(DnsProvider):
    """The default DNS provider, if there is one, and the providers for particular host names."""

    noun = "[acme_dns]"

    providers: dict[NameStr, DnsProvider] = setting(
        {},
        "Further DNS providers, each in a table [acme_dns.providers.NAME]. A provider is used for the host"
        " names that its `names` and `delegation` keys list. If several providers match, the most specific"
        " match wins. Providers do not inherit settings from [acme_dns].",
    )

    def _check_provider_keys(self) -> None:
        if self.provider is None and self.providers:
            hint = "move it to the tables in acme_dns.providers"
            self._reject_keys(DnsProvider.model_fields, "[acme_dns] without provider", hint)
        else:
            super()._check_provider_keys()
        owners: dict[str, str] = {}
        for path, each in self.by_path().items():
            if each is not self and not each.patterns():
                raise value_error(
                    "a named DNS provider requires names, or no certificate would use it",
                    'add names = ["example.org", "*.example.org"]',
                    at=path[1:],
                )
            for pattern in sorted(each.patterns()):
                if pattern in owners:
                    message = f"{quote_value(pattern)} is already assigned to [{owners[pattern]}]"
                    raise value_error(message, "list it for only one provider", at=path[1:])
                owners[pattern] = ".".join(path)

    def by_path(self) -> dict[tuple[str, ...], DnsProvider]:
        """Return all providers, by the key path of their table."""
        default: dict[tuple[str, ...], DnsProvider] = {("acme_dns",): self} if self.provider else {}
        return default | {("acme_dns", "providers", name): each for name, each in self.providers.items()}

    def provider_for(self, name: str, acme_names: Collection[str]) -> DnsProvider | None:
        """
        Return the provider that validates `name`, or None if there is none.

        `acme_names` are all names that listeners request. A domain and its wildcard have the same
        challenge record, so they always have the same provider.
        """
        host = name.removeprefix("*.")
        has_wildcard = name != host or f"*.{host}" in acme_names
        labels = host.split(".")
        wildcards = [f"*.{'.'.join(labels[start:])}" for start in range(not has_wildcard, len(labels))]
        for pattern in (host, *wildcards):
            for each in self.by_path().values():
                if pattern in each.names or pattern in each.delegation:
                    return each
        return self if has_wildcard and self.provider else None
