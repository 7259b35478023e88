"""
Probes, which find out whether an endpoint is broken with a request that no client controls.

A probe sends the same request to another endpoint, the witness, and to the suspect in turn. The request is
`GET /` without the client's headers or identity, so it is safe (RFC 9110 9.2.1) and belongs to no session.
A client that could choose the path would choose a page that fails only once, or only on one endpoint.

The witness must succeed both before and after each failure of the suspect. Otherwise, the start or the end of
a common problem, such as a cold cache, would look like a difference between the two.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from lb.balance.outlier import INCONCLUSIVE, PASSED, TIMEOUT
from lb.http.client_info import UNKNOWN_ADDRESS, ClientInfo
from lb.http.files.script_call import ScriptCall
from lb.http.message import RequestHead
from lb.http1.parser import parse_request_head
from lb.http2.grpc import EMPTY_MESSAGE, HEALTH_CHECK
from lb.model import PHP_INDEX, Route
from lb.proxy.backends.endpoint import LiveEndpoint

_MISSING_SCRIPT: Final = "lb-outlier-probe.php"
_REQUEST: Final = b"GET / HTTP/1.1\r\nHost: a\r\nUser-Agent: lb-outlier-probe\r\nAccept: */*\r\n\r\n"
_GRPC_REQUEST: Final = (
    b"POST / HTTP/1.1\r\nHost: a\r\nUser-Agent: lb-outlier-probe\r\nContent-Type: application/grpc\r\n"
    b"TE: trailers\r\nContent-Length: %d\r\n\r\n" % len(EMPTY_MESSAGE)
)

# Sends a request to an endpoint, and later calls the function once with the result.
SendProbe = Callable[[RequestHead, LiveEndpoint, Callable[[str], None]], None]


class Suspicion(NamedTuple):
    """The need for a probe."""

    endpoint: LiveEndpoint
    timeout_s: float  # How long each request of the probe waits for its response.
    is_outlier: bool  # Distributed requests already point to the endpoint.


def probe_client(client: ClientInfo) -> ClientInfo:
    """
    Return the origin of a probe that `client` has caused, which has neither its address nor its certificate.

    A backend that limits that client's rate would otherwise fail the probe too.
    """
    anonymous = ClientInfo(UNKNOWN_ADDRESS, UNKNOWN_ADDRESS.encode(), client.proto, None, client.tls_version)
    return anonymous.with_original_host(client.host)


def probe_request(host: bytes | None, path: bytes = b"/") -> RequestHead:
    """Return the request of a probe. `host` and `path` must come from a valid request."""
    raw = _GRPC_REQUEST if path == HEALTH_CHECK else _REQUEST
    head = parse_request_head(raw, None, len(raw), len(raw))
    fields = head.fields.copy()
    fields.host = host
    return RequestHead(raw, head.method, path, 1, fields)


def probe_script_name(route: Route | None) -> str:
    """
    Return the FastCGI script that a route's probes run, which is that of the home page.

    A client chooses the route, and that of one path may exist to run a job. If the home page is unknown, the
    result is a script that does not exist, which still reveals a backend that hangs or closes connections.
    """
    if route is None or route.fastcgi is None:
        return _MISSING_SCRIPT
    has_conditions = route.methods or route.value_patterns()
    serves_home = route.path in (None, "/", "=/") and not has_conditions
    name = route.fastcgi.fallback or (_MISSING_SCRIPT if route.fastcgi.scripts else PHP_INDEX)
    return name if serves_home or (route.inherits_destination and name == PHP_INDEX) else _MISSING_SCRIPT


def probe_script(failed: ScriptCall | None, name: str) -> ScriptCall | None:
    """Return the call of the script `name` in the document root of a `failed` request, if that has one."""
    if failed is None:
        return None
    root = failed.root.decode(errors="surrogateescape")
    return ScriptCall(name, name, root, b"/" + name.encode(errors="surrogateescape"), b"", failed.env)


class OutlierProbe:
    """One comparison. It calls `on_end` with the cause if the suspect is broken, or else with ""."""

    def __init__(
        self,
        suspect: LiveEndpoint,
        witness: LiveEndpoint,
        head: RequestHead,
        rounds: int,
        send: SendProbe,
        on_end: Callable[[str], None],
    ) -> None:
        self._suspect, self._witness = suspect, witness
        self._head, self._send, self._on_end = head, send, on_end
        self._rounds_left = rounds
        self._cause = ""

    def ask_witness(self) -> None:
        """Start or continue the comparison."""
        self._send(self._head, self._witness, self._on_witness_result)

    def _on_witness_result(self, result: str) -> None:
        if result != PASSED:
            self._on_end("")
        elif not self._rounds_left or self._cause == TIMEOUT:  # More timeouts would take minutes.
            self._on_end(self._cause)
        else:
            self._rounds_left -= 1
            self._send(self._head, self._suspect, self._on_suspect_result)

    def _on_suspect_result(self, result: str) -> None:
        if result in (PASSED, INCONCLUSIVE):
            self._on_end("")
        else:
            self._cause = result
            self.ask_witness()
