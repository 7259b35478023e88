"""Translates `listen` directives, and the servers of a `stream` block."""

from dataclasses import dataclass, field

from lb.nginx_import.semantics.directives import advice_if_harmless, is_needless, reason_for_unknown
from lb.nginx_import.semantics.report import ImportReport, UntranslatableError
from lb.nginx_import.semantics.servers import Listen, listens_of
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.access import address_rules
from lb.nginx_import.translation.drafts import ListenerDraft, Table
from lb.nginx_import.translation.pools import translate_pool


@dataclass(slots=True)
class Port:
    """An address, and the servers that listen on it. They share the flags of their `listen` directives."""

    listen: Listen
    servers: dict[Directive, None] = field(default_factory=dict)
    flags: set[str] = field(default_factory=set)
    default_server: Directive | None = None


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
    return list(ports.values())


def translate_listener(port: Port, report: ImportReport) -> tuple[ListenerDraft, bool]:
    """Return an HTTP listener, and whether it finds the same client addresses as each of its servers."""
    settings: Table = {"address": _address(port)}
    if "ssl" in port.flags:
        settings["tls"] = True
        protocols = (port.default_server or next(iter(port.servers))).inherited("ssl_protocols")
        if any(each.args == ("TLSv1.3",) for each in protocols):
            report.handled.update(protocols)
            settings["tls_min"] = "1.3"
    if "proxy_protocol" in port.flags:
        settings["proxy_protocol"] = True
    trusts = {_trust(server, report) for server in port.servers}
    if len(trusts) > 1:
        for directive in (each for server in port.servers for each in server.inherited("set_real_ip_from")):
            report.lost(directive, "trusted_proxies applies to a whole listener, whose servers disagree")
    elif (trust := trusts.pop())[0]:
        settings["trusted_proxies"] = list(trust[0])
        if trust[1].lower() not in ("x-forwarded-for", "proxy_protocol"):
            settings["client_ip_header"] = trust[1]
    return ListenerDraft(settings, port.listen.directive, port.listen.port), len(trusts) <= 1


def _address(port: Port) -> str:
    return port.listen.address.replace("localhost:", "127.0.0.1:")


def _trust(server: Directive, report: ImportReport) -> tuple[tuple[str, ...], str]:
    proxies = tuple(
        dict.fromkeys(
            each.args[0].replace("unix:", "unix") for each in report.take(server, "set_real_ip_from")
        )
    )
    header = report.setting(server, "real_ip_header", "X-Real-IP")
    return proxies, header if proxies else ""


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
        is_known = each.name in ("listen", "proxy_pass", "allow", "deny") or advice_if_harmless(each.name)
        if not is_known and not is_needless(each):
            raise UntranslatableError(each, reason_for_unknown(each))
    target = report.setting(server, "proxy_pass")
    if not target or "$" in target or len(port.servers) > 1 or port.flags & {"ssl", "proxy_protocol"}:
        raise UntranslatableError(server, "only a plain relay to one upstream is translated")
    block = next((each for each in stream.find("upstream") if each.args[0] == target), None)
    settings = {
        "address": _address(port),
        "protocol": "tcp",
        "upstream": translate_pool(target, block, report),
    }
    if (directives := report.take(server, "allow", "deny")) and directives[0].parent:
        rules = address_rules(directives[0].parent)
        if rules.deny or (rules.others == "deny" and not rules.allow):
            raise UntranslatableError(directives[0], "a TCP listener has only a list of allowed clients")
        settings["allow"] = list(rules.allow) if rules.others == "deny" else []
    return settings
