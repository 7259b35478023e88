"""Builds the variables that describe a request to a FastCGI application (RFC 3875 4.1)."""

import re
from typing import Final

from lb.fastcgi.records import encode_variable
from lb.http.files.script_call import ScriptCall
from lb.http.message import PROTOCOLS, memoise_by_name
from lb.support.memo import memoise

# WordPress offers clean permalinks only on a server whose name it knows.
SERVER_SOFTWARE: Final = b"Accord (like nginx)"
# With any other character, a name could pass for a header that Accord or a plugin has set.
_PLAIN_NAME: Final = re.compile(rb"[A-Za-z0-9-]+")
# Libraries take HTTP_PROXY for their outbound proxy (httpoxy). The others describe the body's framing.
_DROPPED: Final = frozenset(b"PROXY CONNECTION CONTENT_LENGTH EXPECT TE TRAILER TRANSFER_ENCODING".split())

# Only these headers are cached. The time of a lookup must not show whether another client has sent a secret.
_SHARED_HEADERS: Final = re.compile(
    rb"HTTP_(?:ACCEPT|CACHE_CONTROL|DNT|HOST|ORIGIN|PRAGMA|PRIORITY|SEC_CH_|SEC_FETCH_|SEC_GPC|UPGRADE_INSECURE"
    rb"|USER_AGENT|VIA|X_FORWARDED_HOST|X_FORWARDED_PROTO|X_REQUESTED_WITH)"
)
LINES_CACHED_MAX: Final = 1024
ORIGINS_CACHED_MAX: Final = 1024
CACHED_BYTES_MAX: Final = 256  # The longest header line or host that is cached.

# Maps each variable's name to the result of `encode_variable`.
Variables = dict[bytes, bytes]


class _HeaderName:
    """What becomes of the headers with one name."""

    __slots__ = ("is_shared", "variable")

    def __init__(self, name: bytes) -> None:
        upper = name.upper().replace(b"-", b"_")
        self.variable = upper if upper == b"CONTENT_TYPE" else b"HTTP_" + upper  # b"" drops the header.
        if upper in _DROPPED or _PLAIN_NAME.fullmatch(name) is None:
            self.variable = b""
        self.is_shared = _SHARED_HEADERS.match(self.variable) is not None  # Many clients send the same value.


class _HeaderLine:
    """The variable of one header line."""

    __slots__ = ("encoded", "value", "variable")

    def __init__(self, variable: bytes, value: bytes) -> None:
        self.variable = variable
        self.value = value
        self.encoded = encode_variable(variable, value)


_header_memo: Final[dict[bytes, _HeaderName]] = {}
_line_memo: Final[dict[bytes, _HeaderLine]] = {}
_origin_memo: Final[dict[bytes, Variables]] = {}


def set_variable(variables: Variables, name: bytes, value: bytes) -> None:
    """Add a variable, or replace the one with that name."""
    variables[name] = encode_variable(name, value)


def header_variables(lines: bytes, minor: int, scheme: bytes) -> Variables:
    """
    Return the variables that follow from a request's headers, which a connection's requests often share.

    Args:
        lines: The header lines that an HTTP backend would get, with Host, separated by CRLF.
        minor: See `RequestHead.minor`.
        scheme: The client's scheme.
    """
    variables: Variables = {}
    host = _add_headers(variables, lines)
    variables.update(_origin_variables(scheme, host))
    set_variable(variables, b"SERVER_PROTOCOL", PROTOCOLS[minor])
    return variables


def with_env(variables: Variables, script: ScriptCall) -> list[bytes]:
    """Add the route's own variables, which replace any others, and return all in encoded form."""
    for name, value in script.env.items():
        set_variable(variables, name, value)
    return list(variables.values())


def script_variables(script: ScriptCall, method: bytes, target: bytes) -> list[bytes]:
    """Return the encoded variables of the script, the method, and the target as an HTTP backend gets it."""
    encoded: list[bytes] = []
    append_variable(encoded, script, b"REQUEST_METHOD", method)
    append_variable(encoded, script, b"REQUEST_URI", target)
    append_variable(encoded, script, b"QUERY_STRING", target.partition(b"?")[2])
    append_variable(encoded, script, b"DOCUMENT_ROOT", script.root)
    append_variable(encoded, script, b"SCRIPT_FILENAME", script.file)
    append_variable(encoded, script, b"SCRIPT_NAME", script.url)
    if script.path_info:
        append_variable(encoded, script, b"PATH_INFO", script.path_info)
    return encoded


def append_variable(encoded: list[bytes], script: ScriptCall, name: bytes, value: bytes) -> None:
    """Add a variable to a result of `script_variables`, unless `with_env` provides one with that name."""
    if name not in script.env:
        encoded.append(encode_variable(name, value))


def _origin_variables(scheme: bytes, host: bytes) -> Variables:
    """Return the variables that all requests with this scheme and Host share. Do not change the result."""
    key = scheme + b" " + host
    found = _origin_memo.get(key)
    if found is not None:
        return found
    name, colon, port = host.rpartition(b":")
    if not colon or host.endswith(b"]"):
        name, port = host, b""
    is_secure = scheme == b"https"
    variables: Variables = {}
    set_variable(variables, b"GATEWAY_INTERFACE", b"CGI/1.1")
    set_variable(variables, b"SERVER_SOFTWARE", SERVER_SOFTWARE)
    set_variable(variables, b"SERVER_NAME", name.lower())
    set_variable(variables, b"SERVER_PORT", port or (b"443" if is_secure else b"80"))
    set_variable(variables, b"REQUEST_SCHEME", scheme)
    if is_secure:
        set_variable(variables, b"HTTPS", b"on")
    if len(key) <= CACHED_BYTES_MAX:
        memoise(_origin_memo, key, variables, ORIGINS_CACHED_MAX)
    return variables


def _add_headers(variables: Variables, lines: bytes) -> bytes:
    """Fill the empty `variables` from the header lines, and return the value of Host."""
    host = b""
    headers: list[_HeaderLine] = []
    for line in lines.split(b"\r\n"):
        if line:
            header = _line_memo.get(line) or _parse_line(line)
            if header.variable:
                headers.append(header)
                variables[header.variable] = header.encoded
                if header.variable == b"HTTP_HOST":
                    host = header.value
    if len(variables) < len(headers):
        _join_repeated_headers(variables, headers)
    return host


def _parse_line(line: bytes) -> _HeaderLine:
    name, _, value = line.partition(b":")
    header = _header_memo.get(name) or memoise_by_name(_header_memo, name, _HeaderName(name))
    parsed = _HeaderLine(header.variable, value.strip(b" \t"))
    if header.is_shared and len(line) <= CACHED_BYTES_MAX:
        memoise(_line_memo, line, parsed, LINES_CACHED_MAX)
    return parsed


def _join_repeated_headers(variables: Variables, headers: list[_HeaderLine]) -> None:
    values: dict[bytes, list[bytes]] = {}
    for header in headers:
        values.setdefault(header.variable, []).append(header.value)
    for name, parts in values.items():
        if len(parts) > 1:
            set_variable(variables, name, (b"; " if name == b"HTTP_COOKIE" else b", ").join(parts))
