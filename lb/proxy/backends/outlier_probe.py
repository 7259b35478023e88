"""
Probes, which find out whether an endpoint is broken if the clients' own requests cannot show it.

A probe sends the same request to the suspect and to another endpoint in turn. The request is a GET without
the client's query, cookies or other headers, so it is safe (RFC 9110 9.2.1) and belongs to no session.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from lb.balance.outlier import TIMEOUT
from lb.http.message import RequestHead
from lb.http1.parser import parse_request_head
from lb.proxy.backends.endpoint import LiveEndpoint

ROUNDS: Final = 3  # One comparison is not enough, because a page can fail at random.
# The result of a probe request is one of these, or the cause of its failure.
PASSED: Final = "passed"
INCONCLUSIVE: Final = "inconclusive"
_REQUEST: Final = b"GET / HTTP/1.1\r\nHost: a\r\nUser-Agent: lb-outlier-probe\r\nAccept: */*\r\n\r\n"

# Sends a request to an endpoint, and later calls the function once with the result.
SendProbe = Callable[[RequestHead, LiveEndpoint, Callable[[str], None]], None]


def probe_request(host: bytes | None, path: bytes) -> RequestHead:
    """Return the request of a probe. `host` and `path` must come from a valid request."""
    fields = parse_request_head(_REQUEST, None, len(_REQUEST), len(_REQUEST)).fields.copy()
    fields.host = host
    return RequestHead(_REQUEST, b"GET", path, 1, fields)


class OutlierProbe:
    """One comparison. It calls `on_end` with the suspect and the cause if it is broken, or else with ""."""

    def __init__(
        self,
        suspect: LiveEndpoint,
        witness: LiveEndpoint,
        head: RequestHead,
        send: SendProbe,
        on_end: Callable[[LiveEndpoint, str], None],
    ) -> None:
        self._suspect, self._witness = suspect, witness
        self._head, self._send, self._on_end = head, send, on_end
        self._rounds = 0
        self._cause = ""

    def start_round(self) -> None:
        """Ask the suspect and, if it fails, the witness."""
        self._rounds += 1
        self._send(self._head, self._suspect, self._on_suspect_result)

    def _on_suspect_result(self, result: str) -> None:
        if result in (PASSED, INCONCLUSIVE):
            self._on_end(self._suspect, "")
        else:
            self._cause = result
            self._send(self._head, self._witness, self._on_witness_result)

    def _on_witness_result(self, result: str) -> None:
        if result != PASSED:
            self._on_end(self._suspect, "")
        elif self._rounds == ROUNDS or self._cause == TIMEOUT:  # More timeouts would take minutes.
            self._on_end(self._suspect, self._cause)
        else:
            self.start_round()
