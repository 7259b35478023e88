"""`lb slow` and `lb tail` name the backend at fault."""

from typing import cast

import orjson
import pytest

from lb.admin import api_types as api
from lb.cli.observe.explain import _format_outcome
from lb.cli.observe.requests import _format_line, _slow_row
from lb.model import AccessLog
from lb.telemetry.access_log_format import make_log_formatter
from telemetry.records import record


def logged(**changes: object) -> api.Request:
    """Return the JSON access log entry of a request."""
    (line,) = make_log_formatter(AccessLog(format="json"), "a", 0).lines([record(**changes)])
    return cast("api.Request", orjson.loads(line))


@pytest.mark.parametrize(("retry_s", "blamed"), [(0.01, "dead:80"), (5.0, "good:80")])
def test_slow_names_the_backend_that_took_longest(retry_s: float, blamed: str) -> None:
    tries = [("dead:80", 2.0, "backend_connect_timeout", ""), ("good:80", retry_s, "ok", "")]

    assert blamed in _slow_row(logged(tries=tries, backend_key="good:80"))


def test_failed_grpc_call_is_not_shown_as_a_success() -> None:
    assert "200 (gRPC status 14)" in _format_line(logged(grpc_status=14))
    assert _format_outcome(logged(grpc_status=14)) == "gRPC status 14 from the backend"


def test_tail_shows_why_an_attempt_failed() -> None:
    assert _format_line(logged(backend_error="the headers are too large")).endswith("are too large")
    assert "backend_error" not in logged()
