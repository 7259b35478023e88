"""What a visitor can and cannot decide about a request that comes through a trusted proxy."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from harness.wire.plugin import install
from harness.wire.proxy import Origin, Proxy, response, response_script
from http2.harness import connect
from lb.http.header_policy import IDENTITY_HEADERS, IDENTITY_PREFIXES
from lb.model import Listener, Route, Upstream

Lines = list[tuple[str, str]]

BEHIND: Final = Listener("web", ("127.0.0.1:0",), upstream="app", trusted_proxies=("127.0.0.1", "10.0.0.0/8"))
VISITOR: Final = "203.0.113.5"
# Each kind of front, with the headers that it appends and those that it overwrites.
FRONTS: Final[dict[str, tuple[Listener, Lines, Lines]]] = {
    "appending": (BEHIND, [("X-Forwarded-For", VISITOR), ("X-Forwarded-Proto", "http")], []),
    "chain": (
        BEHIND,
        [("X-Forwarded-For", f"{VISITOR}, 10.0.0.2"), ("X-Forwarded-Proto", "http, https")],
        [],
    ),
    "named": (
        replace(
            BEHIND, client_ip_header="x-visitor", scheme_header="cf-visitor", trusted_headers=("x-login",)
        ),
        [],
        [("X-Visitor", VISITOR), ("CF-Visitor", '{"scheme":"http"}'), ("X-Login", "eve")],
    ),
    "fixed": (replace(BEHIND, scheme="http"), [("X-Forwarded-For", VISITOR)], []),
}
COMMON: Final = ["X-Forwarded-For", "X-Forwarded-Proto", "X-Forwarded-Host", "X-Real-IP", "X-Request-ID"]
RARE: Final = [
    *("Forwarded", "X-Forwarded-Ssl", "X-Scheme", "X-Forwarded-Port", "Remote-User"),
    *sorted(map(bytes.decode, IDENTITY_HEADERS)),
    *(f"{each.decode()}user" for each in IDENTITY_PREFIXES),
]
VALUES: Final = ["https", "on", "6.6.6.6", "10.6.6.6", VISITOR, "admin", "evil.example", ""]


def forged_lines(names: list[str]) -> st.SearchStrategy[Lines]:
    name = st.sampled_from(names) | st.sampled_from(RARE)
    spelt = st.builds(str.replace, name, st.just("-"), st.sampled_from("--_."))
    value = st.lists(st.sampled_from(VALUES), min_size=1, max_size=3).map(",".join)
    return st.lists(st.tuples(spelt, value), min_size=1, max_size=8)


def seen(proxy: Proxy, origin: Origin, lines: Lines, *, path: str = "/", http2: bool = False) -> list[str]:
    """Send a request, and return the header lines that the backend got, in lower case."""
    if http2:
        with connect(proxy) as client:
            fields = [(name.lower().encode(), value.encode()) for name, value in lines]
            assert client.ask(path.encode(), *fields).status == 200
    else:
        block = "".join(f"{name}: {value}\r\n" for name, value in lines)
        raw = f"GET {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n{block}\r\n"
        assert proxy.talk(raw.encode()).startswith(b"HTTP/1.1 200")
    got = origin.requests[-1].decode().lower().split("\r\n")
    return [
        each
        for each in got
        if not (each.startswith("x-request-id: ") and len(each) > 45 and each[14:].isalnum())
    ]


@pytest.fixture
def origin() -> Iterator[Origin]:
    with Origin(response_script(response())) as made:
        yield made


@pytest.mark.parametrize("front", FRONTS)
def test_no_header_of_a_visitor_changes_what_the_backend_sees(front: str, origin: Origin) -> None:
    listener, appended, overwritten = FRONTS[front]
    own = {name.lower() for name, _ in overwritten}
    with Proxy([origin], listener=listener, upstream=Upstream("app", underscores_in_headers=True)) as proxy:
        honest = [seen(proxy, origin, appended + overwritten, http2=each) for each in (False, True)]
        assert {f"x-real-ip: {VISITOR}", "x-forwarded-proto: http", "x-forwarded-host: a"} <= set(honest[0])

        @settings(max_examples=80, deadline=None)
        @given(forged_lines([*COMMON, *sorted(own)]), st.booleans())
        def check(forged: Lines, http2: bool) -> None:
            kept = [line for line in forged if line[0].lower() not in own]
            assert seen(proxy, origin, kept + appended + overwritten, http2=http2) == honest[http2]

        check()


REPORTS = """
def on_request(self, req):
    req.headers.set("X-Seen", f"{req.client}|{req.verified_client}|{req.forwarded_client}")
