"""Ignored cookies and query parameters, the sticky cookie, and the cache part of `lb explain`."""

from dataclasses import replace
from typing import Any

import pytest

from harness.wire.cache import (
    MINUTE,
    ROUTE,
    age_cache,
    ask,
    await_background,
    background_count,
    body,
    caching,
    counting_script,
    install_builtin,
)
from harness.wire.plugin import install
from harness.wire.proxy import LISTENER, Proxy
from lb.ipc.worker_messages import CacheQuery, SimulatedRequest
from lb.ipc.worker_reports import RequestChanges
from lb.model import Route, RouteCache
from lb.proxy.serving.explain_cache import explain_cache

SETTINGS = RouteCache(stale=9999.0, ignore_cookies=("_ga*", "_fbp"), ignore_query=("utm_*", "gclid"))
IGNORING = replace(ROUTE, cache=SETTINGS)


def test_ignored_cookies_and_parameters_share_an_entry_and_never_reach_the_backend() -> None:
    with caching(counting_script(MINUTE, b"Vary: Cookie"), IGNORING) as (proxy, origin):
        assert body(ask(proxy, "/?utm_source=x&a=1", "Cookie: _ga=1; _fbp=2")) == b"1"
        assert body(ask(proxy, "/?a=1&gclid=y", "Cookie: _ga_X=3", "cookie: _ga=4")) == b"1"
        assert body(ask(proxy, "/?a=1")) == b"1"
        age_cache(proxy)
        assert body(ask(proxy, "/?a=1&utm_term=z", "Cookie: _ga=5")) == b"1"
        await_background(proxy)
        assert body(ask(proxy, "/?a=1")) == b"2"
        assert [each.split()[1] for each in origin.requests] == [b"/?a=1"] * 2
        assert b"cookie" not in b"".join(origin.requests).lower()
        assert body(ask(proxy, "/?a=2&gclid=y")) == b"3"


@pytest.mark.parametrize(
    "header", ["Cookie: _ga=1; session=ann", "Cookie: _GA=1", "Cookie: ann", "Authorization: Bearer ann"]
)
def test_other_credentials_still_make_a_request_private(header: str) -> None:
    with caching(counting_script(MINUTE), IGNORING) as (proxy, origin):
        requests = [["Cookie: _fbp=1", header], [], ["Cookie: _fbp=1", header], []]
        assert [body(ask(proxy, "/", *each)) for each in requests] == [b"1", b"2", b"3", b"2"]
        assert header.rsplit(maxsplit=1)[-1].encode() in origin.requests[0]
        assert b"_fbp" not in origin.requests[0]


def test_cookie_that_a_plugin_removes_still_makes_a_request_private() -> None:
    with caching(counting_script(MINUTE), IGNORING) as (proxy, _):
        install(proxy, {"login": "def on_request(self, req):\n    req.headers.remove('cookie')"})
        assert [body(ask(proxy, "/", "Cookie: _ga=1; login=ann")) for _ in range(2)] == [b"1", b"2"]


def test_post_keeps_ignored_values_and_invalidates_the_shared_entry() -> None:
    with caching(counting_script(MINUTE), IGNORING) as (proxy, origin):
        ask(proxy)
        ask(proxy, "/?utm_source=x", "Cookie: _ga=1", method="POST")
        assert origin.requests[1].startswith(b"POST /?utm_source=x ")
        assert b"Cookie: _ga=1" in origin.requests[1]
        assert body(ask(proxy)) == b"3"


