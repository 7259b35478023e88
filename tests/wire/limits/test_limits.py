"""The status, metric and access log outcome of each listener and route limit."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from harness.wire.proxy import GET, LISTENER, Origin, Proxy, read_response, response, response_script
from lb.model import ListenerLimits, Route
from lb.proxy.serving import live_config

LIMITS = ListenerLimits(connections=2, header_size=2048, header_count=10, request_line_size=200)
ROUTES = [Route("up", path="/", upstream="app", body_max=10)]


def request(line: bytes = b"GET / HTTP/1.1", *fields: bytes, body: bytes = b"") -> bytes:
    return b"\r\n".join([line, b"Host: a", b"Connection: close", *fields, b"", body])


@pytest.mark.parametrize(
    ("limit", "status", "end", "raw_bytes"),
    [
        ("header_size", 431, "too_large", request(b"GET / HTTP/1.1", b"X: " + b"x" * 2048)),
        ("header_size", 431, "too_large", request(b"GET / HTTP/1.1", b"X: " + b"x" * 9999)[:5000]),
        ("header_count", 431, "too_large", request(b"GET / HTTP/1.1", *[b"X: y"] * 10)),
        ("request_line_size", 414, "too_large", request(b"GET /" + b"x" * 200 + b" HTTP/1.1")),
        ("request_line_size", 414, "too_large", b"GET /" + b"x" * 300),
        ("body_max", 413, "too_large",
         request(b"POST / HTTP/1.1", b"Content-Length: 11", body=b"x" * 11)),
        ("body_max", 413, "too_large",
         request(b"POST / HTTP/1.1", b"Transfer-Encoding: chunked", body=b"b\r\n" + b"x" * 11)),
    ],
)  # fmt: skip
def test_a_request_over_a_limit(limit: str, status: int, end: str, raw_bytes: bytes, tmp_path: Path) -> None:
    log = tmp_path / "access.log"
    listener = replace(LISTENER, limits=LIMITS)
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin], listener=listener, routes=ROUTES, log=str(log)) as proxy,
    ):
        reply = proxy.talk(raw_bytes)
        assert reply.startswith(b"HTTP/1.1 %d " % status), reply
        assert limit.encode() in reply, "it names the key"
        assert proxy.reading.refresh().sum_by("lb_limit_rejections_total", "listener", "limit") == {
            ("web", limit): 1
        }
        assert not origin.requests
    [line] = map(json.loads, log.read_text().splitlines())
    assert (line["status"], line["outcome"]) == (status, end)


def test_connections_over_their_limit(tmp_path: Path) -> None:
    log = tmp_path / "access.log"
    listener = replace(LISTENER, limits=LIMITS)
    with Proxy([], listener=listener, log=str(log)) as proxy:
        with proxy.connect() as one, proxy.connect() as other:
            for sock in (one, other):
                sock.sendall(GET)
                read_response(sock)
            reply = proxy.talk(b"")
        assert reply.startswith(b"HTTP/1.1 503 ")
        assert b"listener.web.limits.connections" in reply
        assert proxy.reading.refresh().sum_by("lb_limit_rejections_total", "limit") == {("connections",): 1}
        refused = proxy.reading.sum_by("lb_connections_refused_total", "reason")
        assert refused == {("limit",): 1}
    [*_, line] = map(json.loads, log.read_text().splitlines())
    assert (line["status"], line["outcome"]) == (503, "resource_limited")


def test_malformed_request_is_not_counted_as_a_limit_rejection() -> None:
    """Regression: the hint was reported as a setting, "listener.web.write % as %25"."""
    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy:
        reply = proxy.talk(request(b"GET /% HTTP/1.1"))
        assert reply.startswith(b"HTTP/1.1 400 ")
        assert b"(write % as %25)" in reply
        assert not proxy.reading.refresh().sum_by("lb_limit_rejections_total", "limit")


def test_every_upstream_is_visited_when_there_are_many(monkeypatch: pytest.MonkeyPatch) -> None:
    many: dict[Any, Any] = {number: number for number in range(live_config.UPSTREAMS_PER_TICK + 7)}

    def look() -> list[Any]:
        with monkeypatch.context() as patch:
            patch.setattr(config, "upstreams", many)
            return [
                each for _ in range(live_config.TICK_SHARDS) for each in config._upstreams_for_this_tick()
            ]

    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy:
        config = proxy.server.config
        assert sorted(proxy.call(look)) == list(many)
