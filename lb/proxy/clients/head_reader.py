"""
A read strategy that lets splice(2) forward large uploads (see `splice_upload`).

An ordinary first read takes everything in the socket buffer, which leaves nothing to splice.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from lb.proxy.clients.http1 import ClientConnection

# The read buffer shared by all such clients. Its content is copied out before the next read.
READ_BUFFER: Final = memoryview(bytearray(256 * 1024))
HEAD_BUFFER: Final = READ_BUFFER[: 4 * 1024]


class SmallFirstReadProtocol:
    """
    A buffered protocol that limits the first read of each request to the size of `HEAD_BUFFER`.
    """

    __slots__ = ("_client", "connection_lost", "eof_received", "pause_writing", "resume_writing")

    def __init__(self, client: ClientConnection) -> None:
        self._client = client
        self.connection_lost: Callable[[Exception | None], None] = client.connection_lost
        self.eof_received: Callable[[], bool] = client.eof_received
        self.pause_writing: Callable[[], None] = client.pause_writing
        self.resume_writing: Callable[[], None] = client.resume_writing

    def get_buffer(self, hint: int) -> memoryview:
        return HEAD_BUFFER if self._client.idle else READ_BUFFER

    def buffer_updated(self, nbytes: int) -> None:
        self._client.data_received(bytes(READ_BUFFER[:nbytes]))
        if nbytes == len(HEAD_BUFFER):  # The read filled the buffer, so more is probably waiting.
            self._client.splice_body()
