"""Cacheability, freshness and variants: RFC 9111, with stricter rules."""

import pytest

from lb.http.caching.cache_policy import (
    TAGS_MAX,
    CacheDefaults,
    Freshness,
    RequestCacheTraits,
    freshness_or_no_store_reason,
    headers_to_store,
    invalidated_targets,
    merge_304_headers,
    parse_cache_tags,
    parse_request_cache_traits,
    parse_vary,
    revalidation_headers,
    variant_key,
)
from lb.http.caching.no_cache_reason import NoCacheCause, NoCacheReason

NOW = 1_798_102_800.0  # Thu, 24 Dec 2026 09:00:00 GMT
DATE = "Date: Thu, 24 Dec 2026 09:00:00 GMT"
NO_LIFETIME = "the response has no freshness lifetime, such as max-age or Expires"
VARIES_PER_CLIENT = "Vary lists a header that differs for each client"
ACCEL_EXPIRED = "X-Accel-Expires is zero, invalid or in the past"
ZERO_LIFETIME = "the response has a freshness lifetime of zero"


def lines(*fields: str) -> bytes:
    return "".join(f"\r\n{field}" for field in fields).encode()


def freshness(
    *fields: str, status: int = 200, personal: bool = False, limits: CacheDefaults = CacheDefaults()
) -> object:
    result = freshness_or_no_store_reason(status, lines(*fields), limits, personal=personal, now=NOW)
    return result.text if isinstance(result, NoCacheReason) else result


