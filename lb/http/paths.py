"""
Path normalisation for routing and access control.

Backends, redirects and logs get the path as received. Routes, plugins and external authorization
services see its normal form, so that an alternative spelling cannot bypass a rule. Servers still
differ in how they read path parameters, encoded slashes and backslashes. `path_readings` lists those
readings, and `normalise_aggressively` returns that of the most aggressive servers.

Normalising must not discard anything on which servers differ. `normalise_path` therefore accepts a
path only if each reading has the same `..` segments, and they remove the same text in each. A reading
of the normal form then equals that reading of the received path with its dot segments resolved.
"""

import codecs
import re
from functools import cache, lru_cache
from itertools import product
from string import hexdigits
from typing import Final
from urllib.parse import quote

from lb.errors import ClientError
from lb.http.work_budget import STEP_WORK, charge, charge_once, current_budget, remembered
from lb.support.charset import charset, consists_of

# An ACME HTTP-01 challenge. The token is base64url with at least 128 bits (RFC 8555 8.1, 8.3).
ACME_CHALLENGE_PATH: Final = re.compile(rb"/\.well-known/acme-challenge/([A-Za-z0-9_-]{22,128})")
# Routing, each plugin and static files all ask for the forms of the same path, one after the other.
PATHS_CACHED_MAX: Final = 4
# In the unit of `work_budget`: the work where a search with `re` stops, and where a replacement is made.
_STOP_WORK: Final = 25
_REPLACEMENT_WORK: Final = 80
_PLAIN_PREFIX_CHARS_MAX: Final = 128  # This bounds the search. A shorter prefix only saves less work.
DECODINGS_MAX: Final = 3  # How often a chain of servers is assumed to decode a path.
PATH_LITERALS: Final = "/!$&'()*+,;=:@"  # Need no percent-encoding in a path (RFC 3986 3.3).
_MALFORMED_ESCAPE = re.compile(r"%(?![0-9A-Fa-f][0-9A-Fa-f])")
# An escape that the normal form spells differently: in lower case, or for an unreserved character.
_ABNORMAL_ESCAPE: Final = re.compile(r"%(?![0189A-F][0-9A-F]|2[0-9A-CF]|3[A-F]|[46]0|5[B-E]|7[B-DF])")
_PARAMETERS = re.compile(r";[^/]*")
_AMBIGUOUS_ESCAPE = re.compile(
    r"%(?:2[35F]|5C|3[BF]|C0%A[EF]|C1%9C|E0%80%A[EF]|0[9A-D]|20(?:[./%;\\]|\Z|(?<=/%20)))"
)
_ESCAPED_PERCENTS = re.compile(r"%25(?:25)*(?=[0-9A-Fa-f]{2})")
_ESCAPED_PERCENT: Final = re.compile(r"%25(?=[0-9A-Fa-f]{2})")
_NESTED_PERCENTS: Final = re.compile(_ESCAPED_PERCENTS.pattern.encode())
_ESCAPE: Final = re.compile(rb"%[0-9A-Fa-f]{2}")
_STRAY_PERCENT: Final = re.compile(_MALFORMED_ESCAPE.pattern.encode())
_DOT_SEGMENT: Final = re.compile(r"/\.\.?(?![^/])")
_ENCODED_DOT_SEGMENT: Final = re.compile(r"/(?:%2[Ee](?:\.|%2[Ee])?|\.%2[Ee])(?![^/])")
# A dot segment next to a backslash or a parameter, after encoded separators became backslashes.
_HIDDEN_DOTS: Final = re.compile(r"\.(?:(?<=\\\.)\.?[/\\;]|(?<=/\.)\.?[\\;])")
_MAY_HIDE_PARENT: Final = re.compile(r"\.[.%]|%(?:25|[CE]0%[8A])")
_PLAIN_SEGMENTS: Final = re.compile(r"(?:/[\w.~-]++(?<!\.)(?=/))*+", re.ASCII)
# These two apply to the result of `_reveal_separators`.
_PARENT_SEGMENT: Final = re.compile(rb"/\.\.(?![^/;?])")
_NAMELESS_SEGMENT: Final = re.compile(rb"/\.*+(?![^/;])")
_UNIFORM_SEPARATORS: Final = bytes.maketrans(b"\\#\0", b"/??")
_OVERLONG_UTF8: Final = (
    ("%C0%AF", "/"), ("%E0%80%AF", "/"), ("%C1%9C", "\\"), ("%C0%AE", "."), ("%E0%80%AE", "."),
)  # fmt: skip
_BLANK: Final = "%20|%0[9A-D]"
_TRAILING_DOTS_AND_SPACES: Final = re.compile(r"(?<!\.)(?<!%20)(?:\.|%20)++(?![^/])")
# The steps that only some servers take, each as a pattern and its replacement. They are grouped by a
# pattern that the path must contain, which saves time. The lookbehinds keep each search linear.
_OPTIONAL_STEPS: Final = [
    (re.compile(trigger), [(re.compile(pattern), replacement) for pattern, replacement in steps])
    for trigger, steps in {
        ";": [(";[^/]*", ""), (";.*", "")],  # Remove all parameters, or end the path at the first.
        r"\\": [(r"\\", "/")],
        "//": [("//+", "/"), (r"\A//+[^/]*", "")],  # A URL parser takes `//a` for a host.
        "%2F": [("%2F", "/")],
        # Decode, and perhaps parse the result as a URL again, or pass it on as a C string.
        "%(?:3[BF]|5C|23|0)": [
            ("%3B", ";"),
            ("%5C", "/"),
            ("%0[9AD]", ""),
            ("%3F.*", ""),
            ("%23.*", ""),
            ("%00.*", ""),
        ],
        # Remove dots or blanks from the ends of each segment.
        r"\.(?![^/])": [(r"/\.(?=/)", ""), (r"\.(?<!\.\.)\.*+(?![^/])", "")],
        "%(?:20|0[9A-D])(?:/|\\Z|(?<=/%..))": [
            (f"/(?:{_BLANK})++", "/"),
            (f"%(?<!%20%)(?<!%0[9A-D]%)(?:20|0[9A-D])(?:{_BLANK})*+(?![^/])", ""),
        ],
    }.items()
]
_DISGUISED_DOTS: Final = (
    "the path contains a disguised dot segment (a form of . or .. that a backend could resolve)"
)
_RESOLVE_HINT: Final = "resolve . and .. before sending the request"
_WHITESPACE: Final = " \t\n\v\f\r"
_UNRESERVED: Final = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-._~"
# A `%` that stays as it is: it begins no escape, or it encodes the line feed that separates values.
_LITERAL_PERCENT: Final = re.compile(r"%(?![0-9A-Fa-f]{2})|%(?=0[Aa])")


