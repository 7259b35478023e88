"""
Cacheability, freshness, cache keys and invalidation for a shared cache (RFC 9111).

The rules are stricter than the RFC where a mistake would show one user's page to another. A
response is stored only if the backend or the route gives it a freshness lifetime. A response to a
request with credentials is stored only if it has `public` or `s-maxage`. There is no heuristic
freshness from Last-Modified.

Throughout this module, `lines` are the forwarded header lines of a message, each preceded by CRLF.
"""

import re
from collections.abc import Iterable
from string import punctuation
from typing import Final, NamedTuple
from urllib.parse import quote, urljoin

from lb.errors import ClientError
from lb.http.caching.no_cache_reason import NoCacheCause, NoCacheReason
from lb.http.conditional import parse_http_date
from lb.http.header_policy import is_url_override_header, is_user_identity_header, punctuation_to_dashes
from lb.http.message import find_header_values, header_values, memoise_by_name
from lb.http.name_folding import fold_names
from lb.http.paths import normalise_path, percent_decode
from lb.http.routes.routing import normalise_host
from lb.support.secret_names import is_credential_header

DELTA_S_MAX: Final = 2**31  # Larger delta-seconds are clamped to this (RFC 9111 1.2.2).
TAGS_MAX: Final = 2_000  # Per response. A shop's category page has one tag per product.
UNIX_TIME_DIGITS_MAX: Final = 12  # A longer time is probably in milliseconds.
VARY_MAX: Final = 16  # Header names in Vary.

# A request's identity as the backend sees it. None means that the request has credentials, and
# matches no other request. Otherwise it holds the headers that plugins set, and the verified user.
IdentityKey = bytes | None

# The roles of a request header, as bits. Names are compared after `punctuation_to_dashes`, because many
# backends read `X.Name` and `X_Name` as `X-Name`.
_BYPASSES: Final = 1
_IDENTIFIES: Final = 2
_KEYED: Final = 4
_ACCEPT: Final = 8
_ORIGIN: Final = 16
_IF_MATCH: Final = 32
_ROLES: Final = {
    # Some applications use these instead of the request's path or method.
    **dict.fromkeys(
        b"x-original-uri x-original-url x-rewrite-url x-method x-method-override x-http-method"
        b" x-http-method-override".split(),
        _BYPASSES,
    ),
    # Only the backend may reject a request because of these (RFC 9111 4.3.2). See `has_if_match`.
    **dict.fromkeys((b"if-match", b"if-unmodified-since"), _BYPASSES),
    # With these, scripts request a page fragment or its data: htmx, Turbo, jQuery, Next.js.
    **dict.fromkeys(
        b"hx-request hx-boosted hx-target hx-trigger turbo-frame x-requested-with rsc"
        b" next-router-prefetch x-nextjs-data x-middleware-prefetch".split(),
        _KEYED,
    ),
    b"accept": _ACCEPT,
    b"origin": _ORIGIN,
}
_KEYED_PREFIXES: Final = (b"x-inertia", b"x-pjax", b"x-up")  # Inertia, PJAX, Unpoly
# These only look like credentials. npm, NuGet and Apple's media players send them for anonymous users too.
_NOT_CREDENTIALS: Final = frozenset({b"npm-auth-type", b"x-nuget-session-id", b"x-playback-session-id"})
_roles_by_name: Final[dict[bytes, int]] = {}  # Memo by original spelling, up to NAMES_CACHED_MAX.

_CONDITIONAL: Final = re.compile(rb"\r\nif-(?:none-match|modified-since):[^\r]*", re.IGNORECASE)

_DIRECTIVE: Final = re.compile(rb"([!#$%&'*+.^_`|~0-9A-Za-z-]+)(?:=(\"(?:[^\"\\]|\\.)*\"?|[^\s,]*))?")
# A Structured Fields dictionary without inner lists (RFC 8941 3.2).
_ITEM: Final = (
    rb'(?:-?\d{1,15}(?:\.\d{1,3})?|"(?:[ !#-\[\]-~]|\\["\\])*"|\?[01]'
    rb"|[A-Za-z*][!#$%&'*+.^_`|~:/0-9A-Za-z-]*)"
)
_NAMED: Final = rb"([a-z*][a-z0-9_.*-]*)(?:=(" + _ITEM + rb"))?"
_MEMBER: Final = re.compile(_NAMED + rb"(?:; *[a-z*][a-z0-9_.*-]*(?:=" + _ITEM + rb")?)*")
_DICTIONARY: Final = re.compile(_MEMBER.pattern + rb"(?:[ \t]*,[ \t]*" + _MEMBER.pattern + rb")*")

