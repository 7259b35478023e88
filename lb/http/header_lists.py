"""
Header values that are lists, read at a cost that does not depend on the number of items.

One header can hold tens of thousands of items, and each step of a Python loop costs as much as
hundreds of ordinary bytes. So these functions either limit the number of items that they examine
one by one, or leave the search to the regular expression engine.
"""

import re
from collections.abc import Collection
from functools import lru_cache
from typing import Final

LIST_ITEMS_MAX: Final = 64  # Browsers send up to 10 in Accept, and container registry clients 20.
COOKIES_MAX: Final = 256  # Browsers store up to 180 cookies per site.
COOKIE_NAMES_MAX: Final = 256  # Compiled patterns. The names come from the config.


def split_list_header(values: list[bytes]) -> list[bytes]:
    """
    Return the first `LIST_ITEMS_MAX` items of a comma-separated header, stripped and in lower case.

    `values` holds one value per header line. Later items are ignored, so use this only for
    preferences such as Accept, where an ignored item cannot bypass a check.
    """
    items = b",".join(values).split(b",", LIST_ITEMS_MAX)[:LIST_ITEMS_MAX]
    return [item.strip(b" \t").lower() for item in items]


def find_cookie(values: list[bytes], name: bytes) -> bytes | None:
    """Return the value of the first cookie `name` in the values of Cookie headers, or None."""
    cookies = b";" + b";".join(values)
    found = _cookie_pattern(name).search(cookies) if name in cookies else None
    return None if found is None else found[1].strip(b" \t")


@lru_cache(maxsize=COOKIE_NAMES_MAX)
def _cookie_pattern(name: bytes) -> re.Pattern[bytes]:
    return re.compile(rb";[ \t]*+%b[ \t]*+=([^;]*)" % re.escape(name))


def split_cookies(values: list[str]) -> list[str]:
    """
    Return the `name=value` pairs in the values of Cookie headers, without stripping them.

    If there are more than `COOKIES_MAX`, one last item holds all the others, with their semicolons.
    """
    return ";".join(values).split(";", COOKIES_MAX) if values else []


def remove_cookies(values: list[str], names: Collection[str]) -> str | None:
    """Return one Cookie value without the cookies in `names`, as `CookieFilter.remove_from` does."""
    return CookieFilter(names).remove_from(values, {})


class CookieFilter:
    """A set of cookie names, prepared so that they are quickly removed from Cookie headers."""

    __slots__ = ("_names", "_shortest")

    def __init__(self, names: Collection[str]) -> None:
        self._names = set(names)
        self._shortest = min([len(name) for name in names], default=0)

    def remove_from(self, values: list[str], removed: dict[str, str]) -> str | None:
        """
        Return one Cookie value without these cookies, or None if no cookie remains.

        The first value of each removed cookie is stored in `removed`. The cookies after the first
        `COOKIES_MAX` are not read, and are removed together if a name occurs among them.
        """
        if not values:
            return None
        text = values[0] if len(values) == 1 else "; ".join(values)
        kept: list[str] = []
        kept_from = at = count = 0
        while at <= len(text):
            end = text.find(";", at)
            if end >= 0 and count == COOKIES_MAX:
                end, is_removed = len(text), self._occur_in(text[at:])
            else:
                end = len(text) if end < 0 else end
                is_removed = self._take(text, at, end, removed)
            if is_removed:
                if kept_from < at:
                    kept.append(text[kept_from : at - 1].strip(" \t"))
                kept_from = end + 1
            at, count = end + 1, count + 1
        if kept_from <= len(text):
            kept.append(text[kept_from:].strip(" \t"))
        return "; ".join(kept) if kept else None

    def _occur_in(self, text: str) -> bool:
        return any(name in text for name in self._names)

    def _take(self, text: str, at: int, end: int, removed: dict[str, str]) -> bool:
        """Whether the pair between two offsets must be removed. If so, also store its value."""
        equals = text.find("=", at, end)
        name_end = end if equals < 0 else equals
        if name_end - at < self._shortest:
            return False
        written = text[at:name_end]
        name = written.strip()
        if name not in self._names:
            return False
        # Some backends ignore other whitespace, so such a cookie is removed too. It must not be read,
        # because a browser does not apply the rules of `__Host-` to its name.
        if equals >= 0 and name not in removed and written.strip(" \t") == name:
            removed[name] = text[equals + 1 : end].strip(" \t")
        return True
