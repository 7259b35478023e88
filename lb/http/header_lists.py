"""
Header values that are lists, read at a cost that does not depend on the number of items.

One header can hold tens of thousands of items, and each step of a Python loop costs as much as
hundreds of ordinary bytes. So these functions either limit the number of items that they examine
one by one, or leave the search to the regular expression engine.
"""

from __future__ import annotations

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
    """
    Return one Cookie value without the cookies in `names`, or None if no cookie remains.

    The cookies after the first `COOKIES_MAX` are removed together if a name occurs among them.
    """
    remaining = [
        pair.strip()
        for pair in split_cookies(values)
        if pair.partition("=")[0].strip() not in names
        and not (";" in pair and any(name in pair for name in names))
    ]
    return "; ".join(remaining) if remaining else None
