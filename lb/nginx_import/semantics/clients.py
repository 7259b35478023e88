"""Finds out whether Accord sees the client address that nginx's `realip` module gives a block."""

from typing import Final, NamedTuple

from lb.nginx_import.syntax.tree import Directive

FORWARDED_FOR: Final = "x-forwarded-for"
PROXY_PROTOCOL: Final = "proxy_protocol"
REAL_IP_DIRECTIVES: Final = ("set_real_ip_from", "real_ip_header", "real_ip_recursive")


class Trust(NamedTuple):
    """The proxies that may name the client, and the lower-case header in which they do."""

    proxies: frozenset[str] = frozenset()
    header: str = ""


class ClientSource(NamedTuple):
    """Where a listener of Accord takes the client's address from."""

    trust: Trust = Trust()
    has_proxy_protocol: bool = False

    def difference(self, block: Directive) -> str:
        """Return why nginx may see another address in a block, or "" if it sees the same."""
        server = next(each for each in block.scopes() if each.name == "server")
        own, of_server = (trust_of(x, has_proxy_protocol=self.has_proxy_protocol) for x in (block, server))
        if of_server != self.trust:
            return "the servers on this port trust different proxies"
        if own != self.trust:
            return "its location trusts other proxies than its server, whereas Accord has one list per port"
        if self.has_proxy_protocol and own.header != PROXY_PROTOCOL:
            return "Accord takes the client from the PROXY header, but real_ip_header names another source"
        # Accord skips each trusted address in X-Forwarded-For, even if it is that of a visitor.
        is_recursive = any(each.args == ("on",) for each in block.inherited("real_ip_recursive"))
        if own.header == PROXY_PROTOCOL or (own.header == FORWARDED_FOR and not is_recursive):
            remedy = "" if own.header == PROXY_PROTOCOL else "; if there is none, set real_ip_recursive on"
            return f"a visitor with an address in set_real_ip_from could forge X-Forwarded-For{remedy}"
        return ""


def trust_of(block: Directive, *, has_proxy_protocol: bool) -> Trust:
    """Return whom nginx believes in a block, for the requests of a port."""
    proxies = frozenset(each.args[0] for each in block.inherited("set_real_ip_from"))
    header = next((each.args[0].lower() for each in block.inherited("real_ip_header")), "x-real-ip")
    has_source = has_proxy_protocol or header != PROXY_PROTOCOL
    return Trust(proxies, header) if proxies and has_source else Trust()