# Headers that the proxy generates for each client or request.
_PER_CLIENT_HEADERS: Final = frozenset(
    b"client-cert forwarded x-client-cert-san x-client-cert-subject x-forwarded-for x-real-ip"
    b" x-request-id".split()
)
_NOT_UPDATED_BY_304: Final = frozenset(  # A 304 does not update these (RFC 9111 3.2).
    {b"content-encoding", b"content-length", b"content-range", b"content-type"}
)
# The cache tag headers of Cloudflare, Fastly, Varnish, API Platform, Symfony, Drupal and Magento.
_TAG_NAMES: Final = rb"cache-tag|surrogate-key|xkey|(?:x-|purge-)?cache-tags|x-magento-tags"
_TAGS_LINE: Final = re.compile(rb"\r\n(?:" + _TAG_NAMES + rb"):([^\r]*)", re.I)
_PROXY_ONLY_LINE: Final = re.compile(rb"\r\n(?:" + _TAG_NAMES + rb"|x-accel-expires):[^\r]*", re.I)
_CONDITION_NAMES: Final = frozenset(b"if-match if-modified-since if-none-match if-range range".split())
_IF_MATCH_LINE: Final = re.compile(rb"\r\nif-match:[^\r]*", re.I)
_CONTENT_RANGE_LINE: Final = re.compile(rb"\r\ncontent-range:[^\r]*", re.I)
_TOTAL_LENGTH: Final = re.compile(rb"bytes \d+-\d+/(\d{1,18})", re.I)
_AGE_LINE: Final = re.compile(rb"\r\nage:[^\r]*", re.I)

CACHEABLE_STATUSES: Final = frozenset({200, 203, 204, 300, 301, 302, 303, 307, 308, 404, 410})
DEFAULT_TTL_STATUSES: Final = frozenset({200, 301})  # A route's default `lifetime` applies to these.
# Apart from Date and `is_tag_or_proxy_only_header`, `freshness_or_no_store_reason` reads only these
# headers. `cacheability_memo` relies on that. The values of the second group do not matter.
LIFETIME_AND_SHARING_HEADERS: Final = frozenset(
    {b"age", b"cache-control", b"cdn-cache-control", b"expires", b"vary"}
)
PRESENCE_HEADERS: Final = frozenset({b"pragma", b"set-cookie", b"set-cookie2", b"x-accel-redirect"})


class Freshness(NamedTuple):
    """
    How long a stored response may be reused (RFC 9111 4.2), in seconds.

    Attributes:
        lifetime: The freshness lifetime, counted from when the response was generated.
        age: The response's Age when it was fetched.
        public: The response has `public` or `s-maxage`, so it is shared across users.
        stale_while_revalidate: The stale-while-revalidate period (RFC 5861 3).
        stale_if_error: The stale-if-error period (RFC 5861 4).
    """

    lifetime: float
    age: float = 0.0
    public: bool = False
    stale_while_revalidate: float = 0.0
    stale_if_error: float = 0.0


class CacheDefaults(NamedTuple):
    """A route's default lifetime and stale periods, in seconds. See `lb.model.RouteCache`."""

    lifetime: float = 0.0
    stale: float = 0.0
    stale_if_error: float = 0.0


class RequestCacheTraits(NamedTuple):
    """The properties of a request's headers that affect caching."""

    personal: bool = False  # The request has credentials or otherwise identifies a user.
    # Header lines that become part of the cache key: those that request a page fragment, and those
    # in which a proxy gives the original URL.
    key_headers: bytes = b""
    has_origin: bool = False  # The request has an Origin, so CORS headers may apply.
    has_if_match: bool = False  # Only a cached response that satisfies the condition may be used.