@pytest.mark.parametrize(
    ("fields", "seconds"),
    [
        (["Cache-Control: max-age=60"], 60),
        (["cache-control: Max-Age=060, foo"], 60),
        (['Cache-Control: max-age="60"'], 60),
        (["Cache-Control: max-age=1, s-maxage=60"], 60),
        (["Cache-Control: max-age=60", "Cache-Control: max-age=1"], 60),
        (['Cache-Control: x="max-age=1, no-store", max-age=60'], 60),
        (["Cache-Control: max-age=99999999999999999999"], 2**31),
        (["Cache-Control: max-age=60", "Expires: 0"], 60),
        (["Expires: Thu, 24 Dec 2026 09:01:00 GMT", DATE], 60),
        (["Expires: Thu, 24 Dec 2026 09:01:00 GMT"], 60),
        (["Expires: Thu, 24 Dec 2026 09:01:00 GMT", "Date: today"], 60),
        # The backend's clock is an hour slow, which does not affect the response's age.
        (["Expires: Thu, 24 Dec 2026 08:01:00 GMT", "Date: Thu, 24 Dec 2026 08:00:00 GMT"], 60),
        (["CDN-Cache-Control: max-age=60", "Cache-Control: no-store"], 60),
        (["X-Accel-Expires: 60"], 60),
        (["x-accel-expires: 60", "Cache-Control: max-age=0, must-revalidate"], 60),
        (["X-Accel-Expires: 60", "Cache-Control: s-maxage=600", "Expires: 0", "Pragma: no-cache"], 60),
        (["X-Accel-Expires: 600", "X-Accel-Expires: 60"], 60),
        ([f"X-Accel-Expires: @{NOW + 60:.0f}"], 60),
        ([f"X-Accel-Expires: @{NOW + 60:.0f}", "Age: 100"], 160),
        (["X-Accel-Expires: 600", "CDN-Cache-Control: max-age=60"], 60),
        # The malformed header is ignored.
        (["CDN-Cache-Control: max-age=60;x=1, foo=(", "Cache-Control: max-age=5"], 5),
    ],
)
def test_freshness_lifetime_comes_from_response_headers(fields: list[str], seconds: int) -> None:
    terms = freshness(*fields)

    assert isinstance(terms, Freshness)
    assert terms.lifetime == seconds


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ([], NO_LIFETIME),
        (["Last-Modified: Thu, 24 Dec 2020 09:00:00 GMT"], NO_LIFETIME),
        (["Cache-Control: public"], NO_LIFETIME),
        *(
            ([f"X-Accel-Expires: {value}", f"{name}: max-age=60"], ACCEL_EXPIRED)
            for value in ("0", "", "off", "-1", "1.5", "@", "@0", f"@{NOW:.0f}", f"@{NOW * 1000:.0f}")
            for name in ("Cache-Control", "CDN-Cache-Control")
        ),
        (["X-Accel-Expires: 60", "Set-Cookie: a=b"], "Set-Cookie"),
        (["X-Accel-Expires: 60", "Cache-Control: private"], "Cache-Control: private"),
        (["X-Accel-Expires: 60", "Cache-Control: no-store"], "Cache-Control: no-store"),
        (["X-Accel-Expires: 60", "Cache-Control: no-cache"], "Cache-Control: no-cache"),
        (["X-Accel-Expires: 60", "Cache-Control: private", "CDN-Cache-Control: public"], NO_LIFETIME),
        (["Cache-Control: max-age=60, no-store"], "Cache-Control: no-store"),
        (["Cache-Control: max-age=60", "Cache-Control: PRIVATE"], "Cache-Control: private"),
        (['Cache-Control: private="x-user", max-age=60'], "Cache-Control: private"),
        (["Cache-Control: no-cache, max-age=60"], "Cache-Control: no-cache"),
        (["CDN-Cache-Control: private", "Cache-Control: max-age=60"], "CDN-Cache-Control: private"),
        (["Cache-Control: public, max-age=60", "Set-Cookie: a=b"], "Set-Cookie"),
        (["Cache-Control: max-age=60", "Vary: Accept", "Vary: Foo, *"], "Vary: *"),
        (["Cache-Control: public, max-age=60", "Vary: Accept, X-Real-IP"], VARIES_PER_CLIENT),
        (["Cache-Control: max-age=0"], ZERO_LIFETIME),
        (["Cache-Control: max-age=-60"], ZERO_LIFETIME),
        (["Cache-Control: max-age='60'"], ZERO_LIFETIME),
        (["Cache-Control: max-age=60, s-maxage=0"], ZERO_LIFETIME),
        (["Cache-Control: max-age=60", "Age: 60"], NoCacheCause.TOO_OLD.value),
        (["Pragma: no-cache"], "Pragma"),
        ([f"Vary: X-{n}" for n in range(17)], "Vary lists more than 16 headers"),
        (["Expires: 0", DATE], ZERO_LIFETIME),
        (["Expires: Thu, 24 Dec 2026 09:01:00 UTC"], ZERO_LIFETIME),
        (['CDN-Cache-Control: max-age="60"', "Cache-Control: max-age=60"], ZERO_LIFETIME),
    ],
)  # fmt: skip
def test_uncacheable_response_has_a_reason(fields: list[str], reason: str) -> None:
    assert freshness(*fields) == reason


@pytest.mark.parametrize("status", [206, 304, 400, 401, 403, 429, 500, 502, 503, 504, 299])
def test_errors_and_partial_responses_are_never_cached(status: int) -> None:
    assert freshness("Cache-Control: public, max-age=60", status=status) == f"status {status}"


@pytest.mark.parametrize("status", [404, 410])
def test_not_found_response_is_cached_only_with_explicit_freshness(status: int) -> None:
    assert isinstance(freshness("Cache-Control: max-age=60", status=status), Freshness)
    assert isinstance(freshness(status=status, limits=CacheDefaults(lifetime=1.0)), str)


def test_authenticated_response_is_cached_only_if_shareable() -> None:
    assert isinstance(freshness("Cache-Control: max-age=60", personal=True), str)
    assert isinstance(freshness("Cache-Control: max-age=60, must-revalidate", personal=True), str)
    for word in ("public, max-age=60", "s-maxage=60"):
        terms = freshness(f"Cache-Control: {word}", personal=True)
        assert isinstance(terms, Freshness)
        assert terms.public


