"""The addresses and host names of `server` blocks."""

import re
from typing import Final, NamedTuple

from lb.config.values.http_types import HostPattern
from lb.nginx_import.syntax.tree import Directive

ANY_IPV4: Final = "0.0.0.0"
ANY_IPV6: Final = "[::]"
_SPELLINGS: Final = {"": ANY_IPV4, "*": ANY_IPV4, "[::0]": ANY_IPV6, "localhost": "127.0.0.1"}


class Listen(NamedTuple):
    """One `listen`. A wildcard `host` stands for one address family, and `port` is 0 for a Unix socket."""

    host: str
    port: int
    flags: frozenset[str]
    directive: Directive

    @property
    def address(self) -> str:
        """The address as Accord writes it."""
        return f"{self.host}:{self.port}" if self.port else self.host

    @property
    def is_udp(self) -> bool:
        return not self.flags.isdisjoint(("quic", "udp"))


def listens_of(server: Directive) -> list[Listen]:
    """Return where a server listens, which is port 80 by default."""
    implied = {"ssl"} if any(each.args == ("on",) for each in server.inherited("ssl")) else set()
    found = [
        Listen(*_split_address(each.args[0]), frozenset({*each.args[1:], *implied}), each)
        for each in server.find("listen")
    ]
    return found or [Listen(ANY_IPV4, 80, frozenset(implied), server)]


def _split_address(text: str) -> tuple[str, int]:
    if text.startswith("unix:"):
        return text, 0
    host, _, port = text.rpartition(":")
    if not re.fullmatch("[0-9]{1,5}", port):
        host, port = text, "80"
    return _SPELLINGS.get(host, host), int(port)


def written_names(server: Directive) -> list[str]:
    """Return the arguments of a server's `server_name` directives."""
    return [name for each in server.find("server_name") for name in each.args]


def hosts_by_name(server: Directive) -> list[list[str]]:
    """Return the hosts that each name stands for, in lower case. `.a.com` has `a.com` and `*.a.com`."""
    return [hosts for each in written_names(server) if (hosts := hosts_of_name(each))]


def hosts_of_name(name: str) -> list[str]:
    """Return the hosts that one name stands for, or none if it is a pattern, a placeholder or malformed."""
    name = name.lower()
    hosts = [name[1:], "*" + name] if name.startswith(".") else [name]
    if name.startswith("_") and "." not in name:
        return []
    try:
        # nginx compares the name as it is written, so `a.com.` must not become `a.com`.
        return hosts if all(HostPattern().parse(each) == each for each in hosts) else []
    except ValueError:
        return []


def host_names(server: Directive) -> list[str]:
    """Return a server's exact names and leading wildcards, in lower case."""
    return list(dict.fromkeys(host for hosts in hosts_by_name(server) for host in hosts))


def is_name_pattern(name: str) -> bool:
    """Whether a server name stands for hosts that Accord cannot match, such as a regular expression."""
    return name.startswith(("~", "$")) or name.endswith(".*")
