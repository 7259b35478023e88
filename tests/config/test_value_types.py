"""Accepted values, rejected values and round trips for each config value type."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic_core import PydanticCustomError

from lb.config.values.address_types import BackendAddress, DnsServer, ListenAddress
from lb.config.values.http_types import (
    BackendHostHeader,
    HeaderName,
    HostPattern,
    Method,
    PathPattern,
    RequestHashKey,
    StatusCodeRanges,
    UrlPath,
)
from lb.config.values.log_types import LogFormat, LogOutput
from lb.config.values.quantities import Duration, Percentage, Size
from lb.config.values.value_types import Choice, Flag, Integer, Name, Text, ValueType, WorkerCount

LEVEL = Choice(("info", "warning"), aliases=(("warn", "warning"),))
OUTPUT = LogOutput(options=("stdout", "off"))
KEY = RequestHashKey(("client_ip", "path"))


@pytest.mark.parametrize(
    ("kind", "written", "value"),
    [
        (Duration(), "2s", 2.0),
        (Duration(), "250ms", 0.25),
        (Duration(), "1m30s", 90.0),
        (Duration(), "1.5h", 5400.0),
        (Duration(), "0", 0.0),
        (Duration(), "0s", 0.0),
        (Size(), "0", 0),
        (Size(), "64KiB", 65536),
        (Size(), "1.5KiB", 1536),
        (Size(), "10MB", 10_000_000),
        (Percentage(), "20%", 0.2),
        (Percentage(), "0.07%", 0.0007),
        (Percentage(), "100%", 1.0),
        (Integer(0, 10), 10, 10),
        (Integer(0, 10), "7", 7),
        (Integer(0, 10), 7.0, 7),  # As Helm's `toToml` writes 7.
        (WorkerCount(8), "auto", "auto"),
        (WorkerCount(8), "3", 3),
        (WorkerCount(8), 3.0, 3),
        (Flag(), True, True),
        (Flag(), "false", False),
        (LEVEL, "warn", "warning"),
        (Name(), "api.v1_x-2", "api.v1_x-2"),
        (Text(), "ä b", "ä b"),
        (Text(allow_empty=True), "", ""),
        (Text(multiline=True), "a\nb", "a\nb"),
        (OUTPUT, "off", "off"),
        (OUTPUT, "./stderr", "./stderr"),
        (LogFormat(), "{client} {status}", "{client} {status}"),
        (ListenAddress(), ":8080", ":8080"),
        (ListenAddress(), "0.0.0.0:80", "0.0.0.0:80"),
        (ListenAddress(), "[0:0::1]:80", "[::1]:80"),
        (ListenAddress(), "unix:/run/a.sock", "unix:/run/a.sock"),
        (BackendAddress(), "App.Example:80", "app.example:80"),
        (BackendAddress(), "[2001:DB8::1]:443", "[2001:db8::1]:443"),
        (BackendAddress(), "https://[::FFFF:10.0.0.1]:0443", "https://10.0.0.1:443"),
        (BackendAddress(), "unix:/run/b.sock", "unix:/run/b.sock"),
        (HostPattern(), "*.Example.com", "*.example.com"),
        (HostPattern(), "10.0.0.1", "10.0.0.1"),
        (HostPattern(), "[::1]", "[::1]"),
        (KEY, "path", "path"),
        (KEY, "header:X-Id", "header:x-id"),
        (KEY, "cookie:SID", "cookie:SID"),
        (PathPattern(), "/v1/", "/v1/"),
        (PathPattern(), "=/", "=/"),
        (PathPattern(), r"~^/x/\d+$", r"~^/x/\d+$"),
        (UrlPath(query=True), "/health?deep=1", "/health?deep=1"),
        *((Method(), name, name) for name in ("GET", "LIST", "REPORT", "RPC_IN_DATA", "BAN")),
        (HeaderName(), "X-Canary", "x-canary"),
        (StatusCodeRanges(), "200, 204, 300-399", "200,204,300-399"),
        (StatusCodeRanges(), 200, "200"),
        (StatusCodeRanges(), 200.0, "200"),
        (BackendHostHeader(), "app.internal:8080", "app.internal:8080"),
    ],
)
def test_valid_values_are_accepted(kind: ValueType, written: Any, value: Any) -> None:
    assert kind.parse(written) == value
    assert kind.parse(kind.serialize(value)) == value


@pytest.mark.parametrize(
    ("kind", "written", "message", "hint"),
    [
        (Duration(), 5, "5 has no unit", 'write "5s"'),
        (Duration(), 0.5, "0.5 has no unit", 'write "0.5s"'),
        (Duration(), "5", '"5" is not a duration', 'write "5s"'),
        (Duration(), "", '"" is not a duration', 'for example "2s"'),
        (Duration(), "5 s", '"5 s" is not a duration', 'write "5s"'),
        (Duration(), "-5s", '"-5s" is not a duration', 'for example "2s"'),
        (Duration(), "5parsecs", '"5parsecs" is not a duration', 'for example "2s"'),
        (Duration(), "500d", '"500d" is too long', "the maximum is 366d"),
        (Duration(), True, "true is not a string", ""),
        (Duration(allow_zero=False), "0s", "this duration must be greater than zero", 'for example "2s"'),
        (Size(), 65536, "65536 has no unit", 'write "64KiB"'),
        (Size(), "64k", '"64k" is not a size', 'write "64KiB"'),
        (Size(), "10 mb", '"10 mb" is not a size', 'write "10MiB"'),
        (Size(), "12", '"12" is not a size', 'write "12B"'),
        (Size(), "big", '"big" is not a size', 'for example "64KiB"'),
        (Size(), "0.5B", '"0.5B" is not a whole number of bytes', ""),
        (Size(1024, 2048), "1MiB", '"1MiB" is out of range', "it must be between 1KiB and 2KiB"),
        (Percentage(), 0.2, "0.2 has no unit", 'write "20%"'),
        (Percentage(), 20, "20 has no unit", 'write "20%"'),
        (Percentage(), "20", '"20" is not a percentage', 'for example "20%"'),
        (Percentage(), "120%", '"120%" is out of range', 'it must be between "0%" and "100%"'),
        (Integer(1, 9), 0, "0 is out of range", "it must be between 1 and 9"),
        (Integer(1, 9), 1.5, "1.5 is not an integer", ""),
        (Integer(1, 9), float("inf"), "inf is not an integer", ""),
        (Integer(1, 9), True, "true is not an integer", ""),
        (Integer(1, 9), "1x", '"1x" is not an integer', ""),
        (Integer(1, 9), "9" * 5000, "99999999999999999999 is out of range", "it must be between 1 and 9"),
        (WorkerCount(8), "many", '"many" is neither "auto" nor a number', ""),
        (WorkerCount(8), 0, "0 is out of range", "it must be between 1 and 8"),
        (Flag(), "yes", '"yes" is not true or false', ""),
        (Flag(), 1, "1 is not true or false", ""),
        (LEVEL, "inof", '"inof" is not one of info, warning', 'did you mean "info"?'),
        (LEVEL, [], "a list is not a string", ""),
        (Name(), "a b", '"a b" is not a valid name', None),
        (Name(), "..", '".." is not a valid name', None),
        (Name(), "x" * 64, f'"{"x" * 60}..." is not a valid name', None),
        (Text(), "a\nb", "this value must not contain control characters", ""),
        (Text(), "", "this value must not be empty", "remove the key"),
        (OUTPUT, "stderr", '"stderr" is not one of stdout, off', None),
        (OUTPUT, "", "this value must not be empty", "remove the key"),
        (ListenAddress(), "unix:/a\nb", "a Unix socket path must not contain control characters", ""),
        (Text(), 5, "5 is not a string", 'write "5"'),
        (LogFormat(), "{statsu}", '"statsu" is not a field of the access log', None),
        (
            LogFormat(),
            "jsno",
            '"jsno" is neither a format name nor a template with fields',
            'did you mean "json"?',
        ),
        (ListenAddress(), "8080", '"8080" has no port', 'write ":8080" or "127.0.0.1:8080"'),
        (ListenAddress(), 8080, '"8080" has no port', 'write ":8080" or "127.0.0.1:8080"'),
        (ListenAddress(), "*:80", '"*:80" is not an address', 'write ":80" to listen on all interfaces'),
        (
            ListenAddress(),
            "localhost:80",
            "a listen address must use an IP address, not a host name",
            'write "127.0.0.1:80"',
        ),
        (ListenAddress(), "h:80", '"h" is not an IP address', 'write ":80" to listen on all interfaces'),
        (ListenAddress(), "::1:80", '"::1:80" is not an address', None),
        (ListenAddress(), "[::1]", '"[::1]" is not an address', 'write "[::1]:8080"'),
        (ListenAddress(), ":0", '"0" is not a port', "it must be between 1 and 65535"),
        (ListenAddress(), ":65536", '"65536" is not a port', "it must be between 1 and 65535"),
        (ListenAddress(), ":1٣", '"1٣" is not a port', "it must be between 1 and 65535"),
        (ListenAddress(), "unix:a.sock", '"unix:a.sock" has no absolute path', None),
        (ListenAddress(), f"unix:/{'x' * 107}", "a Unix socket path must not be longer than 107 bytes", ""),
        (BackendAddress(), "10.0.0.5", '"10.0.0.5" has no port', 'write "10.0.0.5:80"'),
        (BackendAddress(), "", '"" has no port', ""),
        (BackendAddress(), ":80", '":80" has no host', 'write "127.0.0.1:80"'),
        (BackendAddress(), "http://a:80/x", '"http://a:80/x" is not an address', 'write "a:80"'),
        (BackendAddress(), "https://a", '"a" has no port', 'write "https://a:443"'),
        (BackendAddress(), "https://a:1/x", '"https://a:1/x" is not an address', 'write "https://a:1"'),
        (
            BackendAddress(),
            "srv://app.example",
            '"srv://app.example" is not a valid SRV address',
            'for example "srv://_http._tcp.app.example"',
        ),
        (
            BackendAddress(),
            "srv://_http._tcp.a:80",
            '"srv://_http._tcp.a:80" is not a valid SRV address',
            'write "srv://_http._tcp.a"',
        ),
        (DnsServer(), "dns.example", None, None),
        (DnsServer(), ":53", '":53" has no IP address', 'write "127.0.0.1:53"'),
        (BackendAddress(), "10.0.0.256:80", None, ""),
        (BackendAddress(), "a b:80", None, ""),
        (HostPattern(), "*", '"*" is not a host', "omit host to match all hosts"),
        (
            HostPattern(),
            "a.de:80",
            '"a.de:80" is not a host',
            'write "a.de"; the port is ignored when matching hosts',
        ),
        (HostPattern(), "bücher.de", '"bücher.de" is not ASCII', "use its Punycode (xn--) form"),
        (HostPattern(), "a*.de", '"a*.de" is not a host', ""),
        (KEY, "client-ip", None, 'did you mean "client_ip"?'),
        (KEY, "header:", '"" is not a valid header name', 'for example "header:session"'),
        (PathPattern(), "v1", '"v1" is not a path', 'write "/v1"'),
        (
            PathPattern(),
            ".sql",
            '".sql" is not a path',
            r'write "~\\.sql$" for all paths with this ending,'
            ' or "/.sql" for one top-level file or directory',
        ),
        (PathPattern(), "/a?b", "this path must not have a query string", 'write "/a"'),
        (PathPattern(), "/a b", '"/a b" is not a path', 'write "/a%20b"'),
        (PathPattern(), "~(", None, ""),
        (PathPattern(), "~^(?:/a)++$", None, ""),
        (Method(), "get", '"get" is not a supported HTTP method', 'write "GET"'),
        (Method(), "PSOT", '"PSOT" is not a supported HTTP method', 'write "POST"'),
        (HeaderName(), "x y", '"x y" is not a valid header name', ""),
        (StatusCodeRanges(), "20x", '"20x" is not a status code or range', 'for example "200-399"'),
        (StatusCodeRanges(), "399-200", '"399-200" is not a status code or range', 'for example "200-399"'),
        (BackendHostHeader(), "a b", '"a b" is not a host', ""),
    ],
)
def test_invalid_values_are_rejected(
    kind: ValueType, written: Any, message: str | None, hint: str | None
) -> None:
    with pytest.raises(PydanticCustomError) as raised:
        kind.validate(written)
    context = raised.value.context or {}
    assert message is None or context["message"] == message
    assert hint is None or context["hint"].startswith(hint)


@given(st.integers(0, 366 * 86400 * 1000))
def test_durations_round_trip(milliseconds: int) -> None:
    seconds = milliseconds / 1000

    assert Duration().parse(Duration().serialize(seconds)) == seconds


@given(st.integers(0, 1 << 50))
def test_sizes_round_trip(size: int) -> None:
    assert Size().parse(Size().serialize(size)) == size


@given(st.integers(0, 10_000_000))
def test_percentages_round_trip(part: int) -> None:
    share = part / 10_000_000

    assert Percentage().parse(Percentage().serialize(share)) == share


@given(st.one_of(st.text(max_size=30), st.integers(), st.floats(), st.none(), st.binary()))
def test_only_validation_errors_are_raised(value: object) -> None:
    kinds = [Duration(), Size(), Percentage(), Name(), ListenAddress(), BackendAddress(), StatusCodeRanges()]
    for kind in [*kinds, HostPattern(), KEY, PathPattern(), Method(), Integer(0, 9), WorkerCount(8)]:
        try:
            kind.parse(value)
        except PydanticCustomError as error:
            assert error.type == "accord"  # noqa: PT017 - both ways are right, nothing else is.
