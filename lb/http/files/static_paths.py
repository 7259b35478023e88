"""
Maps a request path to a static file's name, MIME type and precompressed variants.

The file name is the path after the route's prefix, percent-decoded once. It cannot leave the
route's directory. MIME types come from a built-in table, because /etc/mime.types differs between
machines.
"""

import re
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Final
from urllib.parse import quote

from lb.errors import ClientError
from lb.http.header_lists import split_list_header
from lb.http.paths import normalise_path, percent_decode
from lb.http.routes.route_patterns import normalise_path_pattern
from lb.support.memo import memoise

INDEX: Final = "index.html"
HTML_SUFFIX: Final = ".html"  # Many sites omit this extension from their URLs.
NOT_FOUND_PAGE: Final = "404.html"  # The name that static site generators use.
UNKNOWN_TYPE: Final = "application/octet-stream"
# Content codings and their file extensions, in order of preference: Brotli files are smaller.
CODINGS: Final = (("br", ".br"), ("gzip", ".gz"))
# MIME types whose files have no precompressed copies, because their formats are already compressed.
COMPRESSED_TYPES: Final = (
    "image/avif",
    "image/gif",
    "image/jpeg",
    "image/png",
    "image/webp",
    "font/woff2",
    "video/",
)
_WELL_KNOWN: Final = ".well-known"  # The only dot-prefixed name that is served by default (RFC 8615).
# Dotfiles that commonly hold credentials or source code. A wildcard never allows them.
_SENSITIVE: Final = re.compile(
    r"\.(?:env|git|ht|hg|svn|bzr|ssh|aws|azure|kube|docker|gnupg|config|netrc|npmrc|pypirc|pgpass|.*history)"
)
# The pattern excludes names such as .eslintrc.js.
_BUNDLED: Final = re.compile(r"(?<!rc)\.(?:m?js|css|wasm)\Z")
_HTML_TYPES: Final = (b"text/html", b"application/xhtml+xml")
# A browser lists one of these first in Accept when it loads a part of a page.
_SUBRESOURCE_TYPES: Final = (b"image/", b"audio/", b"video/", b"font/", b"text/css")
# Values of Sec-Fetch-Dest with which a browser may want a page. Service workers send "empty".
_PAGE_DESTINATIONS: Final = (b"document", b"iframe", b"frame", b"embed", b"object", b"empty")
_UTF8: Final = "; charset=utf-8"

# Files under `.well-known` that have no extension but must be served as JSON. They are listed by
# the text after the last dot in their path, so that they can be looked up like extensions.
_JSON_BY_NAME: Final = "".join(
    f" well-known/{name}"
    for name in (
        "apple-app-site-association",
        "webauthn",
        "passkey-endpoints",
        "openid-configuration",
        "oauth-authorization-server",
        "oauth-protected-resource",
        "matrix/client",
        "matrix/server",
        "matrix/support",
        "nodeinfo",
    )
)
_JSON_NAMES: Final = frozenset(_JSON_BY_NAME.split())

