"""The timeout that a client announces in a request header, after which servers give up too."""

from math import inf
from typing import Final

from lb.http.long_lived import is_long_poll
from lb.http.message import RequestHead, header_values

_GRPC: Final = b"grpc-timeout"  # Also used by gRPC-Web.
_GRPC_UNITS: Final = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}
_ENVOY: Final = b"x-envoy-"
# Seconds per unit of each other header.
_UNITS: Final = {
    b"connect-timeout-ms": 1e-3,
    b"x-envoy-expected-rq-timeout-ms": 1e-3,
    b"x-envoy-upstream-rq-timeout-ms": 1e-3,
    b"x-envoy-upstream-rq-per-try-timeout-ms": 1e-3,
    b"x-server-timeout": 1.0,  # Google APIs
    b"request-timeout": 1.0,  # draft-thomson-hybi-http-timeout
    b"x-request-timeout": 1.0,
}
_READING_METHODS: Final = frozenset(b"GET HEAD OPTIONS TRACE PROPFIND REPORT SEARCH QUERY".split())


def is_useless_without_client(head: RequestHead) -> bool:
    """Whether nothing is lost if a request never reaches a backend after its client has left."""
    return head.method in _READING_METHODS or client_timeout(head.fields.forwarded) != inf


def expects_prompt_response(head: RequestHead) -> bool:
    """Whether a late response is a failure, as it is not for a long poll without a timeout."""
    return not is_long_poll(head) or client_timeout(head.fields.forwarded) != inf


def client_timeout(block: bytes) -> float:
    """
    Return the shortest timeout in a request's headers, in seconds, or infinity if there is none.

    Numbers are parsed leniently, because a lenient server acts on them. A negative one counts as 0.
    """
    if b"-timeout" not in block.lower():
        return inf
    found = [
        _smallest_number_in_list(value[:-1]) * _GRPC_UNITS[value[-1:]]
        for value in header_values(block, _GRPC)
        if value[-1:] in _GRPC_UNITS
    ]
    for name, unit in _UNITS.items():
        for value in header_values(block, name):
            number = _smallest_number_in_list(value)
            if number or not name.startswith(_ENVOY):  # For Envoy, 0 disables the timeout.
                found.append(number * unit)
    return min(found, default=inf)


def _smallest_number_in_list(value: bytes) -> float:
    """Return the least number in a comma-separated list, or infinity if it is not one."""
    try:
        return max(0.0, min([float(each.decode("latin-1")) for each in value.split(b",", 8)]))
    except ValueError:
        return inf
