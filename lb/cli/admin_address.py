"""
Find the admin address in a config file without fully loading the config.

Importing pydantic is too slow for a CLI command, and an invalid config file must not prevent
querying the running instance.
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
from lb.support.safe_open import read_named

HERE = "lb.toml"  # In the current directory.
DEFAULT_ADMIN = "127.0.0.1:9900"
FILE_BYTES_MAX = 1024 * 1024
INCLUDES_DEEP_MAX = 8

_ADMIN_SECTION = re.compile(r"\s*\[\s*admin\s*\]\s*(#.*)?$")
_ADMIN_ADDRESS = re.compile(r"""\s*address\s*=\s*["']([^"']+)["']""")


@dataclass(frozen=True, slots=True)
class Named:
    """An admin address. If `cert` is set, the API uses TLS and presents that certificate."""

    address: str
    cert: str = ""


def named_by_config(given: str | None) -> Named | None:
    """Find `admin.address` in `given`, $LB_CONFIG, ./lb.toml or /etc/lb/lb.toml."""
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
                return None  # Do not fall back from an explicitly chosen file.
    return None


def _why_not(path: str, named: Named | None) -> str:
    """
    Return why an implicitly found ./lb.toml must be ignored, or "" if it is safe to use.

    The file decides where the token and all writes are sent, so it must have a trusted owner. It
    must also specify a local address, because a file unpacked from an archive belongs to the user
    too.
    """
    if reason := foreign(os.stat(path)):
        return reason
    if named is not None and not _is_here(named.address):
        return f"sets admin.address to another host ({named.address})"
    return ""


def foreign(status: os.stat_result) -> str:
    """Return why another user could control a file's contents, or "" if none can."""
    if status.st_uid not in (0, os.geteuid()):
        return "belongs to another user"
    return "is world-writable" if status.st_mode & stat.S_IWOTH else ""


def _is_here(address: str) -> bool:
    """Return whether an address is local, by trying to bind to its host."""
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
    Return the admin address from a config file or its includes, or None.

    With `ours`, skip included files that another user controls, because a glob may match them.
    """
    text = read_named(path, FILE_BYTES_MAX).decode("utf-8-sig")
    import tomllib  # noqa: PLC0415  # takes 20 ms, and is not needed with --admin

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
    """Return the admin certificate's path, resolved relative to the config file, or ""."""
    cert = tls.get("cert") if isinstance(tls, dict) else None
    return os.path.join(os.path.dirname(path), _expand(cert)) if isinstance(cert, str) else ""


def _includes(path: str, include: object) -> list[str]:
    """Expand a config file's `include` patterns to file names."""
    patterns = include if isinstance(include, list) else [include]
    folder = os.path.dirname(path)
    return [
        name
        for pattern in patterns
        if isinstance(pattern, str)
        for name in sorted(glob(os.path.join(folder, _expand(pattern))))
    ]


def _salvage(text: str) -> Named | None:
    """Scan an invalid TOML file line by line for the admin address."""
    inside = False
    for line in text.splitlines():
        if line.lstrip().startswith("["):
            inside = _ADMIN_SECTION.match(line) is not None
        elif inside and (found := _ADMIN_ADDRESS.match(line)):
            return Named(_expand(found[1]))
    return None


def _expand(text: str) -> str:
    return replace(text, os.environ)[0]
