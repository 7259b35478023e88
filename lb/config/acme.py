"""Schema of `[acme]` and of listener certificates, which come from files or from an ACME CA."""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Any

from pydantic import model_validator

from lb.config.http_types import HostPattern
from lb.config.plugin_refs import Carrier
from lb.config.secrets import PlainSecret
from lb.config.section import File, Section, Several, String, internal, setting
from lb.config.value_types import Kind, Text, shown, wrong


@dataclass(frozen=True, slots=True)
class OrderedName(HostPattern):
    """A host name that can be validated with the HTTP-01 challenge."""

    words = 'host name, such as "example.com"'

    def read(self, value: object) -> str:
        """Parse a host name, rejecting wildcards and IP addresses."""
        name = HostPattern.read(self, value)
        if name.startswith("*."):
            raise wrong(
                f"{shown(name)} is a wildcard, which requires the unsupported DNS-01 challenge",
                "list each host name, or obtain the certificate with certbot: see"
                " docs/how-to/tls.md",
            )
        if name.startswith("[") or name.rpartition(".")[2].isdigit():
            raise wrong(
                f"{shown(name)} is an IP address",
                "Accord requests ACME certificates only for host names",
            )
        return name


@dataclass(frozen=True, slots=True)
class DirectoryUrl(Kind):
    """The URL of an ACME directory (RFC 8555 7.1.1)."""

    words = 'URL, such as "https://acme-v02.api.letsencrypt.org/directory"'

    def read(self, value: object) -> str:
        """Require https://, because this server issues the certificates that listeners present."""
        text = Text().read(value)
        if not text.startswith("https://"):
            raise wrong(
                f"{shown(text)} is not an https:// URL",
                "see the CA's documentation for its ACME directory URL",
            )
        return text


class Certificate(Carrier):
    """A TLS certificate and its private key, from files or from an ACME CA."""

    noun = "a certificate"

    cert: File = setting(
        "",
        "Certificate chain (PEM file): the server certificate, followed by any intermediate"
        " certificates.",
        "example.pem",
    )
    key: File = setting(
        "", "Private key of the certificate (PEM file, without a passphrase).", "example.key"
    )
    acme: Several[Annotated[str, OrderedName()]] = setting(
        [],
        "Host names to obtain and renew certificates for automatically, instead of using cert and"
        " key. Each name gets its own certificate from the CA in [acme].",
        ["example.com", "www.example.com"],
    )
    folder: str = internal("", "*folder")  # the directory that stores ACME certificates

    @model_validator(mode="after")
    def _comes_from_somewhere(self) -> Certificate:
        if self.acme and (self.cert or self.key):
            raise wrong(
                "a certificate must use either acme or cert and key, not both", "remove one of them"
            )
        if not self.acme and not (self.cert and self.key):
            key = "key" if self.cert else "cert"
            ordered = "" if self.cert or self.key else ', or acme = ["example.com"]'
            example = type(self).model_fields[key].examples or [""]
            raise wrong(
                f"a certificate requires {key}", f"add {key} = {shown(example[0])}{ordered}"
            )
        return self

    def hide(self, shown: dict[str, Any], *, marked: bool) -> None:
        """Omit empty keys, so that the output is a valid config again."""
        for key in [key for key, value in shown.items() if not value]:
            del shown[key]

    def files(self) -> Iterator[tuple[str, str]]:
        """Yield (certificate path, key path) pairs. ACME files may not exist yet."""
        if not self.acme:
            yield self.cert, self.key
        for name in self.acme:
            place = os.path.join(self.folder, name)
            yield f"{place}.pem", f"{place}.key"


class Acme(Section):
    """The CA that issues certificates automatically through ACME (RFC 8555)."""

    noun = "[acme]"

    email: String | None = setting(
        None, "Contact email address for the ACME account.", "ops@example.com"
    )
    directory: Annotated[str, DirectoryUrl()] = setting(
        "https://acme-v02.api.letsencrypt.org/directory",
        "Directory URL of the ACME CA. By requesting certificates, you agree to the CA's terms of"
        " service.",
        "https://acme.internal/directory",
    )
    ca: File | None = setting(
        None,
        "CA certificates (PEM file) for verifying the HTTPS certificate of a private ACME server.",
        "internal-ca.pem",
    )
    secret: Annotated[str, PlainSecret()] = setting(
        "",
        "Secret from which the ACME account key is derived. It must be the same on all cluster"
        " members. Defaults to cluster.secret; a standalone instance generates its own.",
        repr=False,
    )
    secret_file: File | None = setting(
        None, "File that contains the ACME secret, as an alternative to `secret`.", "acme.secret"
    )
    eab_id: String | None = setting(
        None,
        "Key ID for external account binding (EAB), which some CAs, such as ZeroSSL, require.",
        "kid-1",
    )
    eab_key: Annotated[str, PlainSecret()] = setting(
        "", "HMAC key for external account binding (EAB).", repr=False
    )
    eab_key_file: File | None = setting(
        None, "File that contains the EAB HMAC key, as an alternative to `eab_key`.", "zerossl.key"
    )

    @model_validator(mode="after")
    def _binding_is_whole(self) -> Acme:
        if bool(self.eab_id) != bool(self.eab_key or self.eab_key_file):
            raise wrong(
                "external account binding requires both eab_id and its key",
                "add eab_id and eab_key_file",
            )
        return self
