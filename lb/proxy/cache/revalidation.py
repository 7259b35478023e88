"""The request that revalidates a stale entry, and what the response means for that entry (RFC 9111 4.3)."""

from typing import Final

from lb.http.caching.cache_policy import (
    CACHEABLE_STATUSES,
    IdentityKey,
    parse_cache_tags,
    proxy_only_lines,
    strip_conditionals,
)
from lb.http.message import RequestHead, header_values
from lb.http1.parser import with_headers
from lb.proxy.cache.entry import CacheEntry
from lb.proxy.cache.store import CacheStore

# These may concern only one client, or mean that the resource is no longer available to any client.
DENIED_STATUSES: Final = frozenset({401, 403, 451})


def revalidation_request(head: RequestHead, stale: CacheEntry) -> RequestHead:
    """Return a conditional request that revalidates `stale`, in place of the client's own copy."""
    return with_headers(head, strip_conditionals(head.fields.forwarded) + stale.conditional_header_lines)


def has_other_validator(stale: CacheEntry, lines: bytes) -> bool:
    """Whether the ETag, or else Last-Modified, in `lines` shows that `stale` is outdated."""
    for name, stored in ((b"etag", stale.etag), (b"last-modified", stale.modified)):
        values = header_values(lines, name)
        if values and stored:
            return values[0].removeprefix(b"W/") != stored.removeprefix(b"W/")
    return False


def carry_over(stale: CacheEntry, new: CacheEntry, lines: bytes) -> None:
    """Give `new` the body and the tags of `stale`, after a 304 has updated its headers to `lines`."""
    new.purges_checked_at = min(stale.purges_checked_at, new.fetched_at)
    # Many 304 responses omit the tags.
    new.tags = "\n".join(parse_cache_tags(lines).union(stale.tags.split("\n")))
    new.proxy_lines = proxy_only_lines(lines)
    new.set_body(stale.body)
    if stale.file:
        new.set_file(stale.file, stale.length)


def remove_or_dispute(
    store: CacheStore, stale: CacheEntry | None, identity: IdentityKey, status: int
) -> None:
    """
    Update a stale entry after a response that does not replace it. `identity` is that of the request.

    The entry is removed only if the response describes the resource for the entry's audience.
    Otherwise one client could remove it with a bad request or with its own credentials.
    """
    if stale is None or identity is None:
        return
    if status in CACHEABLE_STATUSES and identity in (b"", stale.identity):
        store.remove(stale)
    elif status in CACHEABLE_STATUSES or status in DENIED_STATUSES:
        store.dispute(stale)