def parse_request_cache_traits(received: bytes, forwarded: bytes) -> RequestCacheTraits | None:
    """
    Read the headers of a GET or HEAD. Return None if the request must bypass the cache.

    Args:
        received: The header lines that the client sent. They only decide `personal`: a request with
            credentials stays personal even if a plugin removes them.
        forwarded: The header lines that the backend would get, after all changes.
    """
    roles = 0
    keyed: list[bytes] = []
    accept: list[bytes] = []
    for line in forwarded.split(b"\r\n"):
        name, _, value = line.partition(b":")
        role = _header_cache_flags(name)
        roles |= role
        if role & (_KEYED | _ACCEPT):
            (keyed if role & _KEYED else accept).append(name.lower() + b":" + value.strip(b" \t"))
    if roles & _BYPASSES:
        return None
    types = b"".join(accept).lower()
    if b"json" in types or b"turbo-stream" in types:
        keyed += accept
    personal = any(
        _header_cache_flags(each.partition(b":")[0]) & _IDENTIFIES for each in received.split(b"\r\n")
    )
    return RequestCacheTraits(personal, b"\r".join(keyed), bool(roles & _ORIGIN), bool(roles & _IF_MATCH))


class CredentialHeaders:
    """Request headers that plugins declare as credentials, beyond those that `personal` already covers."""

    __slots__ = ("_line_starts",)

    def __init__(self, names: Iterable[str]) -> None:
        folded = {fold_names(name.encode()) for name in names}
        self._line_starts = [
            b"\r\n%b:" % name for name in folded if not _header_cache_flags(name) & _IDENTIFIES
        ]

    def occur_in(self, received: bytes) -> bool:
        """Whether the header lines that a client sent have one of the headers, in any spelling."""
        if not self._line_starts:
            return False
        lines = fold_names(received)
        return any(start in lines for start in self._line_starts)

    def first_credential_in(self, received: bytes) -> bytes:
        """Return the name of the first header that makes a request personal, as it was sent, or b""."""
        for line in received.split(b"\r\n"):
            name = line.partition(b":")[0]
            if _header_cache_flags(name) & _IDENTIFIES or self.occur_in(b"\r\n%b:" % name):
                return name
        return b""


def _header_cache_flags(name: bytes) -> int:
    """Return the roles of a request header, given its name in any spelling."""
    role = _roles_by_name.get(name, -1)
    if role < 0:
        plain = fold_names(name)
        # The cache does not evaluate other spellings, such as `If_Match`, so those bypass it.
        role = _IF_MATCH if name.lower() == b"if-match" else _ROLES.get(plain, 0)
        if plain.startswith(_KEYED_PREFIXES) or is_url_override_header(plain):
            role |= _KEYED
        if is_user_identity_header(plain) or (is_credential_header(plain) and plain not in _NOT_CREDENTIALS):
            role |= _IDENTIFIES
        memoise_by_name(_roles_by_name, name, role)
    return role


def freshness_or_no_store_reason(
    status: int, lines: bytes, defaults: CacheDefaults, *, personal: bool, now: float
) -> Freshness | NoCacheReason:
    """
    Return the freshness of a cacheable response, or the reason why it is not cacheable.

    Args:
        status: The response's status code.
        lines: The response's header lines.
        defaults: The route's defaults.
        personal: The request had credentials or otherwise identified a user.
        now: Unix time in seconds, used if the response has Expires but no Date.
    """
    directives, targeted = _parse_directives(lines)
    reason = _no_store_reason(status, lines, directives, targeted=targeted)
    if reason is not None:
        return reason
    age = _parse_age(lines)
    accel_s = _accel_expires_lifetime(lines, age, now)
    if accel_s is not None and accel_s <= age:
        return NoCacheReason(NoCacheCause.ACCEL_EXPIRED)
    if targeted:  # It replaces the other headers, and may have hidden `Cache-Control: private`.
        lifetime = _standard_lifetime(directives, b"", now)
    else:
        lifetime = _standard_lifetime(directives, lines, now) if accel_s is None else accel_s
    if lifetime is None:
        reason = _no_default_lifetime_reason(status, lines, directives, defaults, targeted=targeted)
        if reason is not None:
            return reason
        lifetime = defaults.lifetime
    freshness = _compute_freshness(lifetime, directives, defaults)
    if lifetime <= age:
        return NoCacheReason(NoCacheCause.TOO_OLD if lifetime else NoCacheCause.ZERO_LIFETIME)
    if personal and not freshness.public:
        return NoCacheReason(NoCacheCause.CREDENTIALS)
    return freshness._replace(age=age)