def _escape_table(decoded: str) -> dict[str, str]:
    """Map two hex digits to their character if it is in `decoded`, else to a canonical escape."""
    chars = {high + low: chr(int(high + low, 16)) for high, low in product(hexdigits, repeat=2)}
    return {key: char if char in decoded else f"%{key.upper()}" for key, char in chars.items()}


_NORMAL_ESCAPES: Final = _escape_table(_UNRESERVED)
_SEPARATORS: Final = "/\\;" + _WHITESPACE  # Decoded only in the plainest form.
_AGGRESSIVE_ESCAPES: Final = _escape_table(_UNRESERVED + _SEPARATORS)
_SEPARATOR_ESCAPES: Final = [(f"%{ord(char):02X}", char) for char in _SEPARATORS]
_PUNCTUATION_ESCAPES: Final = [(f"%{ord(char):02X}", char) for char in "!$&'()*+,:=@"]
_ESCAPED_PUNCTUATION: Final = re.compile("%(?:2[146-9A-C]|3[AD]|40)")


def normalise_path(target_path: str) -> str:
    """
    Return a path's normal form: unreserved bytes decoded, dot segments resolved, slashes merged.

    Raises:
        ClientError: The path is malformed, or servers would resolve it in different ways.
    """
    if not target_path.startswith("/"):
        raise ClientError(400, "the path does not begin with /")
    if not _has_special_syntax(target_path):
        return target_path
    charge_once("normalise", target_path, _normalising_work(target_path))
    return _normalise_cached(target_path)


def scan_work(path: str) -> int:
    """Return the work of one pass over a path with `re`, which stops at each escape, separator or dot."""
    stops = path.count("%") + path.count("/") + path.count(".")
    if "\\" in path:
        stops += path.count("\\")
    return STEP_WORK // 4 + len(path) + _STOP_WORK * stops


def _normalising_work(path: str) -> int:
    return 4 * scan_work(path) + 2 * _REPLACEMENT_WORK * path.count("%25")


def _has_special_syntax(path: str) -> bool:
    """Whether normalising may change or reject a path. A regular expression would take four times as long."""
    return "%" in path or "\\" in path or "//" in path or "/." in path


