"""
A null client, which replaces the real one when an exchange ends.

An exchange may stay referenced for longer than its client, so it drops its reference to the client.
But it can end in the middle of a call, for example when a write fails. The rest of that call then
talks to this object.
"""

from __future__ import annotations

from typing import Final

from lb.http.local_reply import Reply
from lb.http.message import RequestHead, ResponseHead
from lb.http1.framing import BodyReader, Octets
from lb.proxy.clients.client import Client


class _Gone(Client):
    """A client that discards all output and produces no input."""

    __slots__ = ()

    def __init__(self) -> None:
        self.clogged = False
        self.logins = None

    @property
    def trailers(self) -> bytes:
        return b""

    def send_interim(self, head: ResponseHead) -> int:
        return 0

    def send_head(
        self, request: RequestHead, head: ResponseHead, body: BodyReader | None, payload: Octets
    ) -> int:
        return 0

    def send_data(self, payload: Octets) -> int:
        return 0

    def send_end(self) -> int:
        return 0

    def send_reply(self, reply: Reply, method: bytes) -> int:
        return 0

    def send_switch(self, head: ResponseHead) -> int:
        return 0

    def proxy_header(self, version: str, address: str) -> bytes:
        return b""

    def _may_stall(self) -> float:
        return 0.0

    def keep_alive(self) -> None: ...
    def end_after_this(self) -> None: ...
    def finished(self, now: float) -> None: ...
    def cut(self) -> None: ...
    def give_early(self) -> None: ...
    def hold(self) -> None: ...
    def release(self) -> None: ...
    def invite(self) -> None: ...
    def invited(self) -> None: ...
    def await_silence(self) -> None: ...
    def switch(self) -> None: ...
    def met_limit(self, limit: str) -> None: ...


GONE: Final = _Gone()