def _no_default_lifetime_reason(
    status: int, lines: bytes, directives: dict[str, bytes], defaults: CacheDefaults, *, targeted: bool
) -> NoCacheReason | None:
    """Return why a response without a lifetime does not get the route's default, or None if it does."""
    if not targeted and header_values(lines, b"pragma"):
        return NoCacheReason(NoCacheCause.HEADER, "Pragma")
    if not defaults.lifetime:
        return NoCacheReason(NoCacheCause.NO_LIFETIME)
    if directives:
        return NoCacheReason(NoCacheCause.NO_DEFAULT_TTL, _directives_header(targeted=targeted))
    if status not in DEFAULT_TTL_STATUSES:
        return NoCacheReason(NoCacheCause.NO_DEFAULT_TTL, f"status {status}")
    return None


def unconditional_no_store_reason(status: int, lines: bytes) -> NoCacheReason | None:
    """Return a reason against storing a response that holds at any time, if there is one."""
    directives, targeted = _parse_directives(lines)
    return _no_store_reason(status, lines, directives, targeted=targeted)


def has_fixed_lifetime(lines: bytes) -> bool:
    """Whether it is certain that neither Date nor the time affects a response's lifetime."""
    if header_values(lines, b"x-accel-expires"):
        return False
    if not header_values(lines, b"expires"):
        return True
    return _standard_lifetime(_parse_directives(lines)[0], b"", 0.0) is not None  # This overrides Expires.


def is_304_without_cache_headers(status: int, lines: bytes) -> bool:
    """
    Whether a response is a 304 that does not show whether the full response is cacheable.

    A 304 must repeat the caching headers (RFC 9110 15.4.5), but many servers omit them.
    """
    names = (b"cache-control", b"cdn-cache-control", b"expires", b"pragma", b"set-cookie", b"x-accel-expires")
    return status == 304 and not any(header_values(lines, name) for name in names)


def varies_by_conditional_headers(lines: bytes) -> bool:
    """Whether Vary lists Range or a precondition, so that no full response matches the request."""
    return not _CONDITION_NAMES.isdisjoint(parse_vary(lines) or ())


def content_range_total(lines: bytes) -> int:
    """Return the length of the full body according to Content-Range, or -1 if it is unknown."""
    found = _TOTAL_LENGTH.fullmatch(b"".join(header_values(lines, b"content-range")))
    return -1 if found is None else int(found[1])


def whole_body_lines(lines: bytes, length: int) -> bytes | None:
    """
    Return the header lines of the 200 that a 206 amounts to, or None if it has only a part of the body.

    `length` is the Content-Length of the 206, or -1. See RFC 9110 15.3.7.3.
    """
    ranges = [value.lower() for value in header_values(lines, b"content-range")]
    if length <= 0 or ranges != [b"bytes 0-%d/%d" % (length - 1, length)]:
        return None
    # Some servers, such as nginx, send Accept-Ranges only with a 200.
    offer = b"" if header_values(lines, b"accept-ranges") else b"\r\nAccept-Ranges: bytes"
    return _CONTENT_RANGE_LINE.sub(b"", lines) + offer


def _no_store_reason(
    status: int, lines: bytes, directives: dict[str, bytes], *, targeted: bool
) -> NoCacheReason | None:
    """Return the reason why a response must not be stored regardless of its lifetime, if there is one."""
    if header_values(lines, b"x-accel-redirect"):  # The backend must authorise each such download.
        return NoCacheReason(NoCacheCause.HEADER, "X-Accel-Redirect")
    if status not in CACHEABLE_STATUSES:
        return NoCacheReason(NoCacheCause.STATUS, str(status))
    if header_values(lines, b"set-cookie") or header_values(lines, b"set-cookie2"):
        return NoCacheReason(NoCacheCause.HEADER, "Set-Cookie")
    for word in ("no-store", "private", "no-cache"):
        if word in directives:
            return NoCacheReason(NoCacheCause.HEADER, f"{_directives_header(targeted=targeted)}: {word}")
    if len(parse_cache_tags(lines)) > TAGS_MAX:  # A purge by an excess tag would miss it.
        return NoCacheReason(NoCacheCause.TOO_MANY_TAGS, str(TAGS_MAX))
    return _unusable_vary_reason(_vary_names(lines))


