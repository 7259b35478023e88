"""Each rewrite rule gets the normalised result of the rule before it."""

from __future__ import annotations

import pytest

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
        ([regex("^/a/(.*)", r"/b?p=\1"), regex(r"^/b\?p=(.*)", r"/c/\1")], "/a/d", "/c/d"),
        ([regex(r"^/a\?p=(.*)", r"/\1"), strip("/v1")], "/a?p=%761/b", "/b"),
    ],
)
def test_rules_apply_in_order(rules: list[PathRewriteRule], target: str, expected: str) -> None:
    assert rewritten_target(rules, target) == expected
