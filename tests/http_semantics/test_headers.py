"""`Headers` behaves like a plain list of names and values, despite its name mask and line index."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.http.header_policy import punctuation_to_dashes
from lb.http.headers import REQUEST_READ_ONLY, Headers
from lb.http.message import ANY_NAME, name_hash_bits

# Several names have the same length and first letter, or differ only in case or punctuation.
NAMES = st.sampled_from(["a", "A", "b", "x-ab", "X-Ab", "x-bb", "x_ab", "x.ab", "x-abc", "^ab", "~ab", "1"])
VALUES = st.text("a: \t\xa0\x85\xe9", max_size=5)
OPERATIONS = st.tuples(st.sampled_from(["all", "set", "append", "remove", "rename"]), NAMES, NAMES, VALUES)

Pairs = list[tuple[str, str]]


def without_lookalikes(pairs: Pairs, name: str) -> Pairs:
    def dashed(text: str) -> bytes:
        return punctuation_to_dashes(text.lower().encode())

    return [pair for pair in pairs if pair[0].lower() == name.lower() or dashed(pair[0]) != dashed(name)]


def apply_to_list(pairs: Pairs, operation: str, name: str, to: str, value: str) -> Pairs:
    """Return the result of an operation, not counting the removal of look-alikes."""
    found = [index for index, pair in enumerate(pairs) if pair[0].lower() == name.lower()]
    if operation == "rename":
        return [(to, pair[1]) if index in found else pair for index, pair in enumerate(pairs)]
    if operation == "append":
        return [*pairs, (name, value)]
    result = [pair for index, pair in enumerate(pairs) if index not in found]
    if operation == "set":
        result.insert(found[0] if found else len(result), (name, value))
    return result


@given(st.lists(st.tuples(NAMES, VALUES), max_size=8), st.lists(OPERATIONS, max_size=10), st.booleans())
def test_operations_match_a_list_of_pairs(
    received: Pairs, operations: list[tuple[str, str, str, str]], has_mask: bool
) -> None:
    lines = "".join(f"\r\n{name}:{value}" for name, value in received).encode("latin-1")
    mask = 0 if has_mask else ANY_NAME
    for name, _ in received:
        mask |= name_hash_bits(ord(name[0]), ord(name[-1]), len(name))
    headers = Headers(lines + b"\r\n", lines, REQUEST_READ_ONLY, False, mask)
    pairs = [(name, value.strip(" \t")) for name, value in received]
    has_lookalikes = any(not name.replace("-", "a").isalnum() for name, _ in received)
    for operation, name, to, value in operations:
        if operation != "all":
            arguments = {"remove": (), "rename": (to,)}.get(operation, (value,))
            getattr(headers, operation)(name, *arguments)
            if has_lookalikes:
                pairs = without_lookalikes(pairs, name)
                pairs = without_lookalikes(pairs, to) if operation == "rename" else pairs
            pairs = apply_to_list(pairs, operation, name, to, value.strip(" \t"))
        assert list(headers) == pairs
        for wanted in (name, to):
            values = [value for other, value in pairs if other.lower() == wanted.lower()]
            assert headers.all(wanted) == values
            assert headers.get(wanted) == next(iter(values), None)
            assert (wanted in headers) == bool(values)


@pytest.mark.parametrize("name", ["", "a: b", "a\r\nb", "\N{KELVIN SIGN}", "?"])
def test_invalid_name_is_absent_and_cannot_be_written(name: str) -> None:
    lines = b"\r\na: b: c\r\nk: 1"
    headers = Headers(lines + b"\r\n", lines)
    assert headers.all(name) == []
    with pytest.raises(ValueError, match="not a valid header name"):
        headers.set(name, "1")