_MIME_TYPES: Final = {
    ending: kind
    for kind, endings in {
        "text/html" + _UTF8: "html htm",
        "text/css" + _UTF8: "css",
        "text/javascript" + _UTF8: "js mjs cjs",
        "text/plain" + _UTF8: "txt text log conf ini toml",
        "text/markdown" + _UTF8: "md markdown",
        "text/csv" + _UTF8: "csv",
        "text/calendar" + _UTF8: "ics",
        "text/vcard" + _UTF8: "vcf",
        "text/vtt" + _UTF8: "vtt",
        "text/xml" + _UTF8: "xml xsl xsd",
        "application/json": "json map" + _JSON_BY_NAME,
        "application/ld+json": "jsonld",
        "application/manifest+json": "webmanifest",
        "application/geo+json": "geojson",
        "application/rss+xml": "rss",
        "application/atom+xml": "atom",
        "application/xhtml+xml": "xhtml",
        "application/yaml": "yaml yml",
        "application/wasm": "wasm",
        "application/x-iso9660-image": "iso",
        "application/pdf": "pdf",
        "application/rtf": "rtf",
        "application/epub+zip": "epub",
        "application/zip": "zip",
        "application/gzip": "gz tgz",
        "application/x-tar": "tar",
        "application/x-bzip2": "bz2",
        "application/x-xz": "xz",
        "application/zstd": "zst",
        "application/x-7z-compressed": "7z",
        "application/vnd.rar": "rar",
        "application/java-archive": "jar war",
        "application/vnd.android.package-archive": "apk",
        "application/vnd.debian.binary-package": "deb",
        "application/x-rpm": "rpm",
        "application/vnd.ms-fontobject": "eot",
        "application/msword": "doc",
        "application/vnd.ms-excel": "xls",
        "application/vnd.ms-powerpoint": "ppt",
        "application/vnd.openxmlformats-officedocument.wordprocessingml.document": "docx",
        "application/vnd.openxmlformats-officedocument.spreadsheetml.sheet": "xlsx",
        "application/vnd.openxmlformats-officedocument.presentationml.presentation": "pptx",
        "application/vnd.oasis.opendocument.text": "odt",
        "application/vnd.oasis.opendocument.spreadsheet": "ods",
        "application/vnd.apple.mpegurl": "m3u8",
        "application/dash+xml": "mpd",
        "font/woff2": "woff2",
        "font/woff": "woff",
        "font/ttf": "ttf",
        "font/otf": "otf",
        "font/collection": "ttc",
        "image/png": "png",
        "image/jpeg": "jpg jpeg jfif",
        "image/gif": "gif",
        "image/webp": "webp",
        "image/avif": "avif",
        "image/heic": "heic",
        "image/jxl": "jxl",
        "image/svg+xml": "svg",
        "image/x-icon": "ico",
        "image/bmp": "bmp",
        "image/tiff": "tif tiff",
        "image/apng": "apng",
        "audio/mpeg": "mp3",
        "audio/mp4": "m4a",
        "audio/aac": "aac",
        "audio/ogg": "oga ogg opus",
        "audio/wav": "wav",
        "audio/flac": "flac",
        "audio/midi": "mid midi",
        "audio/webm": "weba",
        "video/mp4": "mp4 m4v",
        "video/webm": "webm",
        "video/ogg": "ogv",
        "video/mpeg": "mpg mpeg",
        "video/mp2t": "ts",
        "video/quicktime": "mov",
        "video/x-matroska": "mkv",
        "video/x-msvideo": "avi",
        "video/3gpp": "3gp",
        "model/gltf-binary": "glb",
        "model/gltf+json": "gltf",
        "model/stl": "stl",
    }.items()
    for ending in endings.split()
}


def mime_type(name: str, overrides: Mapping[str, str]) -> str:
    """
    Return a file's MIME type. `overrides` holds overrides, keyed by extension without the dot.
    """
    _, dot, extension = name.rpartition(".")
    extension = extension.lower() if dot else ""
    return overrides.get(extension) or _MIME_TYPES.get(extension, UNKNOWN_TYPE)


def well_known_type(target: bytes) -> str:
    """
    Return the MIME type that a well-known URI requires (RFC 8615), or "" for any other request target.

    The file's own name may not show this, because a route's prefix or a rewrite can remove `.well-known`.
    """
    name = target_path(target).rpartition("/.")[2]
    return _MIME_TYPES[name] if name in _JSON_NAMES else ""


def mount_prefix(pattern: str | None) -> str:
    """
    Return the prefix to strip from a request path before the file lookup.

    It is empty for an exact path or a regular expression, so the whole path is looked up.
    """
    path = normalise_path_pattern(pattern)
    return path if path and path[0] == "/" and path != "/" else ""


def non_hidden_file_name(target: bytes, prefix: str) -> str | None:
    """Return the result of `decode_file_name`, or None if that names a dotfile."""
    name = decode_file_name(target, prefix)
    return None if name is None or is_hidden(name, ()) else name


def target_path(target: bytes) -> str:
    """Return the normalised path of a request target, or "" if the target is invalid."""
    try:
        return normalise_path(target.partition(b"?")[0].decode("ascii"))
    except ClientError, UnicodeDecodeError:
        return ""


def decode_file_name(target: bytes, prefix: str) -> str | None:
    """
    Return the file name that a request target refers to, relative to the route's directory.

    Args:
        target: The request target, with or without a query.
        prefix: The route's normalised path prefix, or "" if there is nothing to strip.

    Returns:
        The name. "" is the directory itself, "." is the directory requested without its trailing
            slash, and a name that ends with a slash is a subdirectory. None means that the target
            could escape the directory. The name may be hidden; see `is_hidden`.
    """
    path = target_path(target)
    if not path:
        return None
    if path == prefix:
        return "."
    if not path.startswith(prefix + "/"):
        return None
    name = path[len(prefix) + 1 :]
    if "%" in name:
        if "%2F" in name or "%00" in name:
            return None  # A file name cannot contain a slash or NUL.
        name = percent_decode(name).decode(errors="surrogateescape")
    return name


