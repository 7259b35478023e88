"""Which route gets an HTTP-01 challenge, and which bodies count as its response."""

import gzip
from dataclasses import replace

import pytest

from lb.http.access.acme_challenges import RESPONSE_BYTES_MAX, find_challenge_target, parse_challenge_response
from lb.http.routes.routing import Router
from lb.model import Listener, ListenerTls, Respond, Route

HOST, ALIAS = "shop.test", "www.shop.test"
DIRECTORY = "/.well-known/acme-challenge/"
HTTP = Listener("http", ())
LISTENERS = (
    Listener("https", (), tls=ListenerTls(())),
    Listener("optional", (), tls=ListenerTls((), client_auth="request")),
    Listener("partners", (), tls=ListenerTls((), client_auth="require")),
    Listener("plain", ()),
    HTTP,
)
REDIRECT = Route("redirect", hosts=(ALIAS,), respond=Respond(308), canonical_host=HOST)
CHALLENGES = Route("challenges", hosts=(HOST,), path=DIRECTORY, upstream="app")


def behind_redirect(*listeners: str) -> Route:
    return replace(CHALLENGES, listeners=listeners, challenge_listeners=("http",))


@pytest.mark.parametrize("host", [HOST, ALIAS])
@pytest.mark.parametrize(
    ("route", "listener"),
    [
        (CHALLENGES, "http"),
        (replace(CHALLENGES, path=r"~^/\.well-known/acme-challenge/"), "http"),
        (replace(CHALLENGES, path="~^/[.]well-known/acme-challenge/"), "http"),
        (replace(CHALLENGES, path="/.well-known/"), None),
        (replace(CHALLENGES, path=None), None),
        (replace(CHALLENGES, hosts=("other.test",)), None),
        (replace(CHALLENGES, listeners=("https",)), None),
        (behind_redirect("https"), "https"),
        (behind_redirect("https", "http"), "http"),
        (behind_redirect("optional"), "optional"),
        (behind_redirect("plain"), "plain"),
        (behind_redirect("partners"), None),
    ],
)
def test_a_challenge_reaches_only_a_public_route_that_names_its_directory(
    host: str, route: Route, listener: str | None
) -> None:
    router = Router([REDIRECT, route], LISTENERS, ["app"])

    target = find_challenge_target(router, LISTENERS, HTTP, host, DIRECTORY + "token", lambda _: [])

    assert target == next(((route, each, HOST) for each in LISTENERS if each.name == listener), None)


@pytest.mark.parametrize("is_gzipped", [False, True])
@pytest.mark.parametrize(
    ("body", "response"),
    [
        (b"token.thumb-print_1", "token.thumb-print_1"),
        (b"test\r\n", "test"),
        (b"other.thumbprint", ""),
        (b"token.", ""),
        (b"<h1>Welcome</h1>", ""),
        (b"\x1f\x8b is not gzip", ""),
        pytest.param(b"a" * (RESPONSE_BYTES_MAX - 1), "a" * (RESPONSE_BYTES_MAX - 1), id="longest"),
        pytest.param(b"a" * RESPONSE_BYTES_MAX, "", id="too long"),
    ],
)
def test_a_response_is_a_key_authorization_or_one_word(body: bytes, response: str, is_gzipped: bool) -> None:
    assert parse_challenge_response(gzip.compress(body) if is_gzipped else body, "token") == response
