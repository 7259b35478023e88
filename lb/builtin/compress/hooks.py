"""The hooks of the `compress` plugin, which pass on only the messages that need any work."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from lb.http.headers import _HeaderName
from lb.plugin.api import Request, Response
from lb.plugin.message_state import ResponseState, headers_of_request

_IF_MATCH: Final = _HeaderName("if-match")


class CompressGate:
    """Calls the plugin's `prepare` and `compress`. The other arguments are its settings."""

    def __init__(
        self,
        prepare: Callable[[Request], None],
        compress: Callable[[Request, Response], None],
        size_min: int,
        *,
        offload: bool,
    ) -> None:
        self._prepare = prepare
        self._compress = compress
        self._size_min = size_min
        self._offload = offload

    def on_request(self, req: Request) -> None:
        """Pass on a request that has If-Match, or whose Accept-Encoding changes."""
        headers = headers_of_request(req)
        if self._offload or headers._has_line(_IF_MATCH) or headers._has_claimed("accept-encoding"):
            prepare = self._prepare
            prepare(req)

    def on_response(self, req: Request, res: Response) -> None:
        """Pass on a 304, and any response that is not known to be too short."""
        state: ResponseState = res  # The same object, typed for faster attribute access.
        if state._status == 304 or not 0 <= state._fields.length < self._size_min:
            compress = self._compress
            compress(req, res)