@pytest.mark.parametrize(
    ("value", "age"), [("7", 7), ("7, 0", 7), ("0, 7", 0), ("abc", 0), ("-7", 0), ("7.0", 0)]
)
def test_initial_age_is_counted(value: str, age: int) -> None:
    terms = freshness("Cache-Control: max-age=60", f"Age: {value}")

    assert isinstance(terms, Freshness)
    assert terms.age == age


def test_route_lifetime_applies_without_explicit_freshness() -> None:
    moment = CacheDefaults(lifetime=1.0, stale=60.0)

    assert freshness(limits=moment) == Freshness(1.0, 0.0, False, 60.0, 60.0)
    assert freshness(limits=moment, personal=True) == NoCacheReason(NoCacheCause.CREDENTIALS).text
    assert isinstance(freshness("Set-Cookie: a=b", limits=moment), str)
    assert isinstance(freshness("Pragma: no-cache", limits=moment), str)
    assert str(freshness("Cache-Control: must-revalidate", limits=moment)).endswith(
        "apply with Cache-Control"
    )
    assert str(freshness(status=302, limits=moment)).endswith("default_ttl does not apply with status 302")


@pytest.mark.parametrize(
    ("headers", "while_asked", "if_failed"),
    [
        ("max-age=1", 60, 60),
        ("max-age=1, stale-while-revalidate=90, stale-if-error=5", 90, 60),
        ("max-age=1, must-revalidate, stale-if-error=90", 0, 0),
        ("max-age=1, proxy-revalidate", 0, 0),
        ("s-maxage=1", 0, 0),
        ("s-maxage=1, stale-while-revalidate=90", 90, 0),  # Next.js sends this.
    ],
)
def test_stale_while_revalidate_and_stale_if_error_windows(
    headers: str, while_asked: float, if_failed: float
) -> None:
    terms = freshness(f"Cache-Control: {headers}", limits=CacheDefaults(stale=60.0))

    assert isinstance(terms, Freshness)
    assert (terms.stale_while_revalidate, terms.stale_if_error) == (while_asked, if_failed)


def asked(*fields: str) -> RequestCacheTraits | None:
    forwarded = lines("Accept: */*", *fields)
    return parse_request_cache_traits(lines("Host: a") + forwarded + b"\r\n", forwarded)


@pytest.mark.parametrize(
    "field",
    ["X-Original-URL: /admin", "x-rewrite-url: /admin", "X-HTTP-Method-Override: PUT",
     "X-Method-Override: PUT", 'If_Match: "1"', "If-Unmodified-Since: now",
     "X.HTTP.Method.Override: HEAD", "x_method_override: PUT"],
)  # fmt: skip
def test_request_that_only_a_backend_can_evaluate_bypasses_the_cache(field: str) -> None:
    assert asked() == RequestCacheTraits()
    assert asked(field) is None


def test_conditions_and_ranges_do_not_change_the_key() -> None:
    assert asked('If-None-Match: "1"') == RequestCacheTraits()
    assert asked("Range: bytes=0-1") == RequestCacheTraits()


@pytest.mark.parametrize(
    ("field", "expected"),
    [
        ("Cookie: a=b", True),
        ("authorization: Bearer x", True),
        ("X-Api-Key: x", True),
        ("npm-auth-type: web", False),
        ("X-NuGet-Session-Id: 1", False),
        ("X-NuGet-ApiKey: 1", True),
        ("X-Playback-Session-Id: 7E3C5DC1", False),
        ("X-Session-Id: 7E3C5DC1", True),
        ("Ocp-Apim-Subscription-Key: x", True),
        ("apikey: x", True),
        ("api_key: x", True),
        ("X.Api.Key: x", True),
        ("PRIVATE-TOKEN: x", True),
        ("Accept: text/html", False),
        ("User-Agent: Cookie Monster: token", False),
    ],
)
def test_credentials_are_recognized_in_various_headers(field: str, expected: bool) -> None:
    assert asked(field) == RequestCacheTraits(personal=expected)


