"""rewrite: changing the path and host sent to the backend."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.errors import ClientError, OperatorError
from lb.http.paths import normalise_path
from lb.testing import call, make

PLUGIN = Path(__file__).parents[2] / "plugins" / "rewrite.py"


@pytest.mark.parametrize(
    ("config", "target", "becomes"),
    [
        ({"strip_prefix": "/api"}, "/api/v1?x=1", "/v1?x=1"),
        ({"strip_prefix": "/api/"}, "/api", "/"),
        ({"strip_prefix": "/api"}, "/apis", "/apis"),
        ({"strip_prefix": "/api"}, "/api?q", "/?q"),
        ({"add_prefix": "/v2"}, "/a", "/v2/a"),
        ({"strip_prefix": "/a", "add_prefix": "/b"}, "/a/c", "/b/c"),
        ({"match": r"^/u/(\d+)(.*)", "to": r"/user?id=\1&rest=\2"}, "/u/7/x", "/user?id=7&rest=/x"),
        ({"match": "^/no", "to": "/yes"}, "/other", "/other"),
        ({"match": "^/a/(.*)", "to": r"/\1"}, "/a/b", "/b"),
        ({"match": "^/a(/.*)", "to": r"/\1"}, "/a/b", "/b"),
        ({"match": "^/api/", "to": "/"}, "/%61pi/x", "/"),
        ({"strip_prefix": "/api"}, "/%61pi/x", "/x"),
        ({"strip_prefix": "/api"}, "/x/../api/y", "/y"),
        ({"strip_prefix": "/api"}, "/api//evil.example", "/evil.example"),
        ({"strip_prefix": "/caf%c3%a9"}, "/caf%C3%A9/x", "/x"),
        ({"strip_prefix": "/api"}, "/x/../%61", "/x/../%61"),
        ({"strip_prefix": "/a", "add_prefix": "/b"}, "/a", "/b"),
    ],
)
def test_path_is_rewritten(config: dict[str, Any], target: str, becomes: str) -> None:
    sent = call(PLUGIN, f"GET {target}", config=config).sent
    assert sent is not None
    assert sent.target == becomes


def test_host_is_rewritten() -> None:
    sent = call(PLUGIN, "GET /", config={"host": "inner.example:81"}).sent
    assert sent is not None
    assert sent.host == "inner.example:81"
    assert sent.target == "/"


@pytest.mark.parametrize(
    ("to", "target"), [(r"/..\1", "/u/x"), (r"/%\1", "/u/x"), (r"\1", "/u"), (r"/%00\1", "/u"), ("/ ", "/u")]
)
def test_invalid_rewritten_path_returns_400(to: str, target: str) -> None:
    outcome = call(PLUGIN, f"GET {target}", config={"match": "^/u(.*)", "to": to})
    assert outcome.got.status == 400


SEGMENTS = st.lists(st.sampled_from(["a", "api", "%61pi", "..", ".", "", "%2e%2E", "b%2Fc"]), max_size=6)


@given(SEGMENTS)
def test_rewritten_path_cannot_escape_the_prefix(segments: list[str]) -> None:
    path = "/" + "/".join(segments)
    try:
        seen = normalise_path(path)
    except ClientError:
        return  # Such a path is rejected before it reaches the plugin.
    sent = call(PLUGIN, f"GET {path}", config={"strip_prefix": "/api", "add_prefix": "/v2"}).sent
    assert sent is not None
    assert normalise_path(sent.target).startswith("/v2")
    inside = seen == "/api" or seen.startswith("/api/")
    assert normalise_path(sent.target) == "/v2" + (seen[4:] if inside else seen)


def test_asterisk_target_is_forwarded_unchanged() -> None:
    sent = call(PLUGIN, "OPTIONS *", config={"strip_prefix": "/api"}).sent
    assert sent is not None
    assert sent.target == "*"


@pytest.mark.parametrize(
    ("config", "says"),
    [
        ({}, "is configured"),
        ({"match": "("}, "must be set together"),
        ({"match": "(", "to": ""}, "not a regular expression"),
        ({"match": "a", "to": r"\3"}, "not a regular expression"),
        ({"match": "a", "to": "/b", "strip_prefix": "/x"}, "remove those settings"),
        ({"match": "a", "to": "b"}, 'write "/b"'),
        ({"strip_prefix": "x"}, "is not a path"),
        ({"host": "a b"}, "is not a valid host"),
    ],
)
def test_invalid_config_is_refused(config: dict[str, Any], says: str) -> None:
    with pytest.raises(OperatorError, match=says):
        make(PLUGIN, config)
