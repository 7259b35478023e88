"""What `lb run --tls` stands for: names, where their certificates come from, and port 80."""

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
HTTP = ":80"  # Where authorities ask, and browsers begin.
PRIVATE_FOLDER = 0o700
# Names that DNS leads nowhere in public (RFC 2606, 6761, 6762, 7686, 8375, 9476, and ICANN's
# .internal): no authority of the web gives a certificate for them.
RESERVED = (
    *("localhost", "test", "example", "invalid", "local", "internal", "onion", "alt", "home.arpa"),
    *("corp", "home", "intranet", "lan", "private"),
)


@dataclass(frozen=True, slots=True)
class Secured:
    """`ordered` have certificates of an authority, `own` have some that we make ourselves."""

    ordered: tuple[str, ...]
    own: tuple[str, ...]
    listen: tuple[str, ...]
    http: str | None
    authority: str | None
    state: Path

    def certificates(self) -> str:
        """Return what a listener's `tls` says."""
        made = (
            f"{{ cert = {json.dumps(str(cert))}, key = {json.dumps(str(key))} }}"
            for cert, key in map(self._files, self.own)
        )
        ordered = f"{{ acme = {json.dumps(self.ordered)} }}"
        return f"tls = [{', '.join([*([ordered] if self.ordered else []), *made])}]"

    def sections(self) -> list[str]:
        """Return what a file has beside that listener."""
        lines = []
        if self.authority:
            lines += ["[acme]", f"directory = {json.dumps(self.authority)}", ""]
        if self.http:
            lines += ["[listener.plain]", f"address = {json.dumps(self.http)}"]
            lines += [f'plugins = [{{ use = "redirect", {self._redirect()} }}]', ""]
        return lines

    def prepare(self, data_dir: Path) -> None:
        """Make our own, and have those that are ordered, with the account, outlive the data_dir."""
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
        """Say where to: what the web reaches at port 80 it reaches at 443, whatever ours are."""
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
    """Judge the words of a command line. UsageError says what is wrong with them."""
    read = list(dict.fromkeys(map(_read, names)))
    own = tuple(each for each in read if is_private(each, asked=authority is not None))
    ordered = tuple(each for each in read if each not in own)
    if own and ordered:  # Or who asks for one that has not come yet would be shown the other.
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
    Whether no authority of the web can give a certificate for a name, or an address.

    `asked`: one is named that may be a company's own, and knows the company's names.
    """
    name = name.removeprefix("*.")
    if not is_host_name(name) or name == "localhost" or name.endswith(".localhost"):
        return True
    return not asked and ("." not in name or f".{name}".endswith(tuple(f".{e}" for e in RESERVED)))


def _read(text: str) -> str:
    """Take a name, a wildcard or an address."""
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
