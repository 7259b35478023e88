"""Certificates that listeners show: from files, or ordered by ACME and kept in the data_dir."""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Any

from pydantic import model_validator

from lb.config.kinds import Kind, Text, shown, wrong
from lb.config.requests import HostPattern
from lb.config.secrets import PlainSecret
from lb.config.section import File, Section, Several, String, internal, setting
from lb.config.uses import Carrier


@dataclass(frozen=True, slots=True)
class OrderedName(HostPattern):
    """A host that an authority can ask over HTTP whether it is ours."""

    words = 'host, like "example.com"'

    def read(self, value: object) -> str:
        """Take one name."""
        name = HostPattern.read(self, value)
        if name.startswith("*."):
            raise wrong(
                f"{shown(name)} has to be proved by DNS, which is not done here",
                "write each name, or have certbot order it: docs/how-to/tls.md",
            )
        if name.startswith("[") or name.rpartition(".")[2].isdigit():
            raise wrong(f"{shown(name)} is an address", "certificates are ordered for names")
        return name


@dataclass(frozen=True, slots=True)
class DirectoryUrl(Kind):
    """Where an authority begins."""

    words = 'URL, like "https://acme-v02.api.letsencrypt.org/directory"'

    def read(self, value: object) -> str:
        """Take one that is proved by TLS: who answers there decides whom we serve as."""
        text = Text().read(value)
        if not text.startswith("https://"):
            raise wrong(f"{shown(text)} is no https:// address", "its documentation names one")
        return text


class Certificate(Carrier):
    """A certificate that we show, with its chain, and its key."""

    noun = "a certificate"

    cert: File = setting(
        "",
        "A PEM file: the certificate, then those that lead from it to its authority.",
        "example.pem",
    )
    key: File = setting("", "A PEM file with its private key, without a passphrase.", "example.key")
    acme: Several[Annotated[str, OrderedName()]] = setting(
        [],
        "Instead of files: names whose certificates are ordered and renewed by themselves, as"
        " [acme] says; one for each name.",
        ["example.com", "www.example.com"],
    )
    folder: str = internal("", "*folder")  # Where those are kept.

    @model_validator(mode="after")
    def _comes_from_somewhere(self) -> Certificate:
        if self.acme and (self.cert or self.key):
            raise wrong("a certificate is ordered or lies in files, not both", "leave one out")
        if not self.acme and not (self.cert and self.key):
            key = "key" if self.cert else "cert"
            ordered = "" if self.cert or self.key else ', or acme = ["example.com"]'
            example = type(self).model_fields[key].examples or [""]
            raise wrong(f"a certificate needs {key}", f"add {key} = {shown(example[0])}{ordered}")
        return self

    def hide(self, shown: dict[str, Any], *, marked: bool) -> None:
        """Show what is written, so that it can be written again."""
        for key in [key for key, value in shown.items() if not value]:
            del shown[key]

    def files(self) -> Iterator[tuple[str, str]]:
        """Yield where each certificate lies, or is to, and where its key does."""
        if not self.acme:
            yield self.cert, self.key
        for name in self.acme:
            place = os.path.join(self.folder, name)
            yield f"{place}.pem", f"{place}.key"


class Acme(Section):
    """Who is asked for the certificates that `acme` names, by ACME (RFC 8555)."""

    noun = "[acme]"

    email: String | None = setting(None, "Whom the authority may write to.", "ops@example.com")
    directory: Annotated[str, DirectoryUrl()] = setting(
        "https://acme-v02.api.letsencrypt.org/directory",
        "The authority. To order is to agree to its terms.",
        "https://acme.internal/directory",
    )
    ca: File | None = setting(
        None,
        "A PEM file by which to know the authority itself, where it is a private one.",
        "internal-ca.pem",
    )
    secret: Annotated[str, PlainSecret()] = setting(
        "",
        "What the account's key is made of, the same on all instances of a group. Default:"
        " cluster.secret; alone, one of our own.",
        repr=False,
    )
    secret_file: File | None = setting(None, "A file that holds it.", "acme.secret")
    eab_id: String | None = setting(
        None,
        "Where the authority wants to know whose customer one is, as ZeroSSL does: the id that it"
        " gives for external account binding,",
        "kid-1",
    )
    eab_key: Annotated[str, PlainSecret()] = setting(
        "", "and the HMAC key that goes with it.", repr=False
    )
    eab_key_file: File | None = setting(None, "A file that holds that key.", "zerossl.key")

    @model_validator(mode="after")
    def _binding_is_whole(self) -> Acme:
        if bool(self.eab_id) != bool(self.eab_key or self.eab_key_file):
            raise wrong("eab_id and its key go together", "add eab_id and eab_key_file")
        return self
