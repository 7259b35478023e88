"""Path normalization, which prevents alternative spellings from bypassing rules."""

import pytest
from hypothesis import given, reject, settings
from hypothesis import strategies as st

from lb.errors import ClientError
from lb.http.paths import (
    _escape_table,
    is_ambiguous_path,
    is_restructured,
    normalise_aggressively,
    normalise_path,
    path_readings,
)
from lb.http.routes.route_patterns import normalise_path_pattern
from lb.http1.parser import parse_request_head


@pytest.mark.parametrize(
    ("path", "normal"),
    [
        ("/", "/"),
        ("/a/b", "/a/b"),
        ("/a/", "/a/"),
        ("/%61%2D%2e%5f%7E%41%39", "/a-._~A9"),
        ("/%2f%3a%c3%a9%20", "/%2F%3A%C3%A9%20"),  # Reserved: only the hex case changes.
        ("/%2561%252e/x", "/%2561%252e/x"),  # decoded once, never twice
        ("//", "/"),
        ("//a///b//", "/a/b/"),
        ("/a/./b", "/a/b"),
        ("/a/.", "/a/"),
        ("/./", "/"),
        ("/a/..", "/"),
        ("/a/../", "/"),
        ("/a/b/../c", "/a/c"),
        ("/a/b/..", "/a/"),
        ("/a/%2e%2E/b", "/b"),
        ("/a/.%2e/b", "/b"),
        ("/a/.../b", "/a/.../b"),
        ("/.well-known/x", "/.well-known/x"),
        ("/a..", "/a.."),
        ("/a;v=1/b", "/a;v=1/b"),
        ("/a;v=1/../b", "/b"),
        ("/a%2Fb", "/a%2Fb"),
        ("/a%2Fb/c/../d", "/a%2Fb/d"),
        ("/caf%C3%A9%20x/../b", "/b"),
        ("/100%25/../b", "/b"),
        ("/a/..%20b", "/a/..%20b"),
        ("/a\\b", "/a\\b"),
    ],
)
def test_paths_are_normalized(path: str, normal: str) -> None:
    assert normalise_path(path) == normal


@pytest.mark.parametrize(
    "path",
    [
        "",
        "*",
        "a/b",
        "/..",
        "/../a",
        "/a/../..",
        "/a/../../b",
        "/%2e%2e/a",
        "//..",
        "/a//../b",  # "/b" to one server, "/a/b" to another
        "/a%00b",
        "/%00",
        "/a/..%2fb",
        "/a/..%2Fb",
        "/a%2f..",
        "/a%2f../b",
        "/a%5c..%5cb",
        "/a/%2e%2e%5cb",
        "/a\\..\\b",
        "/..\\a",
        "/a/..;/b",
        "/a/..;x=1/b",
        "/a/.;/b",
        "/a/%2e%2e;/b",
        "/a/b;x%2f..",
        "/a/.%5C;",
        *(f"/a{separator}b/../c" for separator in ("%2f", "%5C", "\\", "%252F", "%C0%AF", "%3F", "%23")),
        *(f"/a/{nameless}/../c" for nameless in (";b", "%3Bb", "%20", "...", "%252e")),
        *(f"/a/{parent}/c" for parent in ("%252e%252e", "..%20", "%09..", "..%3Bb", "..%3F", ".%C0%AE")),
        "/a/b/%2e%2e/../c",
        "/a/%2e/../c",
        "/%",
        "/100%",
        "/%4",
        "/%zz",
        "/%%32%65",
    ],
)
def test_invalid_paths_return_400(path: str) -> None:
    with pytest.raises(ClientError) as refused:
        normalise_path(path)

    assert refused.value.status == 400


@pytest.mark.parametrize(
    ("path", "reason"),
    [
        ("/../a", "above the root"),
        ("/a//../b", "after an empty segment"),
        ("/a%2Fb/../c", "after a segment that a backend could split"),
    ],
)
def test_error_says_why_dot_segments_cannot_be_resolved(path: str, reason: str) -> None:
    with pytest.raises(ClientError, match=reason):
        normalise_path(path)


def test_escape_table_has_every_spelling_of_every_byte() -> None:
    table = _escape_table("J")

    assert len(table) == 22 * 22
    assert [table[digits] for digits in ("4a", "4A", "a4", "fF")] == ["J", "J", "%A4", "%FF"]


PIECES = st.lists(
    st.sampled_from([*"//qb.%;\\", "..", "/../", "/./", "%2e", "%2F", "%5c", "%41", "%7e", "%c3"]),
    max_size=12,
).map(lambda pieces: "/" + "".join(pieces))


@settings(max_examples=500)
@given(path=PIECES)
def test_normalized_path_invariants(path: str) -> None:
    try:
        normal = normalise_path(path)
    except ClientError:
        reject()
    assert normal.startswith("/")
    assert "//" not in normal
    assert not {".", ".."} & set(normal.split("/"))
    assert normalise_path(normal) == normal
    assert normalise_path(path.replace("q", "%71")) == normal