"""


@pytest.mark.parametrize("http2", [False, True])
def test_request_without_an_address_is_counted_and_served(origin: Origin, http2: bool) -> None:
    with Proxy([origin], listener=replace(BEHIND, client_ip_header="cf-connecting-ip")) as proxy:
        install(proxy, {"one": REPORTS})
        unknown = seen(proxy, origin, [("X-Forwarded-For", "10.6.6.6")], http2=http2)
        known = seen(proxy, origin, [("CF-Connecting-IP", VISITOR)], http2=http2)
        meters = proxy.server.worker.meters
        slot = proxy.call(lambda: meters.counter("lb_unknown_client_requests_total", listener="web"))
        assert meters.view[slot] == 1
    assert {"x-seen: 127.0.0.1||0.0.0.0", "x-real-ip: 0.0.0.0", "x-forwarded-for: 0.0.0.0, 127.0.0.1"} <= set(
        unknown
    )
    assert {f"x-seen: {VISITOR}|{VISITOR}|{VISITOR}", f"x-forwarded-for: {VISITOR}, 127.0.0.1"} <= set(known)


def test_maintenance_does_not_exempt_a_client_without_an_address(origin: Origin) -> None:
    ask = b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\nX-Forwarded-For: %b\r\n\r\n"
    with Proxy([origin], listener=BEHIND, routes=[Route("shop", upstream="app", site="shop")]) as proxy:
        proxy.install(replace(proxy._plans, maintenance=(("shop", ("0.0.0.0/0",)),)))
        assert [proxy.talk(ask % each)[9:12] for each in (b"203.0.113.5", b"junk")] == [b"200", b"503"]


@pytest.mark.parametrize("name", ["remote-user", "x-login"])
def test_trusted_header_passes_except_where_a_plugin_sets_it(origin: Origin, name: str) -> None:
    routes = [Route("own", path="/own", upstream="app")]
    with Proxy([origin], listener=replace(BEHIND, trusted_headers=(name,)), routes=routes) as proxy:
        install(
            proxy, {"one": f'identity_headers = ("{name}",)\ndef on_request(self, req): pass'}, route="own"
        )
        assert f"{name}: eve" in seen(proxy, origin, [(name, "eve")])
        assert f"{name}: eve" not in seen(proxy, origin, [(name, "eve")], path="/own")


def test_custom_header_is_removed_on_other_listeners_before_plugins_read_it(origin: Origin) -> None:
    other = replace(BEHIND, name="other", addresses=("127.0.0.1:1",), trusted_headers=("x-login",))
    hooks = """
    credential_headers = ("x-login",)
    def on_request(self, req): req.headers.set("X-Seen", req.headers.get("x-login", "nobody"))
    """
    with Proxy([origin], listener=BEHIND) as proxy:
        proxy._plans = replace(proxy._plans, listeners=(*proxy._plans.listeners, other))
        install(proxy, {"one": hooks})
        got = seen(proxy, origin, [("X-Login", "admin")])
    assert "x-seen: nobody" in got
    assert "x-login: admin" not in got


def test_removed_login_header_is_logged_once(origin: Origin, caplog: pytest.LogCaptureFixture) -> None:
    lines = [("Remote-User", "eve"), ("X-WebAuth-User", "eve"), ("X-Forwarded-Port", "443")]
    with Proxy([origin], listener=replace(BEHIND, trusted_headers=("x-webauth-user",))) as proxy:
        for http2 in (False, True):
            assert "remote-user: eve" not in seen(proxy, origin, lines, http2=http2)
    (message,) = [each for each in caplog.messages if "removing the header" in each]
    assert "remote-user" in message
    assert "listener.web.trusted_headers only if the proxy always overwrites it" in message


def test_reload_of_trusted_headers_affects_an_open_http2_connection(origin: Origin) -> None:
    with (
        Proxy([origin], listener=replace(BEHIND, trusted_headers=("remote-user",))) as proxy,
        connect(proxy) as client,
    ):
        for _ in range(2):
            client.ask(b"/", (b"remote-user", b"eve"))
        proxy.install(replace(proxy._plans, listeners=(replace(proxy.listener, trusted_headers=()),)))
        client.ask(b"/", (b"remote-user", b"eve"))
    assert [b"eve" in each for each in origin.requests] == [True, True, False]


@pytest.mark.parametrize(("listed", "host"), [((), "a"), (("x-forwarded-host",), "shop.example")])
def test_plugins_get_the_public_host_only_if_its_header_is_listed(
    origin: Origin, listed: tuple[str, ...], host: str
) -> None:
    hook = 'def on_request(self, req):\n    req.headers.set("X-Seen", f"{req.host}|{req.public_host}")\n'
    with Proxy([origin], listener=replace(BEHIND, trusted_headers=listed)) as proxy:
        install(proxy, {"one": hook})
        assert f"x-seen: a|{host}" in seen(proxy, origin, [("X-Forwarded-Host", "shop.example:80")])
