"""The responses for a file that has been looked up, whether a client or a backend named it."""

from typing import Final

from lb.http.conditional import NOT_MODIFIED, PARTIAL_CONTENT, StatusAndRange, partial_or_conditional_head
from lb.http.files.static_paths import accepted_precompressed_encodings
from lb.http.message import ResponseHead, header_values
from lb.http.reply import Reply
from lb.http1.framing import ContentLengthReader
from lb.proxy.file_origin import FileOrigin
from lb.proxy.interfaces.filters import FilterExchange
from lb.proxy.static.entries import CachedFile, Content, Representation
from lb.proxy.static.file_cache import FileCache

NOT_FOUND: Final = Reply(404, "ok", headers=(("Cache-Control", "no-store"),))
BUSY: Final = Reply(503, "resource_limited", "too many requests are waiting for disk I/O in this directory")
_COMPLETE_BODY: Final = ContentLengthReader(0)  # used when the whole body is passed with the headers


def error_reply(error: OSError) -> Reply:
    """Return the response for a lookup that failed."""
    if isinstance(error, PermissionError):
        return Reply(403, "denied", "the user that runs Accord has no permission to read the file")
    return Reply(503, "internal_error", "cannot read the directory or its disk")


def choose_variant(entry: CachedFile, block: bytes) -> Representation:
    """Return the best variant for the Accept-Encoding header in a request's header `block`."""
    if len(entry.variants) > 1:
        for coding in accepted_precompressed_encodings(header_values(block, b"accept-encoding")):
            if coding in entry.variants:
                return entry.variants[coding]
    return entry.original


def sends_content(exchange: FilterExchange, selection: StatusAndRange) -> bool:
    """Whether `send_file_response` may need the content of the file."""
    return selection.status != NOT_MODIFIED and exchange.method != b"HEAD"


def send_file_response(
    exchange: FilterExchange,
    cache: FileCache,
    variant: Representation,
    content: Content,
    head: ResponseHead,
    selection: StatusAndRange,
    now: float,
) -> None:
    """Send what the preconditions and Range selected. `head` is the head for the whole file."""
    status, body = selection.status, content if isinstance(content, bytes) else b""
    cache.responses[status // 100] += 1
    if status == NOT_MODIFIED:
        head = variant.head_304 if head is variant.head else partial_or_conditional_head(head, selection)
    elif status == PARTIAL_CONTENT:
        head, body = (partial_or_conditional_head(head, selection), body[selection.start : selection.end])
    elif status != head.status:
        content_range = selection.content_range.decode()
        headers = (("Content-Range", content_range),) if content_range else ()
        exchange.respond(Reply(status, "ok", "", headers))
        return
    if status == NOT_MODIFIED or exchange.method == b"HEAD":
        exchange.on_response_head(head, None, b"", now)
    elif isinstance(content, bytes):
        exchange.on_response_head(head, _COMPLETE_BODY, body, now)
    else:
        exchange.serve_locally(FileOrigin(content, cache.disk, head, selection.start, selection.end))
        return
    exchange.on_response_end(now, reusable=False)
