"""headers: setting, appending, removing and renaming request and response headers."""

import re
from pathlib import Path
from typing import Any

import pytest

from lb.errors import OperatorError
from lb.support.wall_clock import wall_time
from lb.testing import call, make

PLUGIN = Path(__file__).parents[2] / "plugins" / "headers.py"


def test_request_headers_are_modified() -> None:
    outcome = call(
        PLUGIN,
        "GET /\nX-Old: 1\nX-Gone: a\nX-Gone: b\nX-More: 1",
        config={
            "request": {
                "remove": ["X-Gone"],
                "rename": {"x-old": "x-new"},
                "set": {"X-Client": "{client} by {scheme}", "X-Plain": "p"},
                "append": {"X-More": "2"},
            }
        },
        client="198.51.100.7",
    )
    assert outcome.sent is not None
    assert list(outcome.sent.headers) == [
        ("x-new", "1"),
        ("X-More", "1"),
        ("X-Client", "198.51.100.7 by http"),
        ("X-Plain", "p"),
        ("X-More", "2"),
    ]


def test_request_start_replaces_the_clients_value_with_three_decimals() -> None:
    config = {"request": {"set": {"X-Request-Start": "{request_start}"}}}
    before = wall_time()
    sent = call(PLUGIN, "GET /\nX-Request-Start: t=1", config=config).sent
    assert sent is not None
    [(_, value)] = sent.headers
    assert re.fullmatch(r"t=\d+\.\d{3}", value)
    assert before - 1 <= float(value[2:]) <= wall_time() + 1


def test_response_headers_can_use_the_backend_placeholder() -> None:
    outcome = call(
        PLUGIN,
        response="200 OK\nServer: x\nX-B: old",
        config={"response": {"remove": "server", "set": {"X-B": "{backend} {id} {route}"}}},
    )
    assert list(outcome.received.headers) == [("X-B", "b1 test-1 r")]


def test_responses_may_set_headers_that_requests_may_not() -> None:
    config = {"response": {"set": {"X-Request-ID": "{id}"}, "remove": "x-real-ip"}}
    got = call(PLUGIN, config=config, response="200 OK\nX-Real-IP: 10.0.0.1").received
    assert list(got.headers) == [("X-Request-ID", "test-1")]


def test_backend_via_header_can_be_removed() -> None:
    config = {"response": {"remove": ["Via", "X-Varnish"]}}
    got = call(PLUGIN, config=config, response="200 OK\nVia: 1.1 varnish\nX-Varnish: 7").received
    assert list(got.headers) == []
    assert got.headers.get("via") is None


def test_json_braces_are_not_placeholders() -> None:
    value = '{"report_to": "{route}", "max_age": 1}'
    got = call(PLUGIN, config={"response": {"set": {"NEL": value}}}).received
    assert got.headers.get("nel") == '{"report_to": "r", "max_age": 1}'


def test_unused_hooks_are_not_installed() -> None:
    made = make(PLUGIN, {"response": {"set": {"a": "b"}}})
    assert not hasattr(made, "on_request")


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({"request": {"set": {"x": "{backend}"}}}, "not a valid placeholder in a request"),
        ({"response": {"set": {"x": "{nobody}"}}}, "not a valid placeholder in a response"),
        ({"request": {"set": {"Content-Length": "3"}}}, "Accord manages this header"),
        ({"response": {"remove": ["Transfer-Encoding"]}}, "Accord manages this header"),
        ({"response": {"rename": {"x": "connection"}}}, "Accord manages this header"),
        ({"request": {"remove": ["Via"]}}, "Accord manages this header"),
        ({"request": {"set": {"X-Request-ID": "x"}}}, "Accord manages this header"),
        ({"response": {"set": {"a b": "3"}}}, "not a valid header name"),
        ({"response": {"set": {"x": "a\nb"}}}, "not allowed in a header"),
        ({"request": {"set": {"a b": "3"}}}, "not a valid header name"),
        ({"request": {"append": {"x": "a\nb"}}}, "must not contain control characters"),
        ({"request": {"set": {"x": "$request_uri"}}}, "such as {target}"),
        ({"request": {"put": {}}}, "put"),
        ({"request": {"remove": "x"}, "success_only": True}, "success_only has no effect"),
        ({"response": {"remove": "x"}, "success_only": True, "errors": True}, "contradict"),
    ],
)
def test_invalid_config_is_refused(config: dict[str, Any], message: str) -> None:
    with pytest.raises(OperatorError, match=message):
        make(PLUGIN, config)


@pytest.mark.parametrize(
    ("request_", "errors", "changed"),
    [("GET /pages", False, True), ("GET /none", False, False), ("GET /none", True, True)],
)
def test_response_rules_on_proxy_generated_errors(request_: str, errors: bool, changed: bool) -> None:
    config = {"response": {"set": {"Cache-Control": "public"}}, "errors": errors}
    backends = ("b1",) if request_ == "GET /pages" else ()
    got = call(PLUGIN, request_, config=config, response="404 Not Found", backends=backends).received
    assert (got.headers.get("cache-control") == "public") is changed


@pytest.mark.parametrize(("status", "changed"), [(200, True), (304, True), (404, False), (500, False)])
def test_success_only_skips_the_errors_of_a_backend(status: int, changed: bool) -> None:
    config = {"response": {"set": {"Cache-Control": "public"}}, "success_only": True}
    got = call(PLUGIN, "GET /", config=config, response=f"{status} X", backends=("b1",)).received
    assert (got.headers.get("cache-control") == "public") is changed


def test_placeholders_describe_the_request() -> None:
    values = {"X-A": "{protocol} {target}", "X-B": "{query}", "X-C": "{header:X-Org}"}
    outcome = call(
        PLUGIN, "GET /a%20b?c=d\nX-Org: \xff\nX-Org:\nx-org: 2", config={"request": {"set": values}}
    )
    assert [outcome.sent.headers.get(name) for name in values] == ["HTTP/1.1 /a%20b?c=d", "c=d", "\xff, 2"]


def test_empty_copy_removes_the_value_of_the_client() -> None:
    changes = {"set": {"X-B": "{query}", "X-C": "{header:x-org}"}, "append": {"X-D": "{query}"}}
    outcome = call(PLUGIN, "GET /\nX-B: forged\nX-C: forged\nX-D: own", config={"request": changes})
    assert [outcome.sent.headers.all(name) for name in ("x-b", "x-c", "x-d")] == [[], [], ["own"]]


def test_response_varies_by_the_headers_that_it_copies() -> None:
    changes = {"set": {"X-Trace": "{header:X-Trace}"}, "append": {"vary": "origin"}}
    for head, trace in (("GET /\nX-Trace: 1", "1"), ("GET /", None)):
        headers = call(PLUGIN, head, config={"response": changes}).received.headers
        assert (headers.get("x-trace"), headers.all("vary")) == (trace, ["origin, x-trace"])


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({"response": {"set": {"X-A": "{header:Cookie}"}}}, "credential"),
        ({"response": {"append": {"Access-Control-Allow-Origin": "{header:origin}"}}}, "cors"),
        ({"request": {"set": {"X-A": "{header:x-real-ip}"}}}, "removes it"),
        ({"request": {"set": {"X-A": "{header:}"}}}, "not a valid header name"),
        ({"request": {"remove": ["X-B"], "set": {"X-A": "{header:x-b}"}}}, "always empty"),
    ],
)
def test_unsafe_or_empty_copies_are_refused(config: dict[str, Any], message: str) -> None:
    with pytest.raises(OperatorError, match=message):
        make(PLUGIN, config)