def _unusable_vary_reason(names: set[bytes]) -> NoCacheReason | None:
    if b"*" in names:
        return NoCacheReason(NoCacheCause.HEADER, "Vary: *")
    if len(names) > VARY_MAX:
        return NoCacheReason(NoCacheCause.TOO_MANY_VARY_NAMES, str(VARY_MAX))
    if not _PER_CLIENT_HEADERS.isdisjoint(map(punctuation_to_dashes, names)):
        return NoCacheReason(NoCacheCause.VARIES_PER_CLIENT)
    return None


def _directives_header(*, targeted: bool) -> str:
    return "CDN-Cache-Control" if targeted else "Cache-Control"


def _standard_lifetime(directives: dict[str, bytes], lines: bytes, now: float) -> float | None:
    """Return the lifetime that the directives or Expires give, in seconds, or None (RFC 9111 4.2.1)."""
    for name in ("s-maxage", "max-age"):
        if name in directives:
            return _parse_delta_seconds(directives[name])
    if expires := header_values(lines, b"expires"):
        return _expires_lifetime(expires, header_values(lines, b"date"), now)
    return None


def _accel_expires_lifetime(lines: bytes, age: float, now: float) -> float | None:
    """
    Return the lifetime that nginx's X-Accel-Expires gives, in seconds, or None without that header.

    Its value is a number of seconds, or `@` and a Unix time. Any other value gives 0, and the
    shortest of several values applies.
    """
    lifetimes: list[float] = []
    for value in header_values(lines, b"x-accel-expires"):
        if value[:1] != b"@":
            lifetimes.append(_parse_delta_seconds(value))
        elif value[1:].isdigit() and len(value) <= UNIX_TIME_DIGITS_MAX + 1:
            lifetimes.append(min(int(value[1:]) - now + age, float(DELTA_S_MAX)))
        else:
            lifetimes.append(0.0)
    return min(lifetimes) if lifetimes else None


def _compute_freshness(lifetime: float, directives: dict[str, bytes], defaults: CacheDefaults) -> Freshness:
    """Combine a lifetime in seconds with the directives for sharing and for stale responses."""
    shared = "s-maxage" in directives
    public = shared or "public" in directives
    if "must-revalidate" in directives or "proxy-revalidate" in directives:
        return Freshness(lifetime, 0.0, public)
    # s-maxage implies proxy-revalidate (RFC 9111 5.2.2.10), so only the backend's own directives
    # can then allow stale responses.
    default_stale = 0.0 if shared else defaults.stale
    default_error_s = 0.0 if shared else max(defaults.stale, defaults.stale_if_error)
    revalidate_s = max(_parse_delta_seconds(directives.get("stale-while-revalidate", b"")), default_stale)
    return Freshness(
        lifetime,
        0.0,
        public,
        revalidate_s,
        max(_parse_delta_seconds(directives.get("stale-if-error", b"")), default_error_s),
    )


def _parse_directives(lines: bytes) -> tuple[dict[str, bytes], bool]:
    """Return the cache directives, and whether they come from CDN-Cache-Control (RFC 9213)."""
    targeted = b", ".join(header_values(lines, b"cdn-cache-control"))
    if targeted and _DICTIONARY.fullmatch(targeted) is not None:
        members = _MEMBER.findall(targeted)
        return {
            name.decode(): b"" if value[:1] == b'"' else value for name, value in members if value != b"?0"
        }, True
    directives: dict[str, bytes] = {}
    for value in header_values(lines, b"cache-control"):
        for name, argument in _DIRECTIVE.findall(value):
            directives.setdefault(name.decode().lower(), argument)  # The first one wins (RFC 9111 4.2.1).
    return directives, False