@pytest.mark.parametrize("elsewhere", [False, True], ids=["same route", "other route"])
def test_sticky_cookie_does_not_prevent_caching(elsewhere: bool) -> None:
    with caching(counting_script(MINUTE)) as (proxy, _):
        plans = install_builtin(proxy, "sticky", {"secret": ["0123456789abcdef"], "cookie": "pin"})
        cookie = ask(proxy, "/first").partition(b"Set-Cookie: ")[2].partition(b";")[0].decode()
        if elsewhere:
            other = Route("other", path="/other", upstream="app", plugins=plans.plugins)
            proxy.install(replace(plans, plugins=(), routes=(ROUTE, other)))
        responses = [ask(proxy, "/", f"Cookie: {cookie}") for _ in range(3)]
        assert [body(each) for each in responses] == [b"2"] * 3
        assert b"Set-Cookie" not in b"".join(responses)
        assert body(ask(proxy, "/", f"Cookie: {cookie}; session=ann")) == b"3"


# Explanations.


def explain(
    proxy: Proxy, first_line: str, *headers: str, changes: RequestChanges | None = None
) -> dict[str, Any]:
    head = "\n".join([first_line, "Host: a", *headers])
    query = CacheQuery(SimulatedRequest(head, "127.0.0.1", "http", "web", "shop", "app"), changes)
    result: dict[str, Any] = proxy.call(lambda: explain_cache(proxy.server, query))
    return result


@pytest.mark.parametrize(
    ("request_lines", "result", "detail"),
    [
        (["GET /"], "hit", "fresh"),
        (["HEAD /?gclid=1", "Cookie: _ga=1"], "hit", "fresh"),
        (["GET /", "Cookie: session=1"], "miss", "cookie or credentials"),
        (["GET /", "Remote-User: ann"], "miss", "cookie or credentials"),
        (["GET /", "X-Lang: de"], "miss", "other values of x-lang"),
        (["GET /", "X-Lang: de", "Connection: X-Lang"], "hit", "fresh"),
        (["GET /", "HX-Request: true"], "miss", "no response is cached"),
        (["GET /", "X-Forwarded-Proto: https"], "miss", "no response is cached"),
        (["GET /", "If-Match: *"], "hit", "fresh"),
        (["GET /", 'If-Match: "other"'], "pass", "bypass"),
        (["DELETE /"], "pass", "bypass"),
    ],
)
def test_explanation_agrees_with_the_real_request(request_lines: list[str], result: str, detail: str) -> None:
    listener = replace(LISTENER, trusted_proxies=("127.0.0.0/8",))
    with caching(counting_script(MINUTE, b"Vary: X-Lang"), IGNORING, listener=listener) as (proxy, origin):
        ask(proxy)
        explained = explain(proxy, *request_lines)
        assert (explained["result"], len(origin.requests)) == (result, 1)
        assert detail in explained["detail"]
        method, target = request_lines[0].split()
        assert (b"; hit;" in ask(proxy, target, *request_lines[1:], method=method)) == (result == "hit")


def test_explanation_starts_no_fetch_and_stores_nothing() -> None:
    with caching(counting_script(MINUTE), IGNORING) as (proxy, origin):
        ask(proxy)
        age_cache(proxy)
        assert [explain(proxy, each)["result"] for each in ("GET /", "GET /other")] == ["stale", "miss"]
        assert (background_count(proxy), len(origin.requests)) == (0, 1)
        assert len(proxy.server.config.cache.store.slots) == 1


def test_explanation_includes_the_changes_that_plugins_make() -> None:
    hooks = "def on_request(self, req):\n    req.headers.set('X-User', 'ann')\n    req.rewrite('/inner')"
    with caching(counting_script(MINUTE)) as (proxy, _):
        install(proxy, {"login": hooks})
        ask(proxy)
        for user, result in (("ann", "hit"), ("bob", "miss")):
            changes: RequestChanges = {"headers": {"x-user": [user]}, "target": "/inner", "host": ""}
            assert explain(proxy, "GET /", changes=changes)["result"] == result


@pytest.mark.parametrize(
    "lines", [["GET /", "a b: c"], ["GET /", "", "A: b"], ["G T /"], ["GET /", "A: \u20ac"]]
)
def test_invalid_request_is_explained_as_unknown(lines: list[str]) -> None:
    with caching(counting_script(MINUTE)) as (proxy, _):
        assert explain(proxy, *lines)["result"] == "unknown"
