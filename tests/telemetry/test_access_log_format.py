"""Access log formats, and protection against forged lines."""

import json
import re
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.errors import OperatorError
from lb.model import AccessLog as Settings
from lb.telemetry.access_log_format import COMBINED, JSON_FIELDS, check_format, make_log_formatter
from lb.telemetry.fast_json_log import FRAGMENT_LIFETIME_S, FRAGMENTS_MAX, FastJsonFormatter
from telemetry.records import record


def line_of(format_: str = "json", redact: tuple[str, ...] = (), **changes: Any) -> str:
    made = make_log_formatter(Settings(format=format_, redact=redact), "a", 1)
    (line,) = made.lines([record(**changes)])
    assert line.endswith(b"\n")
    assert line.count(b"\n") == 1
    return line[:-1].decode("ascii")


# Line contents.


def test_lnav_format_lists_every_field() -> None:
    file = Path(__file__).parents[2] / "conf" / "lnav" / "accord.json"
    log_format = json.loads(file.read_text())["accord_log"]
    assert {log_format["timestamp-field"], *log_format["value"]} == set(JSON_FIELDS)


def test_plugin_field_appears_only_if_a_plugin_responded() -> None:
    assert "plugin" not in json.loads(line_of())
    assert json.loads(line_of(plugin="ip_filter"))["plugin"] == "ip_filter"
    assert line_of("{status} {plugin}", plugin="jwt") == "200 jwt"
    assert line_of("{status} {plugin}") == "200 -"


def test_response_of_a_plugin_takes_the_fast_path() -> None:
    (line,) = FastJsonFormatter("a", 1).lines([record(plugin="cors", cache="miss", site_name="shop")])
    assert line.endswith(b'"outcome":"ok","plugin":"cors","cache":"miss","site":"shop"}\n')


def test_cache_field_appears_only_if_a_cache_is_used() -> None:
    assert "cache" not in json.loads(line_of())
    assert json.loads(line_of(cache="hit", tries=[]))["cache"] == "hit"
    assert line_of("{status} {cache}", cache="miss") == "200 miss"


def test_json_has_every_field_in_order() -> None:
    line = json.loads(line_of())
    assert tuple(line) == JSON_FIELDS
    assert line == {
        "ts": "2025-11-24T16:00:00.123Z",
        "id": "5f1c9d",
        "instance": "a",
        "worker": 1,
        "listener": "web",
        "client": "192.0.2.7",
        "method": "GET",
        "scheme": "http",
        "host": "example.com",
        "path": "/a",
        "query": "b=c",
        "proto": "HTTP/1.1",
        "status": 200,
        "duration_ms": 12.346,
        "connect_ms": None,
        "first_byte_ms": 10.0,
        "bytes_in": 3,
        "bytes_out": 1024,
        "route": "api",
        "upstream": "app",
        "backend": "10.0.0.4:80",
        "tries": [{"backend": "10.0.0.4:80", "duration_ms": 11.0, "outcome": "ok"}],
        "reused": True,
        "outcome": "ok",
    }
    documented = (
        "ts id instance worker listener client method scheme host path query proto status duration_ms "
        "connect_ms first_byte_ms bytes_in bytes_out route upstream backend tries reused outcome"
    )
    assert " ".join(JSON_FIELDS) == documented


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"tries": [], "backend_key": "", "end": "no_backend", "status": 503},
        {"tries": [("a", 0.1, "backend_refused", ""), ("b", 0.2, "ok", "10.0.0.9:80")], "connect_s": 0.05},
        {"tries": [], "backend_key": "", "cache": "hit"},
        {"tries": [('a"', 0.1, "backend_reset", "10.0.0.8:80"), ("\u00e9", 2.5, "backend_refused", "")] * 2},
        {"cache": "miss"},
        {"plugin": "redirect", "tries": [], "backend_key": "", "status": 301},
        {"plugin": "jwt", "user": b"alice", "cache": "miss", "site_name": "shop"},
        {"user": b"alice", "cache": "miss", "site_name": "shop"},
        {"user": b'"Zo\xc3\xab"\n'},
        {"grpc_status": 14, "user": b"ada"},
        {"backend_error": 'the header "Zo\xeb\n" is not valid'},
        {"tries": [("shop", 0.1, "ok", "10.0.0.9:80")]},
        {"first_byte_s": None, "reused": False, "end": "client_closed"},
        {"target": b"*", "method": b"OPTIONS", "minor": 0},
        {"target": b"/x??y"},
        {"route_name": 'odd"route\\', "backend_key": "unix:/tmp/\u00e9 \n"},
        {"ended": 1763999999.9999999},
    ],
)
def test_fast_and_slow_paths_agree(changes: dict[str, Any]) -> None:
    quick = make_log_formatter(Settings(), "a", 1)
    careful = make_log_formatter(Settings(), "a", 1)
    plain = record(**changes)
    odd = record(target=b'/"')  # One unusual record moves the whole batch to the slow path.

    assert json.loads(quick.lines([plain])[0]) == json.loads(careful.lines([plain, odd])[0])


