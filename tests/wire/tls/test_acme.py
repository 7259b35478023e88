"""Which requests the proxy handles as ACME HTTP-01 challenges."""

import pytest

from harness.wire.proxy import Origin, Proxy, response, response_script
from lb.http.routes.maintenance import SitesInMaintenance
from lb.model import Route

TOKEN = 43 * b"a"


@pytest.mark.parametrize(
    ("method", "path", "host", "ours"),
    [
        (b"GET", TOKEN, b"a.example", True),
        (b"GET", TOKEN, b"A.Example:80", True),
        (b"GET", TOKEN, b"b.example", False),
        (b"PUT", TOKEN, b"a.example", False),
        (b"GET", TOKEN[:21], b"a.example", False),
        (b"GET", 4 * TOKEN, b"a.example", False),
        (b"GET", TOKEN + b"/x", b"a.example", False),
        (b"GET", TOKEN + b"<b>", b"a.example", False),
        (b"GET", b"../" + TOKEN, b"a.example", False),
    ],
)
def test_only_challenges_for_acme_hosts_are_handled(
    method: bytes, path: bytes, host: bytes, ours: bool
) -> None:
    with Origin(response_script(response(b"its own"))) as origin, Proxy([origin]) as proxy:

        def order() -> None:
            config = proxy.server.config
            config.acme_hosts, config.acme_thumbprint = frozenset({"a.example"}), "print"

        proxy.call(order)
        reply = proxy.talk(
            b"%b /.well-known/acme-challenge/%b HTTP/1.1\r\nHost: %b\r\n"
            b"Content-Length: 0\r\nConnection: close\r\n\r\n" % (method, path, host)
        )
        assert reply.endswith(b"\r\n\r\n" + (TOKEN + b".print" if ours else b"its own"))
        assert len(origin.requests) == (not ours)


def test_challenges_are_handled_while_their_site_is_in_maintenance_mode() -> None:
    request = b"GET %b HTTP/1.1\r\nHost: a.example\r\nConnection: close\r\n\r\n"
    with Proxy([], routes=[Route("shop", hosts=("a.example",), upstream="app", site="shop")]) as proxy:

        def order() -> None:
            config = proxy.server.config
            config.acme_hosts, config.acme_thumbprint = frozenset({"a.example"}), "print"
            config.maintenance = SitesInMaintenance([("shop", ())])

        proxy.call(order)
        assert b"down for maintenance" in proxy.talk(request % b"/")
        assert proxy.talk(request % (b"/.well-known/acme-challenge/" + TOKEN)).endswith(TOKEN + b".print")
