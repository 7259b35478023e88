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

from lb.cli.toolkit.output import echo_err
from lb.config.source.environment import expand_variables
from lb.errors import UsageError
from lb.support.host_port import split_host_port
from lb.support.safe_open import read_regular_file

LOCAL_CONFIG = "lb.toml"  # In the current directory.
DEFAULT_ADMIN = "127.0.0.1:9900"
FILE_BYTES_MAX = 1024 * 1024
INCLUDE_DEPTH_MAX = 8

_ADMIN_SECTION = re.compile(r"\s*\[\s*admin\s*\]\s*(#.*)?$")
_ADMIN_ADDRESS = re.compile(r"""\s*address\s*=\s*["']([^"']+)["']""")


@dataclass(frozen=True, slots=True)
class AdminEndpoint:
    """An admin address. If `cert` is set, the API uses TLS and presents that certificate."""

    address: str
    cert: str = ""


def find_admin_endpoint(given: str | None) -> AdminEndpoint | None:
    """Find `admin.address` in `given`, $LB_CONFIG, ./lb.toml or /etc/lb/lb.toml."""
    explicit = given or os.environ.get("LB_CONFIG")
    for path in (explicit, LOCAL_CONFIG, "/etc/lb/lb.toml"):
        if not path:
            continue
        try:
            endpoint = read_admin_endpoint(path, trusted_only=path == LOCAL_CONFIG != explicit)
            if (
                path == explicit
                or path != LOCAL_CONFIG
                or not (reason := _untrusted_local_config_reason(path, endpoint))
            ):
                return endpoint
            echo_err(f"ignoring ./{path} because it {reason}; to use it anyway, pass it with -c")
        except (OSError, UnicodeError) as error:
            if path == given:
                raise UsageError(f"cannot read {path}: {error}", "check the path given with -c") from None
            if not isinstance(error, FileNotFoundError):
                echo_err(f"cannot read admin.address from {path}: {error}")
            if path == os.environ.get("LB_CONFIG"):
                return None  # Do not fall back from an explicitly chosen file.
    return None


def _untrusted_local_config_reason(path: str, endpoint: AdminEndpoint | None) -> str:
    """
    Return why an implicitly found ./lb.toml must be ignored, or "" if it is safe to use.

    The file decides where the token and all writes are sent, so it must have a trusted owner. It
    must also specify a local address, because a file unpacked from an archive belongs to the user
    too.
    """
    if reason := untrusted_file_reason(os.stat(path)):
        return reason
    if endpoint is not None and not _is_local_address(endpoint.address):
        return f"sets admin.address to another host ({endpoint.address})"
    return ""


def untrusted_file_reason(status: os.stat_result) -> str:
    """Return why another user could control a file's contents, or "" if none can."""
    if status.st_uid not in (0, os.geteuid()):
        return "belongs to another user"
    return "is world-writable" if status.st_mode & stat.S_IWOTH else ""


def _is_local_address(address: str) -> bool:
    """Return whether an address is local, by trying to bind to its host."""
    if address.startswith("unix:"):
        return True
    host = split_host_port(address)[0]
    try:
        found = socket.getaddrinfo(host or None, 0, type=socket.SOCK_STREAM)
        for family, kind, protocol, _, sockaddr in found:
            with socket.socket(family, kind, protocol) as sock:
                sock.bind(sockaddr)
    except (OSError, UnicodeError):
        return False
    return True


def read_admin_endpoint(path: str, depth: int = 0, *, trusted_only: bool = False) -> AdminEndpoint | None:
    """
    Return the admin address from a config file or its includes, or None.

    With `trusted_only`, skip included files that another user controls, because a glob may match
    them.
    """
    text = read_regular_file(path, FILE_BYTES_MAX).decode("utf-8-sig")
    import tomllib  # noqa: PLC0415  # takes 20 ms, and is not needed with --admin

    try:
        tree = tomllib.loads(text)
    except (tomllib.TOMLDecodeError, RecursionError):
        return _scan_for_admin_address(text)
    admin = tree.get("admin")
    if isinstance(admin, dict) and not {"address", "tls"}.isdisjoint(admin):
        address = admin.get("address")
        cert = _resolve_cert_path(path, admin.get("tls"))
        return AdminEndpoint(_expand_env(address) if isinstance(address, str) else DEFAULT_ADMIN, cert)
    for included in _expand_includes(path, tree.get("include")) if depth < INCLUDE_DEPTH_MAX else ():
        with suppress(OSError, UnicodeError):
            if trusted_only and untrusted_file_reason(os.stat(included)):
                continue
            if found := read_admin_endpoint(included, depth + 1, trusted_only=trusted_only):
                return found
    return None


def _resolve_cert_path(path: str, tls: object) -> str:
    """Return the admin certificate's path, resolved relative to the config file, or ""."""
    cert = tls.get("cert") if isinstance(tls, dict) else None
    return os.path.join(os.path.dirname(path), _expand_env(cert)) if isinstance(cert, str) else ""


def _expand_includes(path: str, include: object) -> list[str]:
    """Expand a config file's `include` patterns to file names."""
    patterns = include if isinstance(include, list) else [include]
    directory = os.path.dirname(path)
    return [
        name
        for pattern in patterns
        if isinstance(pattern, str)
        for name in sorted(glob(os.path.join(directory, _expand_env(pattern))))
    ]


def _scan_for_admin_address(text: str) -> AdminEndpoint | None:
    """Scan an invalid TOML file line by line for the admin address."""
    in_admin_section = False
    for line in text.splitlines():
        if line.lstrip().startswith("["):
            in_admin_section = _ADMIN_SECTION.match(line) is not None
        elif in_admin_section and (found := _ADMIN_ADDRESS.match(line)):
            return AdminEndpoint(_expand_env(found[1]))
    return None


def _expand_env(text: str) -> str:
    return expand_variables(text, os.environ)[0]