@lru_cache(maxsize=PATHS_CACHED_MAX)
def _normalise_cached(path: str) -> str:
    # A path may have thousands of segments or escapes, so no function is called for each of them.
    if "%" in path:
        if _MALFORMED_ESCAPE.search(path):
            raise ClientError(400, "the path has a % without two hex digits", "write % as %25")
        if "%00" in path:
            raise ClientError(400, "the path must not contain %00")
        if has_dot_segment(path) and _ENCODED_DOT_SEGMENT.search(path):
            # A server that resolves before it decodes takes only some of them for dot segments.
            raise ClientError(400, "the path has both encoded and plain dot segments", _RESOLVE_HINT)
        path = _normalise_escapes(path)
    if "." in path:
        terminated = path.replace("%2F", "\\").replace("%5C", "\\") + "/"
        if ("\\" in terminated or ";" in terminated) and _HIDDEN_DOTS.search(terminated):
            raise ClientError(400, _DISGUISED_DOTS)
        if "/./" in terminated or "/../" in terminated:
            path = _remove_dot_segments(path)
    if "%" in path and _MAY_HIDE_PARENT.search(path) and _PARENT_SEGMENT.search(_reveal_separators(path)):
        raise ClientError(400, _DISGUISED_DOTS)
    return _merge_slashes(path)


def has_dot_segment(path: str) -> bool:
    """Whether a path has a `.` or `..` segment that is not percent-encoded."""
    return "/." in path and _DOT_SEGMENT.search(path) is not None


def is_restructured(received: str) -> bool:
    """Whether a path has dot segments in any spelling, or starts with what a URL parser takes for a host."""
    return received[:2] == "//" or has_dot_segment(received.replace("%2e", ".").replace("%2E", "."))


def _reveal_separators(path: str) -> bytes:
    """
    Return a path fully decoded and without whitespace, to show what any server may take for a separator.

    `/` stands for all that may end a segment, and `?` for all that may end the path.
    """
    data = path.encode(errors="replace")
    for _ in range(DECODINGS_MAX):
        if _ESCAPE.search(data):
            data = _decode_escapes(_STRAY_PERCENT.sub(b"%25", _NESTED_PERCENTS.sub(b"%", data)))
    if not data.isascii():
        for escapes, char in _OVERLONG_UTF8:
            data = data.replace(percent_decode(escapes), char.encode())
    return data.translate(_UNIFORM_SEPARATORS, _WHITESPACE.encode())


def _normalise_escapes(path: str) -> str:
    return _replace_escapes(path, _NORMAL_ESCAPES) if _ABNORMAL_ESCAPE.search(path) else path


def _replace_escapes(path: str, table: dict[str, str]) -> str:
    """Replace each escape with its entry in `table`. All escapes must be well-formed."""
    pieces = path.split("%")
    return pieces[0] + "".join([table[piece[:2]] + piece[2:] for piece in pieces[1:]])


def _remove_dot_segments(path: str) -> str:
    """Resolve `.` and `..`. Empty segments are preserved, so that a following `..` is detected."""
    segments: list[str] = []
    removed: list[str] = []
    for segment in path[1:].split("/"):
        if segment == "..":
            if not segments:
                raise ClientError(400, "the path uses .. to go above the root")
            removed.append(segments.pop())
        elif segment != ".":
            segments.append(segment)
    if removed:
        _check_removed_segments(removed)
    return "/" + "/".join(segments) + ("/" if path.endswith(("/.", "/..")) else "")


def _check_removed_segments(removed: list[str]) -> None:
    """Raise ClientError unless every server reads each of the segments that `..` removes as one segment."""
    if "" in removed:
        # The result would depend on whether a server merges slashes or resolves dots first.
        raise ClientError(400, "the path has .. after an empty segment")
    revealed = _reveal_separators("/" + "/".join(removed))
    if revealed.count(b"/") != len(removed) or b"?" in revealed or _NAMELESS_SEGMENT.search(revealed):
        raise ClientError(
            400, "the path has .. after a segment that a backend could split or ignore", _RESOLVE_HINT
        )


def _merge_slashes(path: str) -> str:
    """Merge repeated slashes. Each round halves every run of them."""
    while "//" in path:
        path = path.replace("//", "/")
    return path


def collapse_leading_slashes(path: str) -> str:
    r"""Return a path with one leading slash. Browsers and some servers read //x and /\x as the host x."""
    if path.startswith("//") or path.startswith("/\\"):  # noqa: PIE810  # This is faster when compiled.
        return "/" + path.lstrip("/\\")
    return path


def percent_decode(text: str) -> bytes:
    """
    Return `text` in UTF-8 with its escapes decoded. A malformed escape becomes `?`.

    Unlike `urllib.parse.unquote`, this runs no Python code per escape.
    """
    return _decode_escapes(text.encode())