def is_hidden(name: str, allowed: Sequence[str]) -> bool:
    """
    Whether a segment of a file name starts with a dot, and no pattern in `allowed` permits that.

    The patterns are shell globs. One without a slash matches a segment at any depth. One with a
    slash matches the first segments of the name. A pattern permits only the dots that it spells.
    """
    if name == "." or not (name.startswith(".") or "/." in name):
        return False
    parts = name.split("/")
    for at, part in enumerate(parts):
        dotted = part[:1] == "." and (at > 0 or part != _WELL_KNOWN)
        if dotted and not any(_glob_allows_dotfile(pattern, parts, at) for pattern in allowed):
            return True
    return False


def _glob_allows_dotfile(pattern: str, parts: list[str], at: int) -> bool:
    if "/" in pattern:
        globs = pattern.removeprefix("/").split("/")
        if not at < len(globs) <= len(parts) or not all(map(fnmatchcase, parts, globs)):
            return False
        pattern = globs[at]
    part = parts[at]
    return pattern == part or (
        pattern[:1] == "." and fnmatchcase(part, pattern) and _SENSITIVE.match(part.lower()) is None
    )


def is_hidden_site_asset(name: str) -> bool:
    """Whether a hidden file looks like a part of a site, so that hiding it is probably a mistake."""
    return _BUNDLED.search(name) is not None and not is_hidden(name, (".*",))


def add_trailing_slash(target: bytes) -> str:
    """
    Return the Location that adds the missing trailing slash to a directory's URL.

    The path is normalised first, because a leading `//` would redirect to another host.
    """
    path, mark, query = target.partition(b"?")
    plain = quote(percent_decode(normalise_path(path.decode("ascii"))), safe="/!$&'()*+,;=:@-._~")
    return f"{plain}/{(mark + query).decode('latin-1')}"


def accepted_precompressed_encodings(values: list[bytes]) -> tuple[str, ...]:
    """Return the names in `CODINGS` that Accept-Encoding allows (RFC 9110 12.5.3)."""
    header = b",".join(values)
    accepted = _encodings_memo.get(header)
    if accepted is None:
        items = [item.removeprefix(b"x-").partition(b";") for item in split_list_header(values)]
        weights = {name.rstrip(b" \t"): weight for name, _, weight in reversed(items)}
        accepted = tuple(name for name, _ in CODINGS if _accepts_encoding(weights, name))
        memoise(_encodings_memo, header, accepted, ENCODINGS_CACHED_MAX)
    return accepted


def _accepts_encoding(weights: dict[bytes, bytes], coding: str) -> bool:
    weight = weights.get(coding.encode(), weights.get(b"*"))
    return weight is not None and _Q_ZERO.fullmatch(weight) is None


def wants_fallback_page(
    name: str, accept: list[bytes], destination: list[bytes], overrides: Mapping[str, str]
) -> bool:
    """
    Whether a request for a missing file should get the fallback page instead of 404.

    A client that lists HTML in Accept gets the page. So does one that accepts anything (RFC 9110
    12.5.1), unless the request is evidently for a script, an image or another kind of file.

    Args:
        name: The name or path of the missing file.
        accept: The values of Accept.
        destination: The values of Sec-Fetch-Dest, with which browsers state a request's purpose.
        overrides: The route's additional MIME types, by extension.
    """
    if destination and destination[0] not in _PAGE_DESTINATIONS:
        return False
    items = [each.partition(b";") for each in split_list_header(accept) if each]
    ranges = {kind.rstrip(b" \t"): _Q_ZERO.fullmatch(weight) is None for kind, _, weight in items}
    listed = [ranges[kind] for kind in _HTML_TYPES if kind in ranges]
    if listed:
        return any(listed)
    if b"empty" in destination or name.startswith(".") or "/." in name:
        return False  # The request is a script's API call, or a probe for a dotfile or well-known URI.
    if items and items[0][0].startswith(_SUBRESOURCE_TYPES):
        return False
    kind = mime_type(name, overrides)
    may_be_page = kind == UNKNOWN_TYPE or kind.startswith("text/html")
    return may_be_page and ranges.get(b"text/*", ranges.get(b"*/*", not items))


ENCODINGS_CACHED_MAX: Final = 32  # Memoised Accept-Encoding values. Browsers use only a few.
_encodings_memo: Final[dict[bytes, tuple[str, ...]]] = {}
_Q_ZERO: Final = re.compile(rb"\s*+q\s*+=\s*+0(?:\.0{0,3})?\s*+")
