"""A remembered verdict on storing a response is the one that a full examination would give."""

import re
from itertools import combinations, product
from pathlib import Path

import pytest

from lb.http.caching.cache_policy import (
    CacheDefaults,
    Freshness,
    freshness_or_no_store_reason,
    strip_proxy_only_headers,
)
from lb.http.caching.cacheability_memo import LIFETIMES_MAX, REASONS_MAX, CacheabilityMemo
from lb.http.caching.no_cache_reason import NoCacheCause, NoCacheReason
from lb.http.long_lived import is_event_stream
from lb.http.message import build_response_head, header_values

NOW = 1_798_102_800.0  # Thu, 24 Dec 2026 09:00:00 GMT
HEADERS = (
    "Cache-Control: max-age=60",
    "cache-control: public",
    "CACHE-CONTROL:private",
    "CDN-Cache-Control: max-age=60",
    "CDN-Cache-Control: no-store",
    "Expires: Thu, 24 Dec 2026 09:01:00 GMT",
    "Date: Thu, 24 Dec 2026 09:02:00 GMT",
    "Age: 1",
    "Age: 99",
    "Pragma: no-cache",
    "Vary: *",
    "Vary: Accept",
    "Set-Cookie: a=1",
    "Set-Cookie2:",
    "X-Accel-Redirect: /file",
    "X-Accel-Expires: @1798102830",
    "X-Accel-Buffering: no",
    "X-Accel-Buffering: yes",
    "Content-Type: text/event-stream",
    "Content-Type: text/html",
    "Surrogate-Key: a",
    "Mcp-Session-Id: 1",
    'ETag: "1"',
)


def examine(status: int, lines: bytes, *, personal: bool, now: float) -> str:
    """Return the reason against storing a response without the memo, or "" if it is cacheable."""
    if is_event_stream(build_response_head(status, b"", lines, 0, has_date=False)):
        return "stream"
    if header_values(lines, b"mcp-session-id"):
        return "session"
    result = freshness_or_no_store_reason(status, lines, CacheDefaults(30.0), personal=personal, now=now)
    return result.text if isinstance(result, NoCacheReason) else ""


def test_responses_with_one_remembered_signature_have_the_same_reason() -> None:
    signer = CacheabilityMemo([b"Mcp-Session-Id"])
    remembered: dict[bytes, str] = {}
    examined: list[tuple[bytes, str, bytes]] = []
    blocks = [each for count in range(3) for each in combinations(HEADERS, count)]
    for headers, status, personal, now in product(blocks, (200, 500), (False, True), (NOW, NOW + 90)):
        lines = "".join(f"\r\n{each}" for each in headers).encode()
        signature = signer.signature(status, lines, personal=personal)
        reason = examine(status, lines, personal=personal, now=now)
        examined.append((signature, reason, lines))
        if reason:
            signer.remember(signature, NoCacheReason(NoCacheCause.HEADER, reason), status, lines)
        if known := signer.reason(signature):
            remembered[signature] = known.text

    assert len(remembered) > 500
    for signature, reason, lines in examined:
        assert remembered.get(signature, reason) == reason, lines
        assert not signature or strip_proxy_only_headers(lines) == lines


def test_responses_with_one_remembered_signature_have_the_same_freshness() -> None:
    signer = CacheabilityMemo([b"Mcp-Session-Id"])
    remembered: dict[bytes, Freshness] = {}
    examined: list[tuple[bytes, object, bytes]] = []
    blocks = [each for count in range(4) for each in combinations(HEADERS, count)]
    for headers, personal, now in product(blocks, (False, True), (NOW, NOW + 30)):
        lines = "".join(f"\r\n{each}" for each in headers).encode()
        signature = signer.signature(200, lines, personal=personal)
        verdict = examine(200, lines, personal=personal, now=now) or freshness_or_no_store_reason(
            200, lines, CacheDefaults(30.0), personal=personal, now=now
        )
        examined.append((signature, verdict, lines))
        if isinstance(verdict, Freshness):
            signer.remember_freshness(signature, verdict, lines)
        if known := signer.freshness(signature):
            remembered[signature] = known

    assert len(remembered) > 100
    assert any(b"Expires" in signature for signature in remembered)
    for signature, verdict, lines in examined:
        assert remembered.get(signature, verdict) == verdict, lines


def test_the_signature_covers_every_header_that_the_policy_reads() -> None:
    """Otherwise a response could be stored because one without that header was."""
    package = Path(__file__).parents[2] / "lb/http"
    source = "".join((package / name).read_text() for name in ("caching/cache_policy.py", "long_lived.py"))
    names = set(re.findall(r'header_values\([\w., ]+ b"([\w-]+)"\)', source))
    request_headers = {"accept", "prefer"}
    # These select a variant, a range or a validator. Date matters only without `has_fixed_lifetime`.
    not_deciding = {
        "access-control-allow-origin",
        "accept-ranges",
        "content-range",
        "date",
        "etag",
        "last-modified",
    }
    memo = CacheabilityMemo(())

    assert {"set-cookie", "x-accel-buffering"} < names
    for name in names - request_headers - not_deciding:
        line = f"\r\n{name}: 1".encode()
        assert memo.signature(200, line, personal=False) != memo.signature(200, b"", personal=False), name


def test_cookies_and_validators_are_not_part_of_a_signature() -> None:
    memo = CacheabilityMemo(())
    one, other = (b"\r\nETag: %d\r\nSet-Cookie: secret=%d" % (number, number) for number in (1, 2))
    signature = memo.signature(200, one, personal=False)

    assert signature == memo.signature(200, other, personal=False)
    assert b"secret" not in signature


@pytest.mark.parametrize(("padding", "count"), [(0, REASONS_MAX + 1), (1_000, 1)])
def test_memo_is_bounded(padding: int, count: int) -> None:
    memo = CacheabilityMemo(())
    signatures = [b"%d" % number + b" " * padding for number in range(count)]
    for signature in signatures:
        memo.remember(signature, NoCacheReason(NoCacheCause.HEADER, "private"), 200, b"")

    assert not memo.reason(signatures[0])


@pytest.mark.parametrize(("padding", "count"), [(0, LIFETIMES_MAX + 1), (1_000, 1)])
def test_remembered_lifetimes_are_bounded(padding: int, count: int) -> None:
    memo = CacheabilityMemo(())
    signatures = [b"%d" % number + b" " * padding for number in range(count)]
    for signature in signatures:
        memo.remember_freshness(signature, Freshness(60.0), b"")

    assert memo.freshness(signatures[0]) is None
