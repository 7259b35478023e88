"""
What plugins have made of a message so far, as the data path looks at it.

`api` has the rest of `Request` and `Response`. This part is read several times a request, and so is
compiled; a class that plugins see can't be, as Python lets its users set whatever they like there.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from lb.balance.compiling import mypyc_attr
from lb.http1.headers import FRAMING_OF_RESPONSES, OF_REQUESTS, Headers

if TYPE_CHECKING:
    from lb.http1.head import RequestHead
    from lb.plugin.api import HeadSource, RequestSource, Transform


@mypyc_attr(allow_interpreted_subclasses=True)
class RequestState:
    """Of a request."""

    # Class attributes, so that a request costs only what is asked of it.
    _headers: Headers | None = None
    _path: str | None = None
    _state: dict[str, Any] | None = None
    _id: str | None = None
    new_target: bytes | None = None
    new_host: bytes | None = None
    preferred: str = ""
    forbidden: frozenset[str] = frozenset()
    transforms: tuple[Transform, ...] = ()
    resized: bool = False  # One of them may change the body's length.
    new_body: bytes | None = None
    touched: bool = False  # Something is to be done with it, besides its fields.
    sampled: bool = False  # Its calls are timed for the metrics.
    asked: int = -1  # The place of the last plugin that was asked.
    answering: int = 0  # The place of the plugin that looks at the response now.

    def __init__(self, origin: RequestSource) -> None:
        self._origin = origin
        self._head: RequestHead = origin.head  # An exchange lets go of it at its end.

    def _open_headers(self) -> Headers:
        headers = self._headers
        if headers is None:
            fields = self._head.fields
            headers = Headers(fields.block, fields.kept, OF_REQUESTS, fields.plain, fields.names)
            self._headers = headers
        return headers


@mypyc_attr(allow_interpreted_subclasses=True)
class ResponseState:
    """Of a response."""

    _headers: Headers | None = None
    transforms: tuple[Transform, ...] = ()
    resized: bool = False  # One of them may change the body's length.
    new_status: int = 0

    def __init__(
        self, source: HeadSource, backend: str, has_body: bool, endpoint: str = ""
    ) -> None:
        self._source = source
        self.backend = backend  # Its key, "" where we answer ourselves.
        self.endpoint = backend and (endpoint or backend)  # As in `Request.endpoints`.
        self.has_body = has_body  # Not where the method or the status forbids it.

    def _open_headers(self) -> Headers:
        headers = self._headers
        if headers is None:
            fields = self._source.fields
            owned = FRAMING_OF_RESPONSES
            headers = Headers(fields.block, fields.kept, owned, fields.plain, fields.names)
            self._headers = headers
        return headers