@pytest.mark.parametrize(
    "change",
    [
        {"route_name": "other"},
        {"site_name": "api"},
        {"upstream_name": "other"},
        {"tries": [("other", 0.011, "ok", "")]},
        {"tries": [("10.0.0.4:80", 0.011, "backend_reset", "")]},
        {"tries": [("10.0.0.4:80", 0.011, "ok", "10.0.0.9:80")]},
        {"tries": []},
        {"reused": False},
        {"end": "client_closed"},
        {"cache": "hit"},
        {"plugin": "cors"},
        {"listener_name": "other"},
        {"client_address": "192.0.2.8"},
    ],
)
def test_line_is_independent_of_the_previous_record(change: dict[str, Any]) -> None:
    together = make_log_formatter(Settings(), "a", 1).lines([record(), record(**change), record()])
    alone = [make_log_formatter(Settings(), "a", 1).lines([each])[0] for each in (record(), record(**change))]
    assert alone[0] != alone[1]
    assert together == [*alone, alone[0]]


def test_a_batch_over_several_seconds_has_the_time_of_each_record() -> None:
    made = make_log_formatter(Settings(), "a", 1)
    times = [1764000000.0005, 1764000000.9996, 1764000061.5, 1764000000.25]
    lines = made.lines([record(ended=ended) for ended in times])
    assert [json.loads(line)["ts"][11:] for line in lines] == [
        "16:00:00.000Z",
        "16:00:00.999Z",
        "16:01:01.500Z",
        "16:00:00.250Z",
    ]


def test_combined_format() -> None:
    assert line_of("combined") == (
        '192.0.2.7 - - [24/Nov/2025:16:00:00 +0000] "GET /a?b=c HTTP/1.1" 200 900 '
        '"http://x/y?token=***" "curl/8"'
    )
    # Some log parsers (lars) skip "HTTP/2", which neither nginx nor Apache writes.
    assert '"GET /a?b=c HTTP/2.0" 200' in line_of("combined", minor=2)
    assert line_of("combined", raw_headers=b"", target=b"", method=b"").endswith(
        '"- - HTTP/1.1" 200 900 "-" "-"'
    )


@pytest.mark.parametrize(
    ("template", "line"),
    [
        ("{client} {status}", "192.0.2.7 200"),
        ("{{{method}}} 100% {duration_ms}", "{GET} 100% 12.346"),
        ("{instance}/{worker} {reused} {connect_ms}", "a/1 true -"),
        ("{header:X-Note}|{header:nope}|{referer}", "one, two|-|http://x/y?token=***"),
        ("{backend} {endpoint}", "10.0.0.4:80 10.0.0.4:80"),
        ("{tries} {path} {query} {target}", "10.0.0.4:80:11.000:ok /a b=c /a?b=c"),
        ("é {status}", "é 200"),
    ],
)
def test_template_formats(template: str, line: str) -> None:
    made = make_log_formatter(Settings(format=template), "a", 1)
    assert made.lines([record()])[0].decode() == line + "\n"


@pytest.mark.parametrize(
    ("template", "words"),
    [
        ("jsno", "neither a format name nor a template"),
        ("{statsu}", '"statsu" is not a field'),
        ("{client", "is not a valid template"),
        ("{status!r}", "fields must be written as"),
        ("{status:03}", "fields must be written as"),
        ("{header}", "fields must be written as"),
        ("{}", '"" is not a field'),
        ("a\n{client}", "one line"),
        ("{client.__class__}", "is not a field"),
    ],
)
def test_invalid_template_is_refused_with_a_hint(template: str, words: str) -> None:
    with pytest.raises(OperatorError, match=re.escape(words)) as caught:
        check_format(template)
    assert caught.value.hint


def test_good_formats_pass() -> None:
    for good in ("json", "combined", "{client} {header:x-a}"):
        check_format(good)


def test_only_formats_that_log_headers_need_the_headers() -> None:
    wants = {
        text: make_log_formatter(Settings(format=text), "a", 1).needs_headers
        for text in ("json", "combined", "{client}", "{user_agent}", "{header:x}")
    }
    assert wants == {
        "json": False,
        "combined": True,
        "{client}": False,
        "{user_agent}": True,
        "{header:x}": True,
    }


