"""
Interprets the PURGE requests that applications send to Varnish, nginx and CDNs.

A successful purge must cover what its sender meant. A pattern that Accord cannot match exactly is
therefore widened, and a header that may select responses in an unsupported way is rejected.
"""

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from lb.admin.api_types.problem_details import BadRequest
from lb.support.error_text import truncate_for_error

_HINT: Final = "send the tags in an xkey header, or use POST /v1/cache/purges"
_TAG_HEADERS: Final = frozenset(
    [
        "cache-tag",
        "cache-tags",
        "purge-cache-tags",
        "surrogate-key",
        "x-cache-tags",
        "x-magento-tags",
        "xkey",
        "xkey-purge",
        "xkey-softpurge",
    ]
)
_MAGENTO_HEADER: Final = "x-magento-tags-pattern"
_MAGENTO_TAG: Final = re.compile(r"\(\(\^\|,\)([\w:-]+)\(,\|\$\)\)")  # `((^|,)cat_p_17(,|$))`
_METHOD_HEADERS: Final = frozenset({"x-purge-method", "x-vc-purge-method"})
# Names that suggest a selection of responses, and the exceptions that do not change a purge.
_SELECTING: Final = re.compile(
    r"purge|invalidat|regex|pattern|key|(?:\A|-)(?:ban|tags?|groups?|ur[il]s?|path|prefix|pool)(?:-|\Z)"
    r"|\Ax-(?:host|content-type)\Z"
)
_HARMLESS: Final = frozenset({"idempotency-key", "fastly-soft-purge", "soft-purge", "x-api-key"})
# Signs that a path is a pattern. URL encoders write `*` as `%2A`, `+` as `%2B` and `$` as `%24`.
_PATTERN_SIGN: Final = re.compile(r"\*|%2A|\.(?:\+|%2B)|(?:\$|%24)\Z", re.IGNORECASE)
_REGEX_SYNTAX: Final = re.compile(r"[*+(\[{|^$\\]|%(?:2[48AB]|5[BCE]|7[BC])", re.IGNORECASE)
_PLAIN_TAG: Final = re.compile(r"[^*+?()\[\]^$\\]+")


class PurgeRequest(NamedTuple):
    """
    The responses that a PURGE request selects.

    If there are `tags`, they apply to all hosts and paths, because applications send such requests
    to the cache's own address. Otherwise `path` is a path pattern, as in a route.
    """

    tags: tuple[str, ...] = ()
    path: str = ""
    all_hosts: bool = False


def parse_purge_request(path: str, headers: Sequence[tuple[str, str]]) -> PurgeRequest:
    """Interpret a PURGE request. Raise ApiProblem if Accord cannot do what it asks for."""
    tags: list[str] = []
    is_regex = everything = False
    for given, value in headers:
        name = given.lower().replace("_", "-")
        if name == _MAGENTO_HEADER and value == ".*":
            everything = True
        elif name == _MAGENTO_HEADER or name in _TAG_HEADERS:
            tags += _parse_tag_header(name, value)
        elif name in _METHOD_HEADERS and value.lower() in ("default", "exact", "regex"):
            is_regex = is_regex or value.lower() == "regex"
        elif _SELECTING.search(name) and name not in _HARMLESS:
            header = truncate_for_error(given)
            detail = f"the header {header} is not supported in a PURGE request, so nothing was purged"
            raise BadRequest(detail, _HINT)
    if everything:
        return PurgeRequest(path="/", all_hosts=True)
    if tags:
        return PurgeRequest(tuple(dict.fromkeys(tags)))
    if is_regex or _PATTERN_SIGN.search(path):
        return PurgeRequest(path=_enclosing_directory(path))
    return PurgeRequest(path=f"={path}")


def _parse_tag_header(name: str, value: str) -> list[str]:
    """Return the tags in a header. Raise ApiProblem if it has none, or an unknown kind of pattern."""
    listed = _MAGENTO_TAG.sub(r"\1", value) if name == _MAGENTO_HEADER else value
    tags = listed.replace(",", " ").replace("|", " ").split()
    is_pattern = name == _MAGENTO_HEADER and _MAGENTO_TAG.sub("", value).strip("|")
    if is_pattern or not tags or not all(map(_PLAIN_TAG.fullmatch, tags)):
        raise BadRequest(f"the header {name} is not a list of tags, so nothing was purged", _HINT)
    return tags


def _enclosing_directory(pattern: str) -> str:
    """Return a directory that contains every path that a wildcard or regular expression matches."""
    if "|" in pattern or "%7C" in pattern.upper():
        return "/"
    literal = _REGEX_SYNTAX.split(pattern, 1)[0]
    return literal[: literal.rfind("/") + 1] or "/"
