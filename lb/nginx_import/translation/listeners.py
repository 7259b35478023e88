"""Translates `listen` directives, and the servers of a `stream` block."""

from dataclasses import dataclass, field

from lb.nginx_import.semantics.clients import (
    FORWARDED_FOR,
    PROXY_PROTOCOL,
    REAL_IP_DIRECTIVES,
    ClientSource,
    Trust,
    trust_of,
)
from lb.nginx_import.semantics.directives import advice_if_harmless, is_harmless, reason_for_unknown
from lb.nginx_import.semantics.report import ImportReport, UntranslatableError
from lb.nginx_import.semantics.servers import ANY_IPV4, ANY_IPV6, Listen, listens_of
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.access import address_rules
from lb.nginx_import.translation.client_limits import client_limits
from lb.nginx_import.translation.drafts import ListenerDraft, Table
from lb.nginx_import.translation.pools import translate_pool


@dataclass(slots=True)
class Port:
    """An address, and the servers that listen on it. They share the flags of their `listen` directives."""

    listen: Listen
    servers: dict[Directive, None] = field(default_factory=dict)
    flags: set[str] = field(default_factory=set)
    default_server: Directive | None = None
    is_dual_stack: bool = False

    @property
    def default(self) -> Directive:
        """The server for the names that no other has."""
        return self.default_server or next(iter(self.servers))

    @property
    def address(self) -> str:
        """The address as Accord writes it."""
        is_dual_stack = self.is_dual_stack or (self.listen.host == ANY_IPV6 and "ipv6only=off" in self.flags)
        return f":{self.listen.port}" if is_dual_stack else self.listen.address


def find_ports(block: Directive, report: ImportReport) -> list[Port]:
    """Return the TCP addresses on which the servers of an `http` or `stream` block listen."""
    ports: dict[str, Port] = {}
    for server in block.find("server"):
        report.take(server, "ssl")
        for listen in listens_of(server):
            report.handled.add(listen.directive)
            if "quic" in listen.flags:
                report.lost(listen.directive, advice_if_harmless("http3"))
            elif listen.is_udp or not listen.port:
                report.closed(
                    listen.directive, "UDP and Unix sockets are not imported, so nothing listens here"
                )
            else:
                port = ports.setdefault(listen.address, Port(listen))
                port.servers[server] = None
                port.flags |= listen.flags
                if not listen.flags.isdisjoint(("default_server", "default")):
                    port.default_server = port.default_server or server
    for port in [each for each in ports.values() if each.listen.host == ANY_IPV4]:
        twin = ports.get(f"{ANY_IPV6}:{port.listen.port}")
        if twin is not None and _behaviour(twin) == _behaviour(port):
            port.is_dual_stack = True
            del ports[twin.listen.address]
    return list(ports.values())


def _behaviour(port: Port) -> tuple[object, ...]:
    return list(port.servers), port.default, port.flags & {"ssl", "proxy_protocol"}


def translate_listener(port: Port, report: ImportReport) -> tuple[ListenerDraft, ClientSource]:
    """Return an HTTP listener, and where it takes the client's address from."""
    settings: Table = {"address": port.address}
    if "ssl" in port.flags:
        settings["tls"] = True
        protocols = port.default.inherited("ssl_protocols")
        if any(each.args == ("TLSv1.3",) for each in protocols):
            report.handled.update(protocols)
            settings["tls_min"] = "1.3"
    if has_proxy_protocol := "proxy_protocol" in port.flags:
        settings["proxy_protocol"] = True
    trusts = {trust_of(each, has_proxy_protocol=has_proxy_protocol) for each in port.servers}
    clients = ClientSource(trusts.pop() if len(trusts) == 1 else Trust(), has_proxy_protocol)
    if clients.trust.proxies:
        proxies = (each.args[0] for each in port.default.inherited("set_real_ip_from"))
        settings["trusted_proxies"] = list(dict.fromkeys(each.replace("unix:", "unix") for each in proxies))
        if clients.trust.header not in (FORWARDED_FOR, PROXY_PROTOCOL):
            settings["client_ip_header"] = report.setting(port.default, "real_ip_header", "X-Real-IP")
    settings |= client_limits(port.servers, report)
    for server in port.servers:
        _report_real_ip(server, clients, report)
    return ListenerDraft(settings, port.listen.directive, port.listen.port), clients


def _report_real_ip(server: Directive, clients: ClientSource, report: ImportReport) -> None:
    """List each block in which logs, limits and backends may get another client address than before."""
    for block in (server, *(each for each in server.walk() if each.find(*REAL_IP_DIRECTIVES))):
        directives = [each for name in REAL_IP_DIRECTIVES for each in report.take(block, name)]
        if directives and (difference := clients.difference(block)):
            report.changed((block.find(*REAL_IP_DIRECTIVES) or directives)[0], difference)


def translate_stream(stream: Directive, report: ImportReport) -> list[ListenerDraft]:
    """Return a TCP listener for each server that only relays connections."""
    listeners: list[ListenerDraft] = []
    for port in find_ports(stream, report):
        try:
            listeners.append(
                ListenerDraft(_relay(port, stream, report), port.listen.directive, port.listen.port)
            )
        except UntranslatableError as error:
            report.closed(error.directive, f"{error.reason}, so nothing listens on port {port.listen.port}")
    return listeners


def _relay(port: Port, stream: Directive, report: ImportReport) -> Table:
    server = next(iter(port.servers))
    for each in (*stream.children, *server.children):
        is_known = each.name in ("listen", "proxy_pass", "allow", "deny") or is_harmless(each)
        if not is_known:
            raise UntranslatableError(each, reason_for_unknown(each))
    target = report.setting(server, "proxy_pass")
    if not target or "$" in target or len(port.servers) > 1 or port.flags & {"ssl", "proxy_protocol"}:
        raise UntranslatableError(server, "only a plain relay to one upstream is translated")
    block = next((each for each in stream.find("upstream") if each.args[0] == target), None)
    settings = {
        "address": port.address,
        "protocol": "tcp",
        "upstream": translate_pool(target, block, report),
    }
    if (directives := report.take(server, "allow", "deny")) and directives[0].parent:
        rules = address_rules(directives[0].parent)
        if rules.deny or (rules.others == "deny" and not rules.allow):
            raise UntranslatableError(directives[0], "a TCP listener has only a list of allowed clients")
        settings["allow"] = list(rules.allow) if rules.others == "deny" else []
    return settings
