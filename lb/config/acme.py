"""Schema of `[acme]` and of listener certificates, which come from files or from an ACME CA."""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Any

from pydantic import model_validator

from lb.config.addresses import is_http_url
from lb.config.http_types import HostPattern
from lb.config.plugin_sections import SectionWithInternalFields
from lb.config.secrets import UnhashedSecret
from lb.config.section import File, OneOrMany, Section, String, internal_field, setting
from lb.config.value_types import Text, ValueType, quote_value, value_error


@dataclass(frozen=True, slots=True)
class AcmeHostName(HostPattern):
    """A host name that can be validated with the HTTP-01 challenge."""

    description = 'host name, such as "example.com"'

    def parse(self, value: object) -> str:
        """Parse a host name, rejecting wildcards and IP addresses."""
        name = HostPattern.parse(self, value)
        if name.startswith("*."):
            raise value_error(
                f"{quote_value(name)} is a wildcard, which requires the unsupported DNS-01 challenge",
                "list each host name, or obtain the certificate with certbot: see docs/how-to/tls.md",
            )
        if name.startswith("[") or name.rpartition(".")[2].isdigit():
            raise value_error(
                f"{quote_value(name)} is an IP address",
                "Accord requests ACME certificates only for host names",
            )
        return name


@dataclass(frozen=True, slots=True)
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


class Certificate(SectionWithInternalFields):
    """A TLS certificate and its private key, from files or from an ACME CA."""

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
        " key. Each name gets its own certificate from the CA in [acme].",
        ["example.com", "www.example.com"],
    )
    folder: str = internal_field("", "*folder")  # the directory that stores ACME certificates

    @model_validator(mode="after")
    def _require_acme_or_files(self) -> Certificate:
        if self.acme and (self.cert or self.key):
            raise value_error(
                "a certificate must use either acme or cert and key, not both", "remove one of them"
            )
        if not self.acme and not (self.cert and self.key):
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

    def file_pairs(self) -> Iterator[tuple[str, str]]:
        """Yield (certificate path, key path) pairs. ACME files may not exist yet."""
        if not self.acme:
            yield self.cert, self.key
        for name in self.acme:
            stem = os.path.join(self.folder, name)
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
    secret: Annotated[str, UnhashedSecret()] = setting(
        "",
        "Secret from which the ACME account key is derived. It must be the same on all cluster"
        " members. Defaults to cluster.secret; a standalone instance generates its own.",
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
