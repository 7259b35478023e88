"""JSON access log lines with selected fields, and templates that are JSON objects."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.errors import OperatorError
from lb.model import AccessLog
from lb.telemetry.access_log_format import TEMPLATE_FIELDS, check_format, make_log_formatter, parse_field
from lb.telemetry.request_record import TcpRecord
from telemetry.records import record

EVERY_FIELD = tuple(f"{name}:x-note" if name.endswith("header") else name for name in TEMPLATE_FIELDS)
SECRETS = b"GET / HTTP/1.1\r\nAuthorization: Bearer a\r\nCookie: b=c\r\nX-Api-Key: d\r\n\r\n"


def entry(settings: AccessLog, **changes: Any) -> Any:
    [line] = make_log_formatter(settings, "lb-1", 2).lines([record(**changes)])
    return json.loads(line)


def test_fields_are_written_in_order_with_their_own_types() -> None:
    fields = ("status", "instance", "worker", "header:x-note", "connect_ms", "user_agent", "header:absent")

    assert list(entry(AccessLog(fields=fields)).items()) == [
        ("status", 200),
        ("instance", "lb-1"),
        ("worker", 2),
        ("connect_ms", None),
        ("user_agent", "curl/8"),
        ("headers", {"x-note": "one, two", "absent": None}),
    ]


def test_default_stands_for_the_usual_fields() -> None:
    settings = AccessLog(fields=("default", "response_header:etag"))

    extended = entry(settings, response_headers=b'\r\nETag: "v1"')

    assert extended == entry(AccessLog()) | {"response_headers": {"etag": '"v1"'}}


def test_a_template_can_rename_and_nest_fields() -> None:
    template = (
        '{{"http":{{"code":{status},"line":"{method} {target} 100%"}},"wait":{connect_ms},"by":"{instance}"}}'
    )

    assert entry(AccessLog(format=template)) == {
        "http": {"code": 200, "line": "GET /a?b=c 100%"},
        "wait": None,
        "by": "lb-1",
    }


@given(st.binary(max_size=3000), st.booleans())
def test_no_client_data_makes_a_line_invalid(data: bytes, is_quoted: bool) -> None:
    members = [f'"{name}":"{{{name}}}"' if is_quoted else f'"{name}":{{{name}}}' for name in EVERY_FIELD]
    lines = b"\r\nX-Note: %b\r\nUser-Agent: %b\r\n" % (data, data)
    hostile = record(host=data, target=data, method=data, raw_headers=lines, response_headers=lines)
    template = "{{" + ",".join(members) + "}}"
    for settings in (AccessLog(format=template), AccessLog(fields=("default", "header:x-note"))):
        formatter = make_log_formatter(settings, 'a"b', 0)
        for line in (*formatter.lines([hostile]), formatter.truncated_line(hostile, 4096)):
            assert isinstance(json.loads(line), dict)
            assert line.isascii()
            assert line.index(b"\n") == len(line) - 1


def test_a_tcp_connection_has_every_field() -> None:
    connection = TcpRecord(b"id", "192.0.2.7", "db", "db", "db")

    [line] = make_log_formatter(AccessLog(fields=EVERY_FIELD), "lb-1", 0).lines([connection])

    assert json.loads(line)["response_headers"] == {"x-note": None}


def test_a_repeated_header_cannot_make_a_line_too_long_for_a_pipe() -> None:
    formatter = make_log_formatter(AccessLog(fields=("status", "user_agent")), "lb-1", 0)
    repeated = record(raw_headers=b"GET / HTTP/1.1" + b"\r\nUser-Agent: %b" % (b"a" * 100) * 250)

    assert len(formatter.truncated_line(repeated, 4096)) <= 4096


@pytest.mark.parametrize("max_bytes", [4096, 250])
def test_a_shortened_line_keeps_repeated_headers_and_long_names(max_bytes: int) -> None:
    name = "x-a-header-with-a-name-of-many-letters"
    fields = ("referer", "header:x-forwarded-for", f"header:{name}")
    lines = [b"GET / HTTP/1.1", b"X-Forwarded-For: 192.0.2.1", b"Referer: " + b"a" * 5000]
    lines += [b"x-forwarded-for: 192.0.2.2", name.encode() + b": 1", b"", b""]
    formatter = make_log_formatter(AccessLog(fields=fields), "lb-1", 0)

    line = formatter.truncated_line(record(raw_headers=b"\r\n".join(lines)), max_bytes)

    assert len(line) <= max_bytes
    assert json.loads(line)["headers"] == {"x-forwarded-for": "192.0.2.1, 192.0.2.2", name: "1"}


def test_credentials_are_masked_unless_revealed() -> None:
    fields = ("header:authorization", "header:cookie", "header:x-api-key", "response_header:set-cookie")
    headers = {"raw_headers": SECRETS, "response_headers": b"\r\nSet-Cookie: e=f"}

    assert entry(AccessLog(fields=fields, reveal=("x-api-key",)), **headers) == {
        "headers": {"authorization": "***", "cookie": "***", "x-api-key": "d"},
        "response_headers": {"set-cookie": "***"},
    }


def test_redacting_the_query_covers_every_field_that_has_one() -> None:
    settings = AccessLog(fields=("query", "target", "referer", "response_header:location"), redact=("query",))

    assert entry(settings, response_headers=b"\r\nLocation: /in?code=1") == {
        "query": "***",
        "target": "/a?***",
        "referer": "http://x/y?***",
        "response_headers": {"location": "/in?***"},
    }


@pytest.mark.parametrize(
    "template",
    [
        '{{"a":{status}',
        '{{"a":{status}ms}}',
        '{{"a":"\\{path}"}}',
        '{{"a":"\\u00{path}"}}',
        '{{"a":1,{path}:2}}',
    ],
)
def test_a_json_template_that_could_be_invalid_is_rejected(template: str) -> None:
    with pytest.raises(OperatorError, match="would not be valid JSON"):
        check_format(template)


@pytest.mark.parametrize(
    "field", ["", "agent", "header", "header:", "header:a b", "status:x", "status} {path"]
)
def test_an_invalid_field_is_rejected(field: str) -> None:
    with pytest.raises(OperatorError, match=r"not a (field|valid header name)"):
        parse_field(field)


@pytest.mark.parametrize(
    ("name", "value", "logged"),
    [
        ("ocp-apim-subscription-key", "s", "***"),
        ("x_admin_key", "s", "***"),
        ("idempotency-key", "7", "7"),
        ("x-cache-key", "7", "7"),
        ("x-original-uri", "/a?s", "/a?***"),
        ("hx-current-url", "http://x/a?s", "http://x/a?***"),
        ("location", "/in#access_token=s", "/in#***"),
        ("x-note", "why?", "why?"),
    ],
)
def test_keys_and_the_queries_of_urls_are_hidden_in_any_header(name: str, value: str, logged: str) -> None:
    settings = AccessLog(fields=(f"header:{name}",), redact=("query",))
    head = f"GET / HTTP/1.1\r\n{name}: {value}\r\n\r\n".encode()

    assert entry(settings, raw_headers=head) == {"headers": {name: logged}}


def test_a_client_cannot_get_its_line_dropped_by_filling_every_logged_header() -> None:
    names = [f"x-{number}" for number in range(30)]
    settings = AccessLog(fields=("default", *(f"header:{name}" for name in names)))
    head = b"GET / HTTP/1.1" + b"".join(b"\r\n%b: %b" % (name.encode(), b"\xff" * 99) for name in names)

    line = make_log_formatter(settings, "lb-1", 0).truncated_line(record(raw_headers=head), 4096)

    assert len(line) <= 4096
    assert json.loads(line)["client"] == "192.0.2.7"
