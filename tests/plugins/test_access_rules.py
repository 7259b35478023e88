"""Access rules, and the reduction of claims to what the rules need."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.plugin import AccessRule, Identity
from lb.plugin.identity import claims_for_rules, without_unverified_email
from lb.testing import call

CLAIMS = {
    "email": "ann@example.com",
    "realm_access": {"roles": ["editor", 7, True]},
    "resource_access": {"my.app": {"roles": ["owner"]}},
    "https://example.com/groups": ["ops"],
    "scope": "read write",
    "name": "Ann Other",
    "empty": "",
    "nothing": None,
}


@pytest.mark.parametrize(
    ("allow", "passes"),
    [
        ({"email": ["bob@example.com", "*@example.com"]}, True),
        ({"email": ["ann"]}, False),
        ({"email": ["*"], "scope": ["admin"]}, False),
        ({"realm_access": {"roles": ["editor"]}}, True),
        ({"realm_access.roles": ["7"]}, True),
        ({"realm_access.roles": ["true"]}, True),
        ({"resource_access": {"my.app": {"roles": ["owner"]}}}, True),
        ({"resource_access.my.app.roles": ["owner"]}, True),
        ({"resource_access": {"my": {"app": {"roles": ["owner"]}}}}, False),
        ({"https://example.com/groups": ["ops"]}, True),
        ({"scope": ["write"]}, True),
        ({"name": ["Ann"]}, False),
        *(({name: ["*"]}, False) for name in ("empty", "nothing", "absent", "realm_access", "email.a")),
    ],
)
def test_a_rule_needs_one_allowed_value_of_each_claim(allow: dict[str, Any], passes: bool) -> None:
    assert (not AccessRule(allow).failure(Identity("ann", CLAIMS))) == passes


def test_an_unverified_address_meets_no_rule() -> None:
    identity = Identity("ann", without_unverified_email({**CLAIMS, "email_verified": "false"}))

    assert "has not verified" in AccessRule({"email": ["*"]}).failure(identity)


def test_a_request_without_an_identity_is_denied() -> None:
    plugin = Path(__file__).parents[2] / "plugins" / "authorize.py"

    assert call(plugin, config={"allow": {"user": "*"}}).received.status == 403


NAMES = st.sampled_from(["a", "b", "a.b", "scope"])
VALUES = st.sampled_from(["x", "yx", "x y", "", 1, True, None])


def tables(leaves: st.SearchStrategy[Any]) -> st.SearchStrategy[dict[str, Any]]:
    return st.dictionaries(NAMES, leaves | st.dictionaries(NAMES, leaves))


@given(
    tables(VALUES | st.lists(VALUES)),
    st.lists(tables(st.lists(st.sampled_from(["x", "*x", "*", "1", "x y"]), min_size=1)), max_size=3),
    tables(st.just(["x"])),
)
def test_reduced_claims_give_the_same_results_and_never_more_access(
    claims: dict[str, Any], allows: list[dict[str, Any]], later: dict[str, Any]
) -> None:
    rules = [AccessRule(each) for each in allows]
    whole, reduced = (
        Identity("", claims),
        Identity("", json.loads(json.dumps(claims_for_rules(claims, rules)))),
    )

    assert [bool(each.failure(reduced)) for each in rules] == [bool(each.failure(whole)) for each in rules]
    assert AccessRule(later).failure(reduced) or not AccessRule(later).failure(whole)


@pytest.mark.parametrize("wrong", [{"user": 1}, {"display_name": None}, {"logout_url": b"/"}, {"claims": []}])
def test_an_identity_refuses_a_field_of_the_wrong_type(wrong: dict[str, Any]) -> None:
    fields: dict[str, Any] = {"user": "ann", **wrong}

    with pytest.raises(TypeError, match="an identity's claims"):
        Identity(**fields)