def _parse_delta_seconds(value: bytes) -> float:
    """Parse delta-seconds. An invalid value gives 0, which means stale (RFC 9111 4.2.1)."""
    digits = value.strip(b'"')
    if not digits.isdigit():
        return 0.0
    return float(min(int(digits[-99:]), DELTA_S_MAX))


def _parse_age(lines: bytes) -> float:
    """Return the first Age value in seconds, or 0 if it is missing or invalid."""
    values = header_values(lines, b"age")
    return _parse_delta_seconds(values[0].partition(b",")[0].strip(b" \t")) if values else 0.0


def _expires_lifetime(expires: list[bytes], dates: list[bytes], now: float) -> float:
    """Return the seconds from Date to Expires. An invalid Expires counts as already expired."""
    end = parse_http_date(expires[0]) if len(expires) == 1 else None
    begin = parse_http_date(dates[0]) if dates else None
    return 0.0 if end is None else max(0.0, end - (now if begin is None else begin))


# Variant selection (RFC 9111 4.1).


def parse_vary(lines: bytes) -> tuple[bytes, ...] | None:
    """Return the lower-case names in Vary, or None for `*` or more than `VARY_MAX` names."""
    names = _vary_names(lines)
    return None if b"*" in names or len(names) > VARY_MAX else tuple(sorted(names))


def _vary_names(lines: bytes) -> set[bytes]:
    names: set[bytes] = set()
    for value in header_values(lines, b"vary"):
        names.update(name.strip(b" \t").lower() for name in value.split(b","))
    names.discard(b"")
    return names


def effective_vary(lines: bytes, *, has_origin: bool) -> tuple[bytes, ...]:
    """
    Return the request headers that select this response among the variants of its URL.

    Many servers send an incomplete Vary. So an encoded response always varies by Accept-Encoding,
    and a response to a request with an Origin (`has_origin`) varies by Origin unless it allows all
    origins.
    """
    lower = lines.lower()
    names = {*(parse_vary(lines) or ())} if b"\r\nvary:" in lower else set()
    if b"\r\ncontent-encoding:" in lower:
        names.add(b"accept-encoding")
    if has_origin and find_header_values(lines, lower, b"access-control-allow-origin") != [b"*"]:
        names.add(b"origin")
    return tuple(sorted(names)) if names else ()


def variant_key(names: tuple[bytes, ...], lines: bytes) -> tuple[bytes, ...]:
    """
    Return what a forwarded request has in the headers `names`: one item for each (RFC 9111 4.1).

    Values are not normalised, because the backend gets them as they are and may distinguish any two
    spellings. An item also covers the headers that a backend may read under that name, such as
    `X.Name` for `X-Name`.
    """
    if not names:
        return ()
    searched = fold_names(lines)
    items: list[bytes] = []
    for name in names:
        start = b"\r\n" + fold_names(name) + b":"
        found: list[bytes] = []
        at = searched.find(start)
        while at >= 0:
            value = at + len(start)
            end = lines.find(b"\r", value)
            if end < 0:
                end = len(lines)
            found.append(lines[at + 2 : value].lower() + lines[value:end].strip(b" \t"))
            at = searched.find(start, end)
        items.append(b"\r".join(found))
    return tuple(items)


# Stored headers, revalidation and invalidation.


def headers_to_store(lines: bytes) -> bytes:
    """Return the header lines to store, without Age and proxy-only headers. Each hit gets a new Age."""
    return strip_age(strip_proxy_only_headers(lines))


def strip_age(lines: bytes) -> bytes:
    """Remove Age from a response's header lines."""
    return _AGE_LINE.sub(b"", lines) if b"\r\nage:" in lines.lower() else lines


def strip_proxy_only_headers(lines: bytes) -> bytes:
    """Remove the cache tags and X-Accel-Expires, which are meant for caches and not for end users."""
    return _PROXY_ONLY_LINE.sub(b"", lines)


def is_tag_or_proxy_only_header(name: bytes) -> bool:
    """Whether `parse_cache_tags` or `strip_proxy_only_headers` acts on a header. `name` is in lower case."""
    return name == b"cache-groups" or _PROXY_ONLY_LINE.match(b"\r\n%b:" % name) is not None


