"""What a config file says of its instance's admin address, read without the daemon's eyes.

pydantic would take longer than a whole command may, and a file with errors must not keep anyone
from asking the instance how it is.
"""

from __future__ import annotations

import os
import re
import socket
import stat
from contextlib import suppress
from dataclasses import dataclass
from glob import glob

from lb.cli.output import say
from lb.config.environment import replace
from lb.errors import UsageError
from lb.named_file import read_named

HERE = "lb.toml"  # In the folder that one stands in.
DEFAULT_ADMIN = "127.0.0.1:9900"
FILE_BYTES_MAX = 1024 * 1024
INCLUDES_DEEP_MAX = 8

_ADMIN_SECTION = re.compile(r"\s*\[\s*admin\s*\]\s*(#.*)?$")
_ADMIN_ADDRESS = re.compile(r"""\s*address\s*=\s*["']([^"']+)["']""")


@dataclass(frozen=True, slots=True)
class Named:
    """An admin address; with a certificate it speaks TLS, and shows that one."""

    address: str
    cert: str = ""


def named_by_config(given: str | None) -> Named | None:
    """Find `admin.address` in the config file that is meant."""
    meant = given or os.environ.get("LB_CONFIG")
    for path in (meant, HERE, "/etc/lb/lb.toml"):
        if not path:
            continue
        try:
            named = named_in(path, ours=path == HERE != meant)
            if path == meant or path != HERE or not (reason := _why_not(path, named)):
                return named
            say(f"ignoring ./{path} because it {reason}; to use it anyway, pass it with -c")
        except (OSError, UnicodeError) as error:
            if path == given:
                raise UsageError(
                    f"cannot read {path}: {error}", "check the path given with -c"
                ) from None
            if not isinstance(error, FileNotFoundError):
                say(f"cannot read admin.address from {path}: {error}")
            if path == os.environ.get("LB_CONFIG"):
                return None  # The file that is meant is known; others are not.
    return None


def _why_not(path: str, named: Named | None) -> str:
    """
    Say why a file is left alone that nobody named, and that only lies in the folder we stand in.

    Who wrote it would be sent our token, and all that we write. So it has to be ours, and to mean
    an instance of this machine: one of an archive that we have unpacked is ours too.
    """
    if reason := foreign(os.stat(path)):
        return reason
    if named is not None and not _is_here(named.address):
        return f"sets admin.address to another host ({named.address})"
    return ""


def foreign(status: os.stat_result) -> str:
    """Say why a file may hold what somebody else wants; nothing if it is ours."""
    if status.st_uid not in (0, os.geteuid()):
        return "belongs to another user"
    return "is world-writable" if status.st_mode & stat.S_IWOTH else ""


def _is_here(address: str) -> bool:
    """Whether a listener of this machine could have an address."""
    if address.startswith("unix:"):
        return True
    host = address.rpartition(":")[0].strip("[]")
    try:
        found = socket.getaddrinfo(host or None, 0, type=socket.SOCK_STREAM)
        for family, kind, protocol, _, place in found:
            with socket.socket(family, kind, protocol) as trial:
                trial.bind(place)
    except (OSError, UnicodeError):
        return False
    return True


def named_in(path: str, depth: int = 0, *, ours: bool = False) -> Named | None:
    """
    Return what a config file, or one that it includes, says of `[admin]`.

    `ours`: of those that it includes only ours count, as a pattern may find others' too.
    """
    text = read_named(path, FILE_BYTES_MAX).decode("utf-8-sig")
    import tomllib  # noqa: PLC0415 - 20 ms that nobody needs who names the instance

    try:
        tree = tomllib.loads(text)
    except (tomllib.TOMLDecodeError, RecursionError):
        return _salvage(text)
    admin = tree.get("admin")
    if isinstance(admin, dict) and not {"address", "tls"}.isdisjoint(admin):
        address = admin.get("address")
        cert = _cert_in(path, admin.get("tls"))
        return Named(_expand(address) if isinstance(address, str) else DEFAULT_ADMIN, cert)
    for included in _includes(path, tree.get("include")) if depth < INCLUDES_DEEP_MAX else ():
        with suppress(OSError, UnicodeError):
            if ours and foreign(os.stat(included)):
                continue
            if found := named_in(included, depth + 1, ours=ours):
                return found
    return None


def _cert_in(path: str, tls: object) -> str:
    """Return the certificate that the instance shows, beside the file that names it."""
    cert = tls.get("cert") if isinstance(tls, dict) else None
    return os.path.join(os.path.dirname(path), _expand(cert)) if isinstance(cert, str) else ""


def _includes(path: str, include: object) -> list[str]:
    """Return the files that a file includes."""
    patterns = include if isinstance(include, list) else [include]
    folder = os.path.dirname(path)
    return [
        name
        for pattern in patterns
        if isinstance(pattern, str)
        for name in sorted(glob(os.path.join(folder, _expand(pattern))))
    ]


def _salvage(text: str) -> Named | None:
    """Find the address in a file that is not TOML at present: line by line."""
    inside = False
    for line in text.splitlines():
        if line.lstrip().startswith("["):
            inside = _ADMIN_SECTION.match(line) is not None
        elif inside and (found := _ADMIN_ADDRESS.match(line)):
            return Named(_expand(found[1]))
    return None


def _expand(text: str) -> str:
    return replace(text, os.environ)[0]
