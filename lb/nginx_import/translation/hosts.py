"""
Decides which server gets each host name on each port.

nginx chooses among the servers of one port. In Accord, a name that any site has is out of reach for the
wildcards and the catch-all of every listener, so each port must spell out the names of the others.
"""

import re
from collections.abc import Iterator
from typing import NamedTuple

from lb.http.routes.host_patterns import patterns_that_cover
from lb.nginx_import.semantics.report import ImportReport, UntranslatableError
from lb.nginx_import.semantics.servers import host_names, hosts_by_name, hosts_of_name, is_name_pattern
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.drafts import ListenerDraft, RouteDraft
from lb.nginx_import.translation.listeners import Port


class VirtualHost(NamedTuple):
    """One host name on one listener."""

    host: str
    listener: ListenerDraft
    server: Directive
    routes: list[RouteDraft]


class PortNames:
    """
    The servers of one port, by their names.

    Attributes:
        own: The server of each name. It has `*` if the port gets a catch-all site.
        pattern: Why Accord cannot match all of the names, or None if it can.
    """

    def __init__(self, port: Port, report: ImportReport) -> None:
        self.own: dict[str, Directive] = {}
        self.pattern: UntranslatableError | None = None
        self._port = port
        self._taken: set[str] = set()
        for server in port.servers:
            self._add(server, report)
        for host in host_names(port.default):  # Even the names that nginx ignores reach its default server.
            if self._owner(host) is None:
                self.own[host] = port.default
        if port.default_server is None and any("." in each for each in host_names(port.default)):
            report.changed(port.default, "nginx also sends other host names here, but Accord gives them 404")
        elif self.pattern is None:  # Otherwise the names that match a pattern would reach this server.
            self.own["*"] = port.default
        # A condition that singles out a name needs a site for it.
        for host, server in list(self.own.items()):
            for name in _compared_hosts(server) if "*" in host else ():
                if self._owner(name) is server:
                    self.own[name] = server

    def _add(self, server: Directive, report: ImportReport) -> None:
        for hosts in hosts_by_name(server):
            # If either half of `.a.com` is taken, nginx ignores both, and no other server gets `a.com`.
            if self._taken.isdisjoint(hosts):
                self.own.update(dict.fromkeys(hosts, server))
                self._taken.update(hosts)
            elif any(self.own.get(each) is not server for each in hosts):
                report.changed(server, "nginx ignores one of its names, which an earlier one conflicts with")
            self._taken.add(hosts[0])
        for directive in report.take(server, "server_name"):
            if any(map(is_name_pattern, directive.args)):
                reason = "Accord has no such patterns, so these names are refused; list each name"
                self.pattern = self.pattern or UntranslatableError(directive, reason)
                report.closed(directive, reason)
            if any("." in x and not (hosts_of_name(x) or is_name_pattern(x)) for x in directive.args):
                report.lost(directive, "a malformed name is left out; look for a comma, port or final dot")

    def _owner(self, name: str) -> Directive | None:
        return next((self.own[each] for each in _covering(name) if each in self.own), None)

    def server_for(self, name: str) -> Directive | None:
        """Return the server for a name that this or another port has, or None if it is to get 404."""
        server = self._owner(name)
        if server is None and name != "*" and self.pattern is None and _only_redirects(self._port.default):
            server = self._port.default
        if server is None or name in self.own or "ssl" not in self._port.flags:
            return server
        # Accord would order a certificate for a name whose handshakes nginx refuses.
        return server if server.inherited("ssl_certificate") else None


def _only_redirects(server: Directive) -> bool:
    """Whether a server sends every client to HTTPS under the name that it requested."""
    targets = (each.args[-1] for each in server.walk() if each.name == "return")
    has_content = any(each.name.endswith("_pass") for each in server.walk())
    return not has_content and any(re.match(r"https://\$(http_)?host\b", each) for each in targets)


def _compared_hosts(server: Directive) -> list[str]:
    """Return the host names that the conditions of a server spell out."""
    conditions = (" ".join(each.args) for each in server.walk() if each.name == "if")
    return [
        x[1]
        for each in conditions
        if (x := re.search(r"\$[^\s$]+ !?= ([a-z0-9][a-z0-9_.-]*) ?\)", each)) and "host" in each
    ]


def _covering(name: str) -> Iterator[str]:
    """Yield a name, and then the wildcards that match it, in nginx's order."""
    yield from patterns_that_cover(name)
    yield "*"


def without_covered_names(hosts: list[VirtualHost]) -> list[VirtualHost]:
    """Leave out the names that the catch-all of each listener handles alike, unless they have TLS."""
    catch_alls = {each.listener: (each.server, each.routes) for each in hosts if each.host == "*"}
    needed = {
        each.host
        for each in hosts
        if each.listener.has_tls or catch_alls.get(each.listener) != (each.server, each.routes)
    }
    return [x for x in hosts if x.host == "*" or not needed.isdisjoint(patterns_that_cover(x.host))]