def proxy_only_lines(lines: bytes) -> bytes:
    """Return only the lines that `strip_proxy_only_headers` removes."""
    return b"".join(found[0] for found in _PROXY_ONLY_LINE.finditer(lines))


def parse_cache_tags(lines: bytes) -> frozenset[str]:
    """Return the cache tags by which a response can be purged."""
    tags: list[bytes] = []
    for value in header_values(lines, b"cache-groups"):  # A list of strings (RFC 9875).
        # The closing quote is optional, so that no match fails and no byte is scanned twice.
        tags += re.findall(rb'"((?:[^"\\]|\\.)*+)"?', value)
    for value in header_values(lines, b"cache-tag"):
        tags += value.split(b",")  # A Cache-Tag item may contain spaces.
    for value in _TAGS_LINE.findall(lines):
        # A PURGE request is split at the same separators, so that it finds these tags.
        tags += value.replace(b",", b" ").replace(b"|", b" ").split()
    return frozenset(tag.strip().decode("latin-1") for tag in tags if tag.strip())


def merge_304_headers(lines: bytes, newer: bytes) -> bytes:
    """Update stored header lines with those of a 304, given in `newer` (RFC 9111 3.2)."""
    fresh = [
        line
        for line in newer.split(b"\r\n")[1:]
        if line.partition(b":")[0].lower() not in _NOT_UPDATED_BY_304
    ]
    updated = {line.partition(b":")[0].lower() for line in fresh}
    old = [line for line in lines.split(b"\r\n")[1:] if line.partition(b":")[0].lower() not in updated]
    return b"".join(b"\r\n" + line for line in (*old, *fresh))


def revalidation_headers(lines: bytes) -> bytes:
    """Return the conditional header lines that revalidate a stored response (RFC 9111 4.3.1)."""
    headers = b""
    for value in header_values(lines, b"etag")[:1]:
        headers += b"\r\nIf-None-Match: " + value
    for value in header_values(lines, b"last-modified")[:1]:
        headers += b"\r\nIf-Modified-Since: " + value
    return headers


def strip_conditionals(lines: bytes) -> bytes:
    """Remove If-None-Match and If-Modified-Since from a request's header lines."""
    return _CONDITIONAL.sub(b"", lines)


def strip_if_match(lines: bytes) -> bytes:
    """Remove If-Match from a request's header lines."""
    return _IF_MATCH_LINE.sub(b"", lines)


def invalidated_targets(host: bytes, target: bytes, lines: bytes) -> list[bytes]:
    """
    Return the targets on `host` that an unsafe request invalidates (RFC 9111 4.4).

    These are the request's own target and those in the response's Location and Content-Location.
    """
    if b"location:" not in lines.lower():
        return [target]
    here = b"//" + host.lower()
    changed = {target}
    for name in (b"location", b"content-location"):
        for value in header_values(lines, name)[:1]:
            named = quote(value.partition(b"#")[0], safe=punctuation)  # As a client would send it.
            try:
                url = urljoin(here + target, named.encode())
            except ValueError:  # An invalid URL cannot name a stored response.
                continue
            authority, slash, rest = url.partition(b"//")[2].partition(b"/")
            if _site_name(authority) == _site_name(host):  # Backends often add or omit the port.
                changed.add(slash + rest or b"/")
    return sorted(changed)


def invalidation_key(host: bytes, target: bytes) -> bytes:
    """
    Return the key under which an unsafe request invalidates a URL.

    Spellings of one URL get the same key (RFC 9110 4.2.3). Some distinct URLs do too, such as those that
    differ only in the port, but invalidating too much is harmless.
    """
    query = target.partition(b"?")[2].decode("latin-1")
    return _site_name(host).encode() + percent_decode(f"{lenient_path(target)}?{query}")


def lenient_path(target: bytes) -> str:
    """Return the normalised path of a target, or its path as written if that is malformed."""
    path = target.partition(b"?")[0].decode("latin-1")
    try:
        return normalise_path(path)
    except ClientError:
        return path


def _site_name(host: bytes) -> str:
    return normalise_host(host).removesuffix(".")
