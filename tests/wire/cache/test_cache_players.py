"""The requests of media players and S3 clients get hits, and cost the backend each body once."""

from pathlib import Path

import pytest

from harness.wire.cache import MINUTE, MediaScript, age_cache, ask, await_background, body, caching
from harness.wire.proxy import response, until
from lb.http.caching.fetch_allowance import DEBT_BYTES_MAX
from wire.cache.test_cache_disk import LARGE, MEDIUM, disk_of, fill, get, is_cached, on_disk
from wire.cache.test_cache_disk import patient as patient  # noqa: PLC0414  # A fixture.
from wire.cache.test_cache_shared import in_order

SIZES = [100, MEDIUM, LARGE]


@pytest.mark.parametrize("size", SIZES)
def test_if_match_gets_a_hit_or_else_the_verdict_of_the_backend(tmp_path: Path, size: int) -> None:
    media = MediaScript(size)
    with on_disk(tmp_path, media) as (one, other):
        fill(one)
        old = media.content
        media.content, media.etag = old[::-1], b'"2"'
        for tags, expected in [
            ('"1"', old[5:10]),
            ('"0", "1"', old[5:10]),
            ('"2"', media.content[5:10]),
            ('W/"1"', b"from the backend"),
            ('"3"', b"from the backend"),
            ('"1"', old[5:10]),
        ]:
            assert body(ask(other, "/", "Range: bytes=5-9", f"If-Match: {tags}")) == expected


@pytest.mark.parametrize("has_expired_copy", [False, True])
def test_ranges_with_if_match_fill_the_cache(tmp_path: Path, has_expired_copy: bool) -> None:
    media = MediaScript(LARGE)
    with on_disk(tmp_path, media) as (one, _):
        if has_expired_copy:
            fill(one)
            one.call(lambda: age_cache(one))
        media.content, media.etag = media.content[::-1], b'"2"'
        assert body(ask(one, "/", "Range: bytes=5-9", 'If-Match: "2"')) == media.content[5:10]
        until(lambda: is_cached(one))
        assert b"If-Match" not in media.requests[-1]
        assert body(get(one)) == media.content


def test_revalidation_keeps_if_match_so_that_versions_do_not_mix(tmp_path: Path) -> None:
    media = MediaScript(100)
    with on_disk(tmp_path, media) as (one, _):
        fill(one)
        one.call(lambda: age_cache(one))
        media.etag = b'"2"'
        assert body(ask(one, "/", "Range: bytes=5-9", 'If-Match: "1"')) == b"from the backend"


def test_304_with_another_etag_causes_no_412() -> None:
    weakened = b'HTTP/1.1 304 Not Modified\r\nETag: W/"1"\r\n\r\n'
    with caching(in_order(response(b"page", MINUTE, b'ETag: "1"'), weakened)) as (proxy, _):
        ask(proxy)
        proxy.call(lambda: age_cache(proxy))
        assert body(ask(proxy, "/", 'If-Match: "1"')) == b"page"


@pytest.mark.parametrize("size", SIZES)
def test_206_with_the_whole_body_is_stored_as_a_200(tmp_path: Path, size: int) -> None:
    media = MediaScript(size)
    with on_disk(tmp_path, media) as (one, other):
        first = ask(one, "/", "Range: bytes=0-")
        assert (first[9:12], body(first)) == (b"206", media.content)
        until(lambda: is_cached(one))
        hit = get(other)
        assert (hit[9:15], body(hit)) == (b"200 OK", media.content)
        assert b"Content-Range" not in hit.removesuffix(media.content)
        assert b"\r\nAccept-Ranges: bytes\r\n" in hit.removesuffix(media.content)
        assert sum(each.startswith(b"GET") for each in media.requests) == 1


@pytest.mark.parametrize(
    ("lines", "fields"),
    [
        (b"Content-Range: bytes 0-3/5", ()),
        (b"Content-Range: bytes 1-4/5", ()),
        (b"Content-Range: bytes 0-4/5", ()),
        (b"Content-Range: bytes 0-3/*", ()),
        (b"Content-Type: multipart/byteranges; boundary=a", ()),
        (b"Content-Range: bytes 0-3/4\r\nVary: Range", ()),
        (b"Content-Range: bytes 0-3/4\r\nSet-Cookie: a=1", ()),
        (b"Content-Range: bytes 0-3/4", ('If-Range: "1"',)),
    ],
)
def test_other_206_is_not_stored(lines: bytes, fields: tuple[str, ...]) -> None:
    with caching(response(b"part", MINUTE, lines, status=b"206 Partial Content")) as (proxy, _):
        ask(proxy, "/", "Range: bytes=0-", *fields)
        await_background(proxy)
        assert b"; hit;" not in ask(proxy, "/", "Range: bytes=0-", *fields)


@pytest.mark.parametrize("field", ["Range: bytes=0-0", 'If-None-Match: "1"'])
def test_allowance_covers_the_smallest_bodies_on_disk(tmp_path: Path, field: str) -> None:
    with on_disk(tmp_path, MediaScript(MEDIUM)) as (one, _):
        one.server.config.cache.background.allowance.spend("127.0.0.1", DEBT_BYTES_MAX - 1)
        for path in ("/allowed", "/refused"):
            ask(one, path, field)
            await_background(one)
            until(lambda: not disk_of(one).writers.used)
        assert (is_cached(one, "/allowed"), is_cached(one, "/refused")) == (True, False)


def test_page_on_disk_is_refreshed_without_an_allowance(tmp_path: Path) -> None:
    media = MediaScript(MEDIUM)
    with on_disk(tmp_path, media, stale=9000.0) as (one, _):
        fill(one)
        one.call(lambda: age_cache(one))
        old, media.content, media.etag = media.content, media.content[::-1], b'"2"'
        one.server.config.cache.background.allowance.spend("127.0.0.1", DEBT_BYTES_MAX)
        assert body(get(one)) == old
        await_background(one)
        until(lambda: not disk_of(one).writers.used)
        assert is_cached(one)
        assert (body(get(one)), media.requests[-1].count(b"If-None-Match")) == (media.content, 1)


@pytest.mark.parametrize("size", SIZES)
def test_cache_status_says_stored_only_if_the_body_is_stored(tmp_path: Path, size: int) -> None:
    (tmp_path / "a-1").touch()  # The cache cannot create its directory.
    with on_disk(tmp_path, MediaScript(size)) as (one, _):
        is_said = b"; stored" in get(one)[:500]
        until(lambda: not disk_of(one).writers.used)
        assert is_said is is_cached(one) is (size == 100)


def test_cache_status_does_not_say_stored_before_the_length_is_known(tmp_path: Path) -> None:
    with on_disk(tmp_path, MediaScript(LARGE), body_max=LARGE - 1) as (one, _):
        assert b"; stored" not in get(one, "/chunked")[:500]