def test_variants_are_compared_as_they_are_forwarded() -> None:
    names = parse_vary(lines("Vary: Accept-Encoding, foo", "vary: Foo,"))
    assert names == (b"accept-encoding", b"foo")

    def key_for(*fields: str) -> tuple[bytes, ...]:
        assert names is not None
        return variant_key(names, lines(*fields) + b"\r\n")

    same = key_for("Accept-Encoding: gzip, br", "Foo: 1, 2")
    assert same == key_for("foo:1, 2 ", "Other: 1", "ACCEPT-ENCODING: gzip, br")
    assert same != key_for("Accept-Encoding: gzip, br, zstd;q=0", "Foo: 1, 2")
    assert same != key_for("Accept-Encoding: gzip, br", "Foo: 1", "Foo: 2")
    assert same != key_for("Accept-Encoding: gzip, br", "Foo: 1,2")
    assert same != key_for("Accept.Encoding: gzip, br", "Foo: 1, 2")
    assert key_for("Accept.Encoding: gzip") != key_for()
    assert key_for("Foo: ") != key_for()


def test_cache_tags_are_parsed_and_private_tag_headers_removed() -> None:
    response = lines(
        'Cache-Groups: "shop", "a b"',
        "Cache-Tag: p-17, on sale",
        "Surrogate-Key: one two",
        "Cache-Tags: /books/1,/books",
        "xkey: x1 x2",
        "X-Magento-Tags: cat_p_1,FPC",
        "Age: 5",
        "Content-Type: text/html",
    )

    assert parse_cache_tags(response) == {
        *("shop", "a b", "p-17", "on sale", "on", "sale", "one", "two", "/books/1", "/books", "x1", "x2"),
        *("cat_p_1", "FPC"),
    }
    assert headers_to_store(response) == lines('Cache-Groups: "shop", "a b"', "Content-Type: text/html")
    many = "Surrogate-Key: " + " ".join(map(str, range(TAGS_MAX + 1)))
    assert freshness("Cache-Control: max-age=60", many) == f"more than {TAGS_MAX} tags"


def test_an_unterminated_cache_group_is_read_once() -> None:
    assert parse_cache_tags(lines('Cache-Groups: "a", "b\\"c')) == {"a", 'b\\"c'}


def test_304_updates_stored_headers_except_those_of_the_body() -> None:
    old = lines("ETag: 1", "X-Old: 1", "Cache-Control: max-age=1", "Content-Type: text/css")
    new = lines("ETag: 1", "cache-control: max-age=9", "X-New: 1", "Content-Type: text/html")

    assert merge_304_headers(old, new) == lines(
        "X-Old: 1", "Content-Type: text/css", "ETag: 1", "cache-control: max-age=9", "X-New: 1"
    )


def test_revalidation_uses_the_stored_validators() -> None:
    response = lines('ETag: W/"1"', "Last-Modified: then", "ETag: 2")

    assert revalidation_headers(response) == lines('If-None-Match: W/"1"', "If-Modified-Since: then")
    assert revalidation_headers(lines("Date: now")) == b""


@pytest.mark.parametrize(
    ("location", "changed"),
    [
        ("/b?c#d", [b"/a", b"/b?c"]),
        ("b", [b"/a", b"/b"]),
        ("http://Shop.example/b", [b"/a", b"/b"]),
        ("http://shop.example", [b"/", b"/a"]),
        ("https://shop.example:443/b", [b"/a", b"/b"]),
        ("https://other.example/b", [b"/a"]),
        ("/größe", [b"/a", b"/gr%C3%B6%C3%9Fe"]),  # Many backends send the path unencoded.
        ("//[", [b"/a"]),
        ("http://[::zz]/", [b"/a"]),
    ],
)
def test_write_invalidates_its_target_and_location(location: str, changed: list[bytes]) -> None:
    assert invalidated_targets(b"shop.example", b"/a", lines(f"Location: {location}")) == changed
