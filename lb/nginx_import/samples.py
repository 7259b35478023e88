"""Derives sample requests from an nginx config, so that a comparison reaches each of its rules."""

import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, islice
from typing import Final, NamedTuple

from lb.http.routes.host_patterns import patterns_that_cover
from lb.nginx_import.semantics.examples import examples_of
from lb.nginx_import.semantics.probes import Probe, probes_of
from lb.nginx_import.semantics.servers import host_names, listens_of, written_names
from lb.nginx_import.syntax.tree import Directive, NginxConfig

SAMPLES_MAX: Final = 50_000
NAMES_PER_SERVER_MAX: Final = 3  # The names that get all requests of a server. The others get only `/`.
_HOST_NAME: Final = re.compile(r"[a-z0-9_-]+(?:\.[a-z0-9_-]+)*")


class SampleUrl(NamedTuple):
    """
    A request that is meant for one rule. An earlier rule, or another server's wildcard, may still take it.

    Attributes:
        path: Percent-encoded, like `query`.
        headers: The names are in lower case.
        source: The rule's file and line.
        is_refused: The rule refuses this request, at least from some addresses or without a login.
        is_stray: No server on the port has the name, and none is marked as the default, so the first gets it.
    """

    scheme: str
    host: str
    port: int
    path: str
    query: str
    method: str
    headers: tuple[tuple[str, str], ...]
    source: str
    is_refused: bool
    is_stray: bool = False

    @property
    def target(self) -> str:
        """The path and the query."""
        return f"{self.path}?{self.query}" if self.query else self.path


class _Port(NamedTuple):
    scheme: str
    number: int


def sample_urls(config: NginxConfig) -> list[SampleUrl]:
    """Return up to SAMPLES_MAX distinct requests, for each server's rules and each name on each port."""
    urls: dict[tuple[object, ...], SampleUrl] = {}
    for url in islice(all_samples(config), SAMPLES_MAX):
        request = url.scheme, url.host, url.port, url.target, url.method, url.headers
        if request not in urls or (url.is_refused and not urls[request].is_refused):
            urls[request] = url
    return list(urls.values())


def all_samples(config: NginxConfig) -> Iterator[SampleUrl]:
    """Yield the requests of `sample_urls` without its limit. Some may be repeated."""
    return _Servers(config).samples()


class _Servers:
    """The servers of a config, by port."""

    def __init__(self, config: NginxConfig) -> None:
        servers = config.http.find("server")
        self._maps: Mapping[str, Directive] = {
            each.args[-1].lstrip("$").lower(): each for each in config.http.find("map")
        }
        self._names = {server: _sample_names(server) for server in servers}
        self._all_names = dict.fromkeys(chain.from_iterable(self._names.values()))
        self._unknown_name = "unknown.invalid" if "localhost" in self._all_names else "localhost"
        self._probes: dict[Directive, list[Probe]] = {}
        self._by_port: dict[_Port, dict[Directive, None]] = {}
        self._defaults: dict[_Port, Directive] = {}  # Only those that the config marks as such.
        for server in servers:
            for listen in listens_of(server):
                if listen.is_udp or not listen.port:
                    continue
                port = _Port("https" if "ssl" in listen.flags else "http", listen.port)
                self._by_port.setdefault(port, {})[server] = None
                if listen.flags & {"default_server", "default"}:
                    self._defaults.setdefault(port, server)
        self._share_tls()

    def samples(self) -> Iterator[SampleUrl]:
        """Yield each server's own names first, and then the names that reach a port's default server."""
        for port, servers in self._by_port.items():
            for server in servers:
                yield from self._requests(port, server, self._names[server])
        for port, servers in self._by_port.items():
            default = self._defaults.get(port) or next(iter(servers))
            own = {name for server in servers for name in self._names[server]}
            # A named server is rarely meant for unknown names just because it comes first.
            is_meant = port in self._defaults or not self._names[default]
            unknown = [self._unknown_name] if is_meant else []
            others = [name for name in self._all_names if name not in own]
            for sample in self._requests(port, default, unknown + others):
                is_named = not own.isdisjoint(
                    x.replace("*", "sample") for x in patterns_that_cover(sample.host)
                )
                yield sample._replace(is_stray=not (is_meant or is_named))

    def _share_tls(self) -> None:
        """Apply `ssl` to all servers of a port, as nginx does if one of them has it."""
        for plain in [each for each in self._by_port if each.scheme == "http"]:
            secure = plain._replace(scheme="https")
            if secure in self._by_port:
                both = self._by_port[secure] | self._by_port.pop(plain)
                self._by_port[secure] = {each: None for each in self._names if each in both}
                if plain in self._defaults:
                    self._defaults.setdefault(secure, self._defaults[plain])

    def _requests(self, port: _Port, server: Directive, names: Sequence[str]) -> Iterator[SampleUrl]:
        if server not in self._probes:
            self._probes[server] = probes_of(server, self._maps)
        for index, name in enumerate(names):
            for probe in islice(self._probes[server], None if index < NAMES_PER_SERVER_MAX else 1):
                if _HOST_NAME.fullmatch(host := probe.host or name):
                    yield SampleUrl(
                        scheme=port.scheme,
                        host=host,
                        port=port.number,
                        path=probe.path,
                        query=probe.query,
                        method=probe.method,
                        headers=probe.headers,
                        source=probe.rule.place,
                        is_refused=probe.is_refused,
                    )


def _sample_names(server: Directive) -> list[str]:
    names = host_names(server)
    for name in written_names(server):
        if name.startswith("~"):
            names += examples_of(name[1:])[:1]
        elif name.endswith(".*"):
            names.append(name)
    names = [name.lower().replace("*", "sample") for name in names]
    return list(dict.fromkeys(filter(_HOST_NAME.fullmatch, names)))
