"""The config behind `lb run --tls`: ACME or self-signed certificates, and the HTTP redirect."""

from __future__ import annotations

import ipaddress
import json
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from lb.cli.output import say
from lb.config.addresses import BadAddressError, is_host_name, listen_address
from lb.config.find import state_directory
from lb.errors import StartError, UsageError, reason_of
from lb.supervisor.children import environment

HTTPS = ":443"
HTTP = ":80"  # For ACME HTTP-01 challenges and redirects to HTTPS.
PRIVATE_FOLDER = 0o700
# Suffixes that are not in the public DNS (RFC 2606, 6761, 6762, 7686, 8375, 9476, and ICANN's
# .internal). Public CAs do not issue certificates for them.
RESERVED = (
    *("localhost", "test", "example", "invalid", "local", "internal", "onion", "alt", "home.arpa"),
    *("corp", "home", "intranet", "lan", "private"),
)


@dataclass(frozen=True, slots=True)
class Secured:
    """The TLS settings. `ordered` names use ACME; `own` names get self-signed certificates."""

    ordered: tuple[str, ...]
    own: tuple[str, ...]
    listen: tuple[str, ...]
    http: str | None
    authority: str | None
    state: Path

    def certificates(self) -> str:
        """Return the listener's `tls` setting as a TOML line."""
        made = (
            f"{{ cert = {json.dumps(str(cert))}, key = {json.dumps(str(key))} }}"
            for cert, key in map(self._files, self.own)
        )
        ordered = f"{{ acme = {json.dumps(self.ordered)} }}"
        return f"tls = [{', '.join([*([ordered] if self.ordered else []), *made])}]"

    def sections(self) -> list[str]:
        """Return the TOML lines for the ACME section and the plain HTTP listener."""
        lines = []
        if self.authority:
            lines += ["[acme]", f"directory = {json.dumps(self.authority)}", ""]
        if self.http:
            lines += ["[listener.plain]", f"address = {json.dumps(self.http)}"]
            lines += [f'plugins = [{{ use = "redirect", {self._redirect()} }}]', ""]
        return lines

    def prepare(self, data_dir: Path) -> None:
        """Create self-signed certificates, and store ACME state outside the temporary data_dir."""
        kept = self.state / "acme"
        try:
            for folder in (data_dir, kept, self.state / "self-signed"):
                folder.mkdir(PRIVATE_FOLDER, parents=True, exist_ok=True)
            (data_dir / "acme").symlink_to(kept.absolute())
        except OSError as error:
            raise StartError(
                f"cannot store certificates in {self.state}: {reason_of(error)}",
                "set $XDG_STATE_HOME to a directory that this user can write to",
            ) from None
        for name in self.own:
            cert, key = self._files(name)
            words = [sys.executable, "-m", "lb.cli.self_signed", name, str(cert), str(key)]
            done = subprocess.run(words, env=environment(), capture_output=True, check=False)
            if done.returncode:
                raise StartError(done.stderr.decode(errors="replace").strip().removeprefix("lb: "))
            say(
                f"{name}: using a self-signed certificate, because public CAs do not issue for"
                " this name"
            )
            say(f"    clients must trust it explicitly, for example: curl --cacert {cert}")
        if self.ordered:
            say(
                f"{', '.join(self.ordered)}: certificates are obtained automatically and stored in"
                f" {kept}"
            )

    def _files(self, name: str) -> tuple[Path, Path]:
        place = self.state / "self-signed" / name.replace("*", "_")
        return place.with_name(f"{place.name}.pem"), place.with_name(f"{place.name}.key")

    def _redirect(self) -> str:
        """Return the redirect settings. ACME names are assumed to be public on port 443."""
        port = self.listen[0].rpartition(":")[2]
        if self.ordered or port == "443" or not port.isdigit():
            return "https = true"
        return f'to = "https://{{host}}:{port}{{path}}?{{query}}"'


def secured(
    names: Sequence[str],
    listen: tuple[str, ...],
    http: str | None,
    authority: str | None,
    environ: Mapping[str, str],
) -> Secured:
    """Validate the TLS options and return the settings. Raise UsageError if they are invalid."""
    read = list(dict.fromkeys(map(_read, names)))
    own = tuple(each for each in read if is_private(each, asked=authority is not None))
    ordered = tuple(each for each in read if each not in own)
    if own and ordered:  # A name still awaiting ACME would get the self-signed certificate.
        raise UsageError(
            f"cannot combine {own[0]}, which needs a self-signed certificate, with {ordered[0]},"
            " which gets one from a CA",
            "run a separate instance for each, with different --listen and --http addresses, or"
            " use a config file",
        )
    for name in ordered:
        if name.startswith("*."):
            raise UsageError(
                f'"{name}" is a wildcard and needs the ACME DNS challenge,'
                " which Accord does not support",
                "list each name, or obtain the certificate with certbot; see docs/how-to/tls.md",
            )
    try:
        plain = str(listen_address(http)) if http else None
    except BadAddressError as error:
        raise UsageError(str(error), error.hint) from None
    if plain is None and (ordered or not listen):
        plain = HTTP
    state = Path(state_directory(environ))
    return Secured(ordered, own, listen or (HTTPS,), plain, authority, state)


def is_private(name: str, *, asked: bool = False) -> bool:
    """
    Return whether a name or IP address needs a self-signed certificate.

    `asked` means that `--acme` was given. That CA may be private and issue for internal names.
    """
    name = name.removeprefix("*.")
    if not is_host_name(name) or name == "localhost" or name.endswith(".localhost"):
        return True
    return not asked and ("." not in name or f".{name}".endswith(tuple(f".{e}" for e in RESERVED)))


def _read(text: str) -> str:
    """Validate and normalize a host name, wildcard or IP address."""
    name = text.lower().removesuffix(".")
    try:
        return str(ipaddress.ip_address(name.removeprefix("[").removesuffix("]")))
    except ValueError:
        if is_host_name(name.removeprefix("*.")):
            return name
    host = name.partition("://")[2] or name
    host = host.partition("/")[0].partition(":")[0]
    hint = (
        "use the Punycode (xn--) form of the name"
        if not name.isascii()
        else "give a domain name, such as --tls www.example.com"
    )
    if host != name and is_host_name(host):
        hint = f"use --tls {host}, and set the port with --listen"
    raise UsageError(f'"{text}" is not a valid name for a certificate', hint)
