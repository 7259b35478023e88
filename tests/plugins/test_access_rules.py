"""Access rules, and the reduction of claims to what the rules need."""

import json
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.plugin import AccessRule, Identity
from lb.plugin.identity import (
    claims_for_rules,
    digest_of_rules,
    display_name_of,
    lacks_claim_for_rules,
    without_unverified_email,
)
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
        ({"scope": "write"}, True),
        ({"name": ["Ann"]}, False),
        *(({name: ["*"]}, False) for name in ("empty", "nothing", "absent", "realm_access", "email.a")),
    ],
)
def test_a_rule_needs_one_allowed_value_of_each_claim(allow: dict[str, Any], passes: bool) -> None:
    assert (not AccessRule(allow).failure(Identity("ann", CLAIMS))) == passes


def test_an_unverified_address_meets_no_rule() -> None:
    identity = Identity("ann", without_unverified_email({**CLAIMS, "email_verified": "false"}))

    assert "has not verified" in AccessRule({"email": ["*"]}).failure(identity)
    assert set(CLAIMS) - set(identity.claims) == {"email"}


@pytest.mark.parametrize(("client", "is_exempt"), [("10.0.0.1", True), ("192.0.2.1", False), ("", False)])
def test_only_clients_in_the_exempt_networks_need_no_identity(client: str, is_exempt: bool) -> None:
    assert AccessRule({"email": "*"}, ["10.0.0.0/8"]).exempts(client) == is_exempt


def test_reduced_claims_keep_their_nesting() -> None:
    rule = AccessRule({"realm_access.roles": ["editor", "owner"]})

    assert claims_for_rules(CLAIMS, [rule]) == {"realm_access": {"roles": ["editor"]}}


def test_the_digest_that_sessions_store_is_stable_across_versions() -> None:
    assert digest_of_rules([AccessRule({"groups": "staff"})]) == "c1269256f092"


@pytest.mark.parametrize(
    ("name", "claims", "key", "reason"),
    [
        ("email", {"email_verified": False}, "allow.email", "has not verified the email address"),
        ("email", {"email_verified": False, "email": "b"}, "allow.email", "none of its values"),
        ("groups", {"_claim_names": {"groups": "src1"}}, "allow.groups", "the application's own groups"),
        ("groups", {"hasgroups": True}, "allow.groups", "the application's own groups"),
        ("roles", {"_claim_names": {"groups": "src1"}}, "allow.roles", "no such claim"),
        ("groups", {"_claim_names": 7}, "allow.groups", "no such claim"),
        ("email", {}, "allow.email", "no such claim"),
        ("my.role", {"email_verified": False}, 'allow."my.role"', "no such claim"),
    ],
)
def test_a_failure_names_its_key_and_reason(name: str, claims: dict[str, Any], key: str, reason: str) -> None:
    rule = AccessRule({name: "wanted"})

    for kept in claims, claims_for_rules(claims, [rule]):
        failure = rule.failure(Identity("ann", kept))
        assert failure.startswith(f"{key} is not met")
        assert failure.endswith(reason)


@pytest.mark.parametrize(("username", "shown"), [("ann", "ann"), ("", "Ann Other"), (7, "Ann Other")])
def test_the_display_name_is_the_first_claim_with_text(username: object, shown: str) -> None:
    assert display_name_of({"preferred_username": username, "name": "Ann Other"}) == shown


@pytest.mark.parametrize(("name", "is_lacking"), [("scope", False), ("absent", True)])
def test_one_missing_claim_is_noticed(name: str, is_lacking: bool) -> None:
    assert lacks_claim_for_rules(CLAIMS, [AccessRule({"email": "a", name: "a"})]) == is_lacking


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
