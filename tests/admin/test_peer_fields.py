"""Calls between members keep their field names, while the admin API shows the public ones."""

from __future__ import annotations

import pytest
from admin_harness import AdminHarness

from lb.admin.peer_field_names import to_public_field_names, wrap_with_peer_field_names
from lb.support.json_types import JsonDict


@pytest.mark.parametrize(
    ("method", "public", "sent"),
    [
        (
            "view",
            {"backends": {"reason": {"reason": "down"}, "why": {"reason": ""}}},
            {"backends": {"reason": {"why": "down"}, "why": {"why": ""}}},
        ),
        (
            "view",
            {"upstreams": {"app": {"a": {"reason": "down"}}}},
            {"upstreams": {"app": {"a": {"why": "down"}}}},
        ),
        ("summary", {"not_ready_reason": "stopping"}, {"unready": "stopping"}),
        (
            "clients",
            {"clients": [{"requests_per_s": 2, "failures_per_s": 1}]},
            {"clients": [{"per_s": 2, "failing_per_s": 1}]},
        ),
        (
            "exchange",
            {"outcome": "ok", "reason": "a", "tries": [{"duration_ms": 1, "outcome": "ok"}]},
            {"end": "ok", "because": "a", "tries": [{"ms": 1, "end": "ok"}]},
        ),
        (
            "exchange",
            {"routes": [{"reason": "a"}], "candidates": [{"reason": "b"}]},
            {"routes": [{"why": "a"}], "candidates": [{"why": "b"}]},
        ),
        ("exchange", {"tries": None, "error": "x"}, {"tries": None, "error": "x"}),
        ("standing", {"reason": "a"}, {"reason": "a"}),
    ],
)
async def test_fields_are_translated_both_ways(method: str, public: JsonDict, sent: JsonDict) -> None:
    async def handler(_: object, __: JsonDict) -> JsonDict:
        return public

    assert await wrap_with_peer_field_names(method, handler)(None, {}) == sent
    assert to_public_field_names(method, sent) == public


def test_api_shows_public_names_for_another_member(admin_api: AdminHarness) -> None:
    admin_api.instance.cluster.add_fake_member("b")
    admin_api.instance.cluster.said = {"summary": {"b": {"unready": "stopping"}}}

    members = admin_api.get("/v1/overview?view=cluster").plain["members"]

    assert members["b"] == {"not_ready_reason": "stopping"}
