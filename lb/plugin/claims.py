"""
Finds claims, and compares their values with those that an access rule allows.

This runs for every request that has a rule, so it is compiled. Claims come from plugins, and can have
any type.
"""

# Compiled: it runs for requests with a token.

import json
from collections.abc import Mapping
from typing import Final

_SPACE_SEPARATED: Final = (("scope",), ("scp",))  # RFC 8693 4.2; Microsoft Entra ID calls it `scp`.

ClaimPath = tuple[str, ...]


def first_unmet(claims: object, conditions: tuple[tuple[ClaimPath, tuple[str, ...]], ...]) -> int:
    """Return the index of the first condition that `claims` do not meet, or -1. See `Condition`."""
    for index, (path, allowed) in enumerate(conditions):
        if not _has_allowed_value(claims, path, allowed):
            return index
    return -1


def _has_allowed_value(claims: object, path: ClaimPath, allowed: tuple[str, ...]) -> bool:
    """Whether a claim that `path` names has one of the allowed values."""
    for _, values in find_claim(claims, path):
        for each in allowed:
            if first_match(values, each):
                return True
    return False


def find_claim(table: object, path: ClaimPath, above: ClaimPath = ()) -> list[tuple[ClaimPath, list[str]]]:
    """Return the place and the values of each claim that `path` names. A dot may also separate two names."""
    if not path:
        is_spaced = isinstance(table, str) and above in _SPACE_SEPARATED
        return [(above, str(table).split() if is_spaced else _values_as_text(table))]
    found: list[tuple[ClaimPath, list[str]]] = []
    if isinstance(table, dict) or isinstance(table, Mapping):  # noqa: SIM101  # The first test is faster.
        name = first = path[0]
        below = path[1:]
        while True:
            if name in table:
                found += find_claim(table[name], below, above + (name,))  # noqa: RUF005  # This is faster.
            dot = name.rfind(".")
            if dot < 0:
                break
            name, below = first[:dot], (first[dot + 1 :], *path[1:])
    return found


def first_match(values: list[str], allowed: str) -> str:
    """Return the first of `values` that matches an allowed value, or "". A leading `*` matches any prefix."""
    is_pattern = allowed.startswith("*")
    for each in values:
        if each.endswith(allowed[1:]) if is_pattern else each == allowed:
            return each
    return ""


def _values_as_text(claim: object) -> list[str]:
    """Return a claim's strings, and its numbers and booleans as JSON writes them."""
    texts = []
    for each in claim if isinstance(claim, (list, tuple, set, frozenset)) else [claim]:
        if isinstance(each, str):
            if each:
                texts.append(each)
        elif isinstance(each, (int, float)):
            texts.append(json.dumps(each))
    return texts
