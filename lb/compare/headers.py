"""The response headers that protect or cache, and which changes of them matter."""

import re
from collections.abc import Iterable, Iterator
from typing import Final

type Headers = tuple[tuple[str, str], ...]

# A new one of these only adds protection.
_PROTECTIONS: Final = (
    *("Content-Security-Policy", "Content-Security-Policy-Report-Only", "Permissions-Policy"),
    *("Cross-Origin-Embedder-Policy", "Cross-Origin-Opener-Policy", "Cross-Origin-Resource-Policy"),
    *("Referrer-Policy", "Strict-Transport-Security", "X-Content-Type-Options", "X-Frame-Options"),
    "X-Robots-Tag",
)
_PERMISSIONS: Final = ("Access-Control-Allow-Credentials", "Access-Control-Allow-Origin")
_OF_FILES: Final = "Accept-Ranges"  # It is not compared, but tells a static file from an application's page.
_OTHERS: Final = ("Cache-Control", "Content-Disposition", "Content-Type", "Set-Cookie", "Vary")
_NAMES: Final = {name.lower(): name for name in (*_PROTECTIONS, *_PERMISSIONS, *_OTHERS, _OF_FILES)}
_COOKIE_FLAGS: Final = ("secure", "httponly", "samesite")
_RESTRICTIONS: Final = frozenset({"no-cache", "no-store", "private"})
_CACHEABLE: Final = re.compile(r"public|immutable|(?:max-age|s-maxage)=0*[1-9].*")
# What a browser does with each media type. It downloads the others, for which servers have differing names.
_USES: Final = {
    "page": re.compile(r"text/html|application/xhtml\+xml"),
    "drawing": re.compile(r"image/svg\+xml"),
    "document": re.compile(r"(?:text|application)/xml"),
    "script": re.compile(r"(?:text|application)/(?:x-)?javascript"),
    "style": re.compile(r"text/css"),
    "data": re.compile(r"application/(?:[^/]+\+)?json"),
    "text": re.compile(r"text/plain"),
    "program": re.compile(r"application/wasm"),
    "print": re.compile(r"application/pdf"),
    "media": re.compile(r"(?:image|audio|video)/.+"),
}
_RUNS_SCRIPTS: Final = ("page", "drawing", "document")


def compared_headers(lines: Iterable[tuple[str, str]]) -> Headers:
    """Return the headers that are compared, each name once, without the values of cookies."""
    found: dict[str, list[str]] = {}
    for name, value in lines:
        if known := _NAMES.get(name.lower()):
            text = _cookie_flags(value) if known == "Set-Cookie" else " ".join(value.split())
            found.setdefault(known, []).append(text)
    return tuple((name, ", ".join(found[name])) for name in sorted(found))


def _cookie_flags(line: str) -> str:
    cookie, *attributes = (each.strip() for each in line.split(";"))
    flags = sorted(each.lower() for each in attributes if each.lower().partition("=")[0] in _COOKIE_FLAGS)
    return "; ".join([cookie.partition("=")[0], *flags])


def of_error(headers: Headers) -> Headers:
    """Return what counts in an error, for which every proxy has its own page: whether it may be cached."""
    directives = sorted(filter(_CACHEABLE.fullmatch, _items(dict(headers).get("Cache-Control", ""))))
    return (("Cache-Control", ", ".join(directives)),) if directives else ()


def of_redirect(headers: Headers, *, is_https: bool) -> Headers:
    """Return the headers that have an effect without a page."""
    names = ("Cache-Control", "Set-Cookie", "Strict-Transport-Security" if is_https else "")
    return tuple(each for each in headers if each[0] in names)


def changed_names(old: Headers, new: Headers, *, is_error: bool) -> Iterator[str]:
    """Yield the names of the headers whose change matters."""
    before, after = dict(old), dict(new)
    is_static_page = _OF_FILES in after and _use_of(after.get("Content-Type", "")) == "page"
    is_changed: object
    for name in sorted((before | after).keys() - {_OF_FILES}):
        one, other = before.get(name, ""), after.get(name, "")
        if name == "Content-Type":
            is_changed = _use_of(one) != _use_of(other) and (_use_of(one) or _use_of(other) in _RUNS_SCRIPTS)
        elif name == "Cache-Control" and is_error:
            is_changed = other and not one
        elif name == "Cache-Control":
            is_changed = _is_cached_differently(_items(one), _items(other), is_static_page=is_static_page)
        elif name == "Set-Cookie":
            is_changed = _has_lost_flags(one, other)
        elif name == "Vary":  # Only uncompressed responses are requested.
            is_changed = _items(one) - _items(other) - {"accept-encoding"}
        else:
            is_changed = _items(one) != _items(other) and (one or name not in _PROTECTIONS)
        if is_changed:
            yield name


def _items(value: str) -> set[str]:
    return {each.strip() for each in re.split("[,;]", value.lower())} - {""}


def _use_of(content_type: str) -> str:
    media_type = re.split("[,;]", content_type.lower())[0].strip()
    return next((use for use, types in _USES.items() if types.fullmatch(media_type)), "")


def _is_cached_differently(old: set[str], new: set[str], *, is_static_page: bool) -> bool:
    if new == {"no-cache"} and is_static_page:  # As Accord always sends a fallback page.
        return "private" in old
    if "private" in new:  # As Accord marks a response that needs a login or an allowed address.
        old = {each for each in old if not each.startswith(("public", "s-maxage"))}
    return bool(old - new or new - old - _RESTRICTIONS)


def _has_lost_flags(old: str, new: str) -> bool:
    """Whether a cookie that both proxies set has fewer flags now."""
    before, after = (
        {name: set(flags) for name, *flags in (cookie.split("; ") for cookie in each.split(", "))}
        for each in (old, new)
    )
    return any(before[name] - after[name] for name in before.keys() & after.keys())
