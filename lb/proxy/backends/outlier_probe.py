"""
Probes, which find out whether an endpoint is broken with a request that no client controls.

A probe sends the same request to the suspect and to another endpoint in turn. The request is a GET without
the client's query, headers or identity, so it is safe (RFC 9110 9.2.1) and belongs to no session.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from lb.balance.outlier import TIMEOUT
from lb.http.client_info import UNKNOWN_ADDRESS, ClientInfo
from lb.http.message import RequestHead
from lb.http1.parser import parse_request_head
from lb.proxy.backends.endpoint import LiveEndpoint

ROUNDS: Final = 3  # Without other evidence, one comparison is not enough, because a page can fail at random.
# The result of a probe request is one of these, or the cause of its failure.
PASSED: Final = "passed"
REJECTED: Final = "rejected"  # The endpoint works, but has returned a 4xx status.
INCONCLUSIVE: Final = "inconclusive"
_REQUEST: Final = b"GET / HTTP/1.1\r\nHost: a\r\nUser-Agent: lb-outlier-probe\r\nAccept: */*\r\n\r\n"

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


def probe_request(host: bytes | None, path: bytes) -> RequestHead:
    """Return the request of a probe. `host` and `path` must come from a valid request."""
    fields = parse_request_head(_REQUEST, None, len(_REQUEST), len(_REQUEST)).fields.copy()
    fields.host = host
    return RequestHead(_REQUEST, b"GET", path, 1, fields)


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

    def start_round(self) -> None:
        """Ask the suspect and, if it fails, the witness."""
        self._send(self._head, self._suspect, self._on_suspect_result)

    def _on_suspect_result(self, result: str) -> None:
        if result in (PASSED, REJECTED, INCONCLUSIVE):
            self._on_end("")
        else:
            self._cause = result
            self._send(self._head, self._witness, self._on_witness_result)

    def _on_witness_result(self, result: str) -> None:
        if result == REJECTED and self._head.target != b"/":
            # The path may name something that only the suspect has, such as a client's damaged upload.
            self._head = probe_request(self._head.fields.host, b"/")
            self.start_round()
        elif result not in (PASSED, REJECTED):
            self._on_end("")
        elif self._rounds_left == 1 or self._cause == TIMEOUT:  # More timeouts would take minutes.
            self._on_end(self._cause)
        else:
            self._rounds_left -= 1
            self.start_round()
