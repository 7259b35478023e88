"""A rewrite rule changes only what it says, and gets the normalised result of the rule before it."""

from urllib.parse import parse_qsl, unquote

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.http.rewriting import PathRewriteRule, rewritten_target


def strip(prefix: str) -> PathRewriteRule:
    return PathRewriteRule(prefix, None, None, None)


def regex(match: str, to: str) -> PathRewriteRule:
    return PathRewriteRule(None, None, match, to)


@pytest.mark.parametrize(
    ("rules", "target", "expected"),
    [
        ([strip("/v1")], "/v2/%61?", "/v2/%61?"),
        ([strip("/v1")], "/v1/a;b?c", "/a;b?c"),
        ([strip("/v1")], "/v1;x/a;b?c", "/a?c"),
        ([strip("/%7Eann/")], "/~ann/a", "/a"),
        ([regex("^/a$", "/b")], "/a?", "/b"),
        ([regex("^/a(.*)", r"/\1")], "/a/b", "/b"),
        ([regex("^/a/(.*)", r"/b?p=\1"), regex("^/b$", "/c")], "/a/d", "/c?p=d"),
        ([regex("^/a/(.*)", r"/%761/\1"), strip("/v1")], "/a/b", "/b"),
        ([regex("^/(?P<page>a)(x)?", r"/\g<page>\2\g<1>0\g<0>")], "/a", "/aa0/a"),
    ],
)
def test_rules_apply_in_order(rules: list[PathRewriteRule], target: str, expected: str) -> None:
    assert rewritten_target(rules, target) == expected


@pytest.mark.parametrize(
    ("to", "with_query", "without_query"),
    [
        (r"/b/\1", "/b/c?x=1&&y", "/b/c"),
        (r"/b/\1?", "/b/c", "/b/c"),
        (r"/b?p=\1", "/b?p=c", "/b?p=c"),
        (r"/b?p=\1&{query}", "/b?p=c&x=1&&y", "/b?p=c"),
        (r"/b?{query}&p=\1", "/b?x=1&&y&p=c", "/b?p=c"),
    ],
)
def test_the_query_is_kept_unless_the_replacement_has_one(
    to: str, with_query: str, without_query: str
) -> None:
    rules = [regex("^/a/(.*)$", to)]

    assert [rewritten_target(rules, each) for each in ("/a/c?x=1&&y", "/a/c")] == [with_query, without_query]


TEXT = st.lists(st.sampled_from([*"a&;=+", "%26", "%3F", "%23", "/b"]), max_size=6).map("".join)


@given(TEXT, TEXT, st.sampled_from(["^/a/[^/]+/(.*)", "^/a/([^/]+)$", "/b(.*)"]))
def test_the_query_never_changes_the_path(name: str, query: str, match: str) -> None:
    rules = [regex(match, r"/c/\1/d")]

    assert rewritten_target(rules, f"/a/x{name}?{query}").partition("?")[0] == rewritten_target(
        rules, f"/a/x{name}"
    )


@given(TEXT)
def test_text_from_the_path_stays_within_its_parameter(name: str) -> None:
    query = rewritten_target([regex("^/(.*)", r"/show?page=\1&role=guest")], f"/x{name}").partition("?")[2]

    assert parse_qsl(query.replace(";", "&")) == [("page", unquote(f"x{name}")), ("role", "guest")]