def percent_encode(text: str | bytes, safe: str = PATH_LITERALS) -> str:
    """Encode all but the unreserved and the `safe` characters, and charge that to the request's budget."""
    data = text.encode() if isinstance(text, str) else text
    is_safe = consists_of(data, _unencoded_bytes(safe))
    charge(STEP_WORK + (1 if is_safe else _STOP_WORK) * len(data))
    return data.decode() if is_safe else quote(data, safe=safe)


@cache
def _unencoded_bytes(safe: str) -> bytes:
    return charset((_UNRESERVED + safe).encode())


def _decode_escapes(data: bytes) -> bytes:
    return codecs.escape_decode(data.replace(b"\\", b"\\\\").replace(b"%", b"\\x"), "replace")[0]


def percent_decode_lines(lines: bytes) -> bytes:
    """Percent-decode lines, without creating new ones."""
    if b"%" not in lines:
        return lines
    charge(4 * len(lines) + _REPLACEMENT_WORK * lines.count(b"%"))
    return percent_decode(_LITERAL_PERCENT.sub("%25", lines.decode(errors="replace")))


def is_ambiguous_path(path: str) -> bool:
    """Whether some servers may interpret a normalised path as a different path."""
    if "%" in path:
        charge(2 * len(path) + _STOP_WORK * path.count("%"))
        if _AMBIGUOUS_ESCAPE.search(path):
            return True  # Escapes of ordinary non-ASCII letters do not match.
    return ";" in path or "\\" in path or "./" in path or path.endswith(".")


def shared_prefix(path: str) -> str:
    """
    Return the leading segments that all readings of a path share, or "" if there are none.

    The path need not be normalised, but `normalise_path` must accept it.
    """
    charge(scan_work(path))
    if "/../" in path.replace("%2e", ".").replace("%2E", ".") + "/":
        return ""
    return plain_prefix(path)


def plain_prefix(path: str) -> str:
    """Return the leading directories that every server reads alike, unless a later `..` removes them."""
    plain = _PLAIN_SEGMENTS.match(path, 0, _PLAIN_PREFIX_CHARS_MAX)
    return plain[0] if plain else ""


def may_start_with(path: str, start: str) -> bool:
    """Whether some reading of a normalised path could begin with the text `start`."""
    prefix = plain_prefix(path) + "/"
    return prefix.startswith(start) or start.startswith(prefix)


def path_readings(path: str) -> tuple[str, ...]:
    """
    Return a normalised path, followed by each other path that some server may take it for.

    Raises:
        ClientError: The path has more readings than can be checked.
    """
    if not is_ambiguous_path(path):
        return (path,)
    merged = [each for each in unmerged_readings(path) if "//" not in each and not has_dot_segment(each)]
    return tuple(dict.fromkeys([*merged, normalise_aggressively(path)]))


def unmerged_readings(path: str) -> tuple[str, ...]:
    """
    Return the readings of a path that `normalise_path` accepts, including those with repeated slashes.

    Servers take the optional steps in any combination and order, so all of them are tried.

    Raises:
        ClientError: The path has more readings than can be checked.
    """
    with current_budget() as budget:
        if path not in budget.readings:
            # A rewrite mostly changes only the leading directories, so its target shares the rest's readings.
            # The rest keeps one directory, because `//` has a further reading at the start of a path.
            start = plain_prefix(path).rpartition("/")[0]
            rest = path[len(start) :]
            if rest not in budget.readings:
                budget.readings[rest] = _find_readings(rest)
            charge(len(budget.readings[rest]) * len(path))
            budget.readings[path] = tuple([start + each for each in budget.readings[rest]])
        return budget.readings[path]


def _find_readings(path: str) -> tuple[str, ...]:
    charge(scan_work(path))
    pending = [_normalise_escapes(path)]
    readings = dict.fromkeys(pending)
    while pending:
        for reading in _after_one_step(pending.pop()):
            if reading not in readings:
                readings[reading] = None
                pending.append(reading)
    return tuple(readings)


def _after_one_step(path: str) -> list[str]:
    """Return the result of each step that a server may take next."""
    results: list[str] = []
    scan = scan_work(path)
    charge(2 * scan + 4 * len(path))
    for trigger, steps in _OPTIONAL_STEPS:
        if trigger.search(path):
            charge(min(len(steps), 2) * scan)
            results += [pattern.sub(replacement, path) or "/" for pattern, replacement in steps]
    if "%25" in path:
        charge(scan + 2 * _REPLACEMENT_WORK * path.count("%"))
        results.append(_normalise_escapes(_ESCAPED_PERCENT.sub("%", path)))
    if "%C" in path or "%E0" in path:
        results.append(_decode_overlong_utf8(path))
    if "%20." in path or "%20/" in path or path.endswith("%20"):
        charge(_STOP_WORK * len(path))
        results.append(_TRAILING_DOTS_AND_SPACES.sub("", path))
    return results