@settings(max_examples=500)
@given(path=PIECES, query=st.sampled_from(["", "?", "?next=//a/../b;%41"]))
def test_normal_flag_is_set_only_for_normalized_paths(path: str, query: str) -> None:
    data = f"GET {path}{query} HTTP/1.1\r\nHost: a\r\n\r\n".encode()
    if parse_request_head(data, None, 1000, 10).normalised:
        assert normalise_path(path) == path


def test_common_paths_are_flagged_as_normal_by_the_parser() -> None:
    for target in ("/", "/a/b.c", "/a/?q=%41", "/a?b=//c/../d;e"):
        data = f"GET {target} HTTP/1.1\r\nHost: a\r\n\r\n".encode()
        assert parse_request_head(data, None, 1000, 10).normalised


@settings(max_examples=300)
@given(segments=st.lists(st.sampled_from(["a", "b", ".", ".."]), max_size=10), is_directory=st.booleans())
def test_dot_segments_are_resolved_as_the_rfc_does(segments: list[str], is_directory: bool) -> None:
    """RFC 3986, 5.2.4, except that paths above the root are rejected."""
    path = "/" + "/".join(segments) + ("/" if is_directory and segments else "")
    resolved: list[str] = []
    for one in segments:
        if one == ".." and not resolved:
            with pytest.raises(ClientError):
                normalise_path(path)
            return
        if one == "..":
            resolved.pop()
        elif one != ".":
            resolved.append(one)
    ends_open = bool(segments) and (is_directory or segments[-1] in (".", ".."))

    assert normalise_path(path) == "/" + "".join(f"{one}/" for one in resolved)[: None if ends_open else -1]


def test_route_patterns_are_normalized() -> None:
    assert normalise_path_pattern(None) is None
    assert normalise_path_pattern("/") == "/"
    assert normalise_path_pattern("//") == "/"
    assert normalise_path_pattern("/v1//") == "/v1"
    assert normalise_path_pattern("=/v1/") == "=/v1/"
    assert normalise_path_pattern("~^/v1/") == "~^/v1/"
    with pytest.raises(ClientError):
        normalise_path_pattern("/..")


def test_dot_segments_and_a_leading_double_slash_restructure_a_path() -> None:
    restructured, others = ["//", "//a/b", "/a/./b", "/a/%2e%2E"], ["/", "/a//b", "/.a/b..", "/%61"]

    assert [path for path in restructured + others if is_restructured(path)] == restructured


@pytest.mark.parametrize("path", ["/", "/a.b/.c", "/caf%C3%A9", "/my%20files/a%40b"])
def test_ordinary_path_has_one_reading(path: str) -> None:
    assert not is_ambiguous_path(path)
    assert path_readings(path) == (path,)


@pytest.mark.parametrize(
    ("path", "others"),
    [
        ("/a./b", {"/a/b"}),
        ("/a/b.", {"/a/b"}),
        ("/a%2F/b", {"/a/b"}),  # Repeated slashes are merged.
        ("/%2Fa", {"/a", "/"}),  # A URL parser takes `//a` for a host without a path.
        ("/a/%252E/b", {"/a/b"}),  # No dot segment is left.
        ("/a%E0%80%AFb%2F", {"/a/b%2F", "/a%E0%80%AFb/", "/a/b/"}),
        ("/a%20./b", {"/a%20/b", "/a/b"}),
        ("/a%20/b%09", {"/a%20/b", "/a/b%09", "/a/b"}),  # Some servers remove spaces, but not tabs.
    ],
)
def test_readings_of_an_ambiguous_path(path: str, others: set[str]) -> None:
    first, *rest = path_readings(path)

    assert (first, set(rest)) == (path, others)


def test_long_path_may_have_fewer_readings() -> None:
    long_name, mixed = "/" + "a" * 4000, "%2Fb%5Cc\\d%09e."

    assert len(path_readings(long_name + "%2Fb")) == 2
    assert len(path_readings("/a" + mixed)) == 32
    with pytest.raises(ClientError, match="too many ways"):
        path_readings(long_name + mixed)


@pytest.mark.parametrize(
    ("path", "plain"),
    [
        ("/a%252Fb/%2561", "/a/b/a"),
        ("/a./b", "/a/b"),
        ("/a/b..", "/a/b"),
        ("/a%20/b", "/a/b"),
        ("/a/b%09", "/a/b"),
        ("/a%20b%2Fc%09d", "/a%20b/c%09d"),
        ("/a%2Fb/5%25/10%", "/a/b/5%25/10%"),  # A cache purge may compare a malformed path.
    ],
)
def test_aggressive_form_of_a_path(path: str, plain: str) -> None:
    assert normalise_aggressively(path) == plain
