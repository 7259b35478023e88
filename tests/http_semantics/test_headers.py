"""`Headers` behaves like a plain list of names and values, despite its name mask and line index."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.http.header_lists import CookieFilter
from lb.http.header_policy import punctuation_to_dashes
from lb.http.headers import REQUEST_READ_ONLY, HeaderChanges, Headers, PrivateCookies
from lb.http.message import ANY_NAME, cookie_value, name_hash_bits
from lb.plugin.logins import set_or_remove

# Several names have the same length and first letter, or differ only in case or punctuation.
NAMES = st.sampled_from(["a", "A", "b", "x-ab", "X-Ab", "x-bb", "x_ab", "x.ab", "x-abc", "^ab", "~ab", "1"])
VALUES = st.text("a: \t\xa0\x85\xe9", max_size=5)
OPERATIONS = st.tuples(st.sampled_from(["all", "set", "append", "remove", "rename"]), NAMES, NAMES, VALUES)

Pairs = list[tuple[str, str]]
RECEIVED = st.lists(st.tuples(NAMES, VALUES), max_size=8)


def headers_of(received: Pairs, *, has_mask: bool = False, lower_case: bool = False) -> Headers:
    lines = "".join(f"\r\n{name}:{value}" for name, value in received).encode("latin-1")
    mask = 0 if has_mask else ANY_NAME
    for name, _ in received:
        mask |= name_hash_bits(ord(name[0]), ord(name[-1]), len(name))
    return Headers(lines + b"\r\n", lines, REQUEST_READ_ONLY, False, mask, lower_case)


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


@given(RECEIVED, st.lists(OPERATIONS, max_size=10), st.booleans(), st.booleans())
def test_operations_match_a_list_of_pairs(
    received: Pairs, operations: list[tuple[str, str, str, str]], has_mask: bool, lower_case: bool
) -> None:
    received = [(name.lower() if lower_case else name, value) for name, value in received]
    headers = headers_of(received, has_mask=has_mask, lower_case=lower_case)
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


@given(
    received=RECEIVED,
    remove=st.lists(NAMES, max_size=2),
    rename=st.dictionaries(NAMES, NAMES, max_size=1),
    replace=st.dictionaries(NAMES, st.none() | VALUES, max_size=2),
    append=st.dictionaries(NAMES, VALUES, max_size=2),
    flags=st.tuples(st.booleans(), st.booleans(), st.booleans()),
)
def test_prepared_changes_match_single_changes(
    received: Pairs,
    remove: list[str],
    rename: dict[str, str],
    replace: dict[str, str | None],
    append: dict[str, str],
    flags: tuple[bool, bool, bool],
) -> None:
    has_mask, lower_case, is_searched = flags
    received = [(name.lower() if lower_case else name, value) for name, value in received]
    expected, headers = headers_of(received), headers_of(received, has_mask=has_mask, lower_case=lower_case)
    for name in remove:
        expected.remove(name)
    for name, to in rename.items():
        expected.rename(name, to)
    for name, value in replace.items():
        set_or_remove(expected, name, value)
    for name, text in append.items():
        expected.append(name, text)
    for name, _ in received if is_searched else ():
        assert name in headers

    headers.apply(HeaderChanges(remove, rename, replace, append))

    assert (headers.forwarded, headers.changed) == (expected.forwarded, expected.changed)
    assert headers.claimed == expected.claimed
    for name in (*expected.claimed, *dict(received)):
        assert headers.all(name) == expected.all(name)


@pytest.mark.parametrize(
    ("name", "value"),
    [("a b", "1"), ("a", "1\r\nb: 2"), ("a", "\x7f"), ("a", "\N{EURO SIGN}"), ("Host", "a")],
)
def test_invalid_change_is_rejected_when_it_is_prepared(name: str, value: str) -> None:
    with pytest.raises(ValueError, match=r"not a valid header name|not allowed in a header|Accord manages"):
        HeaderChanges(set={name: value})


def test_prepared_change_cannot_write_a_read_only_header() -> None:
    changes = HeaderChanges(set={"X-Real-IP": "192.0.2.1"})  # A response may have it.

    with pytest.raises(ValueError, match="Accord manages this header"):
        headers_of([]).apply(changes)


COOKIE_PIECES = st.sampled_from(["id", "key", "other", "=", "=", ";", "; ", " ", "\t", "\xa0", "1"])


@given(st.lists(st.lists(COOKIE_PIECES, max_size=12).map("".join), max_size=3))
def test_private_cookies_are_read_like_others_and_then_removed(values: list[str]) -> None:
    names = ("id", "key")
    headers = headers_of([("Cookie", value) for value in values])
    pairs = [pair.strip(" \t") for value in values for pair in value.split(";")]
    block = headers.forwarded + b"\r\n"
    found = {name: cookie_value(block, name.encode()) for name in names}

    cookies = PrivateCookies(headers, CookieFilter(names))
    cookies.remove()

    assert cookies.values == {
        name: each.decode("latin-1") for name, each in found.items() if each is not None
    }
    remaining = [pair.strip(" \t") for value in headers.all("cookie") for pair in value.split(";")]
    assert remaining == [pair for pair in pairs if pair.partition("=")[0].strip() not in names]
    assert headers.claimed == ("cookie",)


def test_cookie_with_a_disguised_prefix_is_removed_but_not_read() -> None:
    headers = headers_of([("Cookie", "a=1; \xa0__Host-id=2")])

    cookies = PrivateCookies(headers, CookieFilter(["__Host-id"]))
    cookies.remove()

    assert (cookies.values, headers.all("cookie")) == ({}, ["a=1"])
