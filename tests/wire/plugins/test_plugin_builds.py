"""Ordinary Python in a plugin works in the compiled build, although mypyc enforces annotations."""

import copy
import dataclasses
import pickle
from collections.abc import Callable
from ipaddress import ip_network
from typing import Any

import orjson
import pytest

from harness.wire.plugin import proxy_with_hooks
from harness.wire.proxy import Origin, Proxy, response, response_script
from lb.model import Route, RouteCache
from lb.plugin import HeaderChanges, Headers, Networks, Plugin, Reply, reply
from lb.plugin.loader import PluginError, dry_run_plugin
from lb.testing import call

pytestmark = pytest.mark.core

GET = b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\nX-User: forged\r\n\r\n"
LINES = b"\r\nX-Cost: 7"
COPIERS = [copy.copy, copy.deepcopy, lambda value: pickle.loads(pickle.dumps(value))]
each_copier = pytest.mark.parametrize("copier", COPIERS, ids=["copy", "deepcopy", "pickle"])


@pytest.mark.parametrize("default", [0, 1.5, b"", [], False, object()], ids=lambda each: type(each).__name__)
def test_default_of_a_missing_header_is_returned_as_it_is(default: object) -> None:
    assert Headers(LINES, LINES).get("X-Other", default) is default


@each_copier
def test_copy_of_headers_is_independent(copier: Callable[[Headers], Headers]) -> None:
    original = Headers(LINES, LINES)
    assert original.get("x-cost") == "7"  # This fills an index, which the copy must not share.

    copied = copier(original)
    copied.append("X-Cost", "8")

    assert (original.all("x-cost"), original.changed) == (["7"], False)
    assert copied.all("x-cost") == ["7", "8"]


@each_copier
def test_header_changes_can_be_copied(copier: Callable[[HeaderChanges], HeaderChanges]) -> None:
    headers = Headers(LINES, LINES)

    headers.apply(copier(HeaderChanges(remove="X-Cost", set={"X-Price": "8"})))

    assert list(headers) == [("X-Price", "8")]


@each_copier
def test_networks_and_replies_can_be_copied(copier: Callable[[Any], Any]) -> None:
    denial = reply(403, {"X-Why": "no"})

    assert "10.1.2.3" in copier(Networks(["10.0.0.0/8"]))
    assert copier(denial) == denial


def test_balancer_can_copy_a_candidate() -> None:
    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy:
        [candidate] = proxy.server.config.upstreams["app"]._endpoints.values()

        copied = copy.copy(candidate)

        assert (copied.address, copied.weight) == (candidate.address, candidate.weight)


def test_networks_accept_parsed_networks() -> None:
    assert "10.1.2.3" in Networks([ip_network("10.0.0.0/8")])


def test_public_classes_can_be_subclassed() -> None:
    class Office(Networks):
        label = "office"

    class Costs(Headers):
        def total(self) -> int:
            return sum(map(int, self.all("x-cost")))

    class Teapot(Reply):
        pass

    office = Office(["10.0.0.0/8"])
    office.label = "head office"

    assert "10.1.2.3" in office
    assert copy.deepcopy(office).label == "head office"
    assert Costs(LINES, LINES).total() == 7
    assert Teapot(418, "ok").status == 418


def test_reply_can_be_encoded_as_json() -> None:
    assert orjson.loads(orjson.dumps(reply(403)))["status"] == 403


@pytest.mark.parametrize("change", [{"status": 403.0}, {"detail": None}, {"outcome": 1}, {"body": ["a"]}])
def test_reply_with_a_wrong_type_fails_in_the_plugin(change: dict[str, Any]) -> None:
    with pytest.raises(TypeError, match="a reply's status must be an integer"):
        dataclasses.replace(reply(403), **change)


@pytest.mark.parametrize(
    ("hooks", "expected"),
    [
        pytest.param(
            """
            def on_request(self, req):
                from dataclasses import replace
                return replace(reply(429), headers=[["Retry-After", 5]])
            """,
            b"Retry-After: 5\r\n",
            id="lists in a reply",
        ),
        pytest.param(
            """
            def on_request(self, req):
                from http import HTTPStatus
                return reply(HTTPStatus.GONE, body=bytearray(b"gone"))
            """,
            b"HTTP/1.1 410 ",
            id="an enumeration as the status",
        ),
        pytest.param(
            """
            def on_request(self, req):
                import copy
                req.note = "mine"
                return reply(200, body=copy.copy(req).note)
            """,
            b"\r\n\r\nmine",
            id="a copy of the request",
        ),
        pytest.param(
            """
            def on_request(self, req):
                req.prefer(req.cookie("absent"))
                req.forbid(req.cookie("absent"))
            def on_finish(self, req, result):
                return result.status
            """,
            b"HTTP/1.1 200 ",
            id="None as a key, and an unused result",
        ),
    ],
)
def test_hook_works(hooks: str, expected: bytes, caplog: pytest.LogCaptureFixture) -> None:
    with Origin(response_script(response())) as origin, proxy_with_hooks([origin], {"one": hooks}) as proxy:
        assert expected in proxy.talk(GET)

    assert not caplog.messages


@pytest.mark.parametrize("form", ["[%r]", "{%r}", "{%r: 1}", "iter([%r])", "%r", "property(lambda _: [%r])"])
def test_any_collection_declares_header_names(form: str) -> None:
    hooks = f"""
    session_headers = {form % "X-Session"}
    identity_headers = {form % "X-User"}
    routing_cookies = None
    def on_request(self, req):
        return None
    """
    private = response(b"mine", b"Cache-Control: public, max-age=60", b"X-Session: 1")
    routes = [Route("all", upstream="app", cache=RouteCache())]
    with (
        Origin(response_script(private)) as origin,
        proxy_with_hooks([origin], {"one": hooks}, routes=routes) as proxy,
    ):
        for _ in range(2):
            assert proxy.talk(GET).endswith(b"mine")

        assert len(origin.requests) == 2, "a response with a session header is not cached"
        assert b"forged" not in origin.requests[0]


@pytest.mark.parametrize("value", [True, [b"X-Session"], b"X-Session", [None]])
def test_names_that_are_not_strings_are_rejected_when_the_config_is_loaded(value: Any) -> None:
    class Session(Plugin[None]):
        name = "session"
        session_headers = value

    with pytest.raises(PluginError, match=r"session_headers is .*, but must be a tuple or list of strings"):
        dry_run_plugin(Session, {}, "session.py")


def test_certificate_names_of_a_test_request_can_be_a_list() -> None:
    class Names(Plugin[None]):
        name = "names"

        def on_request(self, req: Any) -> None:
            req.state["names"] = req.client_cert_sans

    names: Any = ["DNS:a"]

    assert call(Names, client_cert_sans=names).state["names"] == ("DNS:a",)