def _decode_overlong_utf8(path: str) -> str:
    for escapes, char in _OVERLONG_UTF8:
        path = path.replace(escapes, char)
    return path


def decode_punctuation(path: str) -> str:
    """Decode the punctuation that a normalised path may also contain literally (RFC 3986 3.3)."""
    return remembered(_decode_punctuation, path)


def _decode_punctuation(path: str) -> str:
    charge(STEP_WORK // 4 + len(path) + _STOP_WORK // 2 * path.count("%"))
    if not _ESCAPED_PUNCTUATION.search(path):
        return path
    charge(STEP_WORK // 2 + 7 * len(path))
    for escape, char in _PUNCTUATION_ESCAPES:
        path = path.replace(escape, char)
    return path


def decode_path(path: str) -> str:
    """Decode all escapes of a normalised path, as most backends do before they route it."""
    return remembered(_decode_path, path)


def table_key(normal_path: str) -> str:
    """Return the key under which a table has a normalised path, however its characters are escaped."""
    return decode_path(normal_path) if "%" in normal_path else normal_path


def _decode_path(path: str) -> str:
    charge(STEP_WORK // 4 + 5 * len(path))
    return percent_decode(path).decode(errors="replace")


def fold_case(text: str) -> str:
    """Return the same text for all spellings that some server or file system treats as differing in case."""
    if text.isascii():
        return text.lower()
    charge(STEP_WORK + 8 * len(text))
    # Windows compares in upper case, which merges the dotless i with `i`. Java does so with the dotted I.
    return text.upper().casefold().replace("i\N{COMBINING DOT ABOVE}", "i")


def split_at_script(path: str, name: str) -> tuple[str, str]:
    """
    Return the path of a front controller, and that of the page which it shows, or else two empty strings.

    For the file `name` `index.php`, the paths `/a/index.php/b` and `/a/index.phpb` both give `/a/index.php`
    and `/a/b`. Some file systems ignore the letter case of the name.
    """
    start = path.lower().find("/" + name.lower())
    end = start + 1 + len(name)
    if start < 0 or end == len(path):
        return "", ""
    return path[:end], f"{path[:start]}/{path[end:].lstrip('/')}"


def strip_path_params(path: str) -> str:
    """Strip parameters from a normalised path as servlet containers do: `/a;b=c/d` gives `/a/d`."""
    if ";" not in path:
        return path
    charge(3 * scan_work(path))
    return _merge_slashes(_PARAMETERS.sub("", path))


def normalise_aggressively(path: str) -> str:
    """
    Return the most aggressive interpretation of a normalised path.

    This decodes nested escapes and overlong UTF-8, treats a backslash as `/`, and removes
    parameters. It also removes trailing dots (as Windows does) and trailing whitespace (as `$` and
    `strip` often do) from each segment. Only unusual paths such as `/a%2Fb` change.
    """
    if not is_ambiguous_path(path):
        return path
    charge_once("normalise aggressively", path, _normalising_work(path))
    return _normalise_aggressively(path)


@lru_cache(maxsize=PATHS_CACHED_MAX)
def _normalise_aggressively(path: str) -> str:
    text = path
    if "%25" in text and not _MALFORMED_ESCAPE.search(text):
        text = _replace_escapes(_ESCAPED_PERCENTS.sub("%", text), _AGGRESSIVE_ESCAPES)
    elif "%" in text:  # Without nested escapes, the normal form has only one spelling of each.
        for escape, char in _SEPARATOR_ESCAPES:
            text = text.replace(escape, char)
    text = _decode_overlong_utf8(text).replace("\\", "/")
    text = _merge_slashes(_PARAMETERS.sub("", text))
    blanks = [blank for blank in _WHITESPACE if blank in text]
    if any(last + "/" in text or text.endswith(last) for last in [".", *blanks]):
        text = _strip_trailing_dots_and_blanks(text)
    for blank in blanks:
        text = text.replace(blank, f"%{ord(blank):02X}")
    return text


def _strip_trailing_dots_and_blanks(path: str) -> str:
    """Remove dots and blanks from the end of each segment."""
    ignored = _WHITESPACE + "."
    return _merge_slashes("/".join([segment.rstrip(ignored) for segment in path.split("/")]))


def names_acme_challenges(pattern: str) -> bool:
    """Whether a route's path pattern spells out the directory of ACME HTTP-01 challenges."""
    return "/.well-known/acme-challenge" in pattern.replace("[.]", ".").replace("\\", "")