def test_redaction_hides_the_query_wherever_it_shows() -> None:
    assert json.loads(line_of(redact=("query",)))["query"] == "***"
    assert json.loads(line_of(redact=("query",), target=b'/"?secret'))["query"] == "***"
    assert json.loads(line_of(redact=("query",), target=b"/a"))["query"] == ""
    combined = line_of("combined", ("query",))
    assert '"GET /a?*** HTTP/1.1"' in combined
    assert '"http://x/y?***"' in combined
    assert line_of("{query} {target}", ("query",)) == "*** /a?***"


def test_redaction_hides_headers_by_name() -> None:
    assert line_of("combined", ("Referer", "User-Agent")).endswith('"***" "***"')
    assert line_of("{header:x-note} {header:x-none}", ("X-Note",)) == "*** -"


# Client-controlled input.

EVIL = b'"\\\r\n\x00\x1b[2J\x7f\x85\xc2\x9b\xe2\x80\xae\xff{"a":1},%s%b {status}'


@pytest.mark.parametrize("field", ["request_id", "method", "host", "target"])
def test_client_bytes_cannot_break_a_json_line(field: str) -> None:
    changes: dict[str, Any] = {field: EVIL}
    line = json.loads(line_of(**changes))
    assert tuple(line) == JSON_FIELDS
    assert "\\xff" in "".join(str(value) for value in line.values())


@given(st.lists(st.binary(max_size=40), min_size=4, max_size=4))
def test_any_bytes_make_one_ascii_json_line(sent: list[bytes]) -> None:
    request_id, method, host, target = sent
    line = line_of(request_id=request_id, method=method, host=host, target=target)
    read = json.loads(line)
    assert read["method"] == method.decode("ascii", "backslashreplace")
    assert read["outcome"] == "ok"


@given(st.binary(max_size=60), st.binary(max_size=60))
def test_any_bytes_make_one_combined_line(target: bytes, agent: bytes) -> None:
    line = line_of("combined", target=target, raw_headers=b"GET\r\nUser-Agent: " + agent + b"\r\n\r\n")
    assert line.isprintable()
    assert line.count('"') == 6
    assert "\\x5c" in line or "\\" not in target.decode("latin-1")


def test_headers_are_found_with_and_without_a_request_line() -> None:
    assert line_of("{referer}", raw_headers=b"Referer: x\r\nHost: y\r\n") == "x"
    assert line_of("{header:host}", raw_headers=b"Referer: host: z\r\nHOST:y") == "y"
    assert line_of("{referer}", raw_headers=b"X-Referer: x\r\nA: \r\nReferer:\r\n") == "-"


def test_hostile_headers_are_escaped_in_a_template() -> None:
    head = b"GET / HTTP/1.1\r\nX-A: " + EVIL.replace(b"\r\n", b"") + b"\r\n\r\n"
    line = line_of('"{header:x-a}" {status}', raw_headers=head)
    assert line.count('"') == 2
    assert line.endswith('" 200')
    assert line.isprintable()


# Caches.


def test_fragment_caches_are_bounded() -> None:
    made = FastJsonFormatter("a", 1)
    batch = 1024
    for start in range(0, FRAGMENTS_MAX + 2 * batch, batch):
        made.lines([record(backend_key=str(start + at)) for at in range(batch)])
    assert len(made._fragments) <= FRAGMENTS_MAX + batch
    assert len(made._last) <= FRAGMENTS_MAX + batch


def test_fragments_of_past_backends_and_clients_are_dropped() -> None:
    made = FastJsonFormatter("a", 1)
    for number, ended in enumerate((0.0, 1.0, float(FRAGMENT_LIFETIME_S))):
        made.lines([record(backend_key=str(number), client_address=f"10.0.0.{number}", ended=ended)])
        assert {len(made._fragments), len(made._last), len(made._clients)} == {(1, 2, 1)[number]}


LOGGED = st.lists(st.sampled_from([b"/a", b"?", b"b=c", b'"', b"\\", b"\n", b"\xff", b" ", b"%"])).map(
    b"".join
)


@given(
    LOGGED,
    LOGGED,
    st.lists(st.tuples(st.sampled_from([b"Referer", b"user-agent", b"X-A"]), LOGGED), max_size=3),
    st.sampled_from(["", "192.0.2.7", 'é"']),
    st.sets(st.sampled_from(["query", "referer", "user-agent"])).map(tuple),
)
def test_combined_format_agrees_with_its_template(
    method: bytes, target: bytes, headers: list[tuple[bytes, bytes]], client: str, redact: tuple[str, ...]
) -> None:
    head = b"GET / HTTP/1.1%b\r\n\r\n" % b"".join(b"\r\n%b: %b" % each for each in headers)
    changes = {"method": method, "target": target, "raw_headers": head, "client_address": client}
    changes["user"] = method[::-1]

    assert line_of("combined", redact, **changes) == line_of(COMBINED, redact, **changes)
