"""
A verified identity, and the access rules that judge it. This module does no I/O.

A rule only ever allows: more claims cannot make an identity fail a rule that it has met. A session
may therefore keep just the values that the rules ask for (`claims_for_rules`).
"""

import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Any, Final, NamedTuple

from lb.net.cidr import Networks
from lb.plugin.claims import ClaimPath, find_claim, first_match, first_unmet

NAME_CHARS_MAX: Final = 256  # Logs and pages show only this much of a user's name.
_NAME_CLAIMS: Final = ("preferred_username", "email", "name")
_CLAIM_NAMES: Final = "_claim_names"  # Lists claims that are kept elsewhere (OpenID Connect Core 5.6.2).


@dataclass(frozen=True, slots=True)
class Identity:
    """
    What an authentication plugin has verified about a user.

    `user` is the name for the access log and for backends, and can be empty. `claims` has the JSON values
    that access rules can test. A denial shows `display_name`, or else `user`, and links to `logout_url`.
    """

    user: str
    claims: Mapping[str, Any] = field(default_factory=dict, repr=False)
    display_name: str = ""
    logout_url: str = ""

    def __post_init__(self) -> None:
        # A plugin that passes other types must fail in its own hook, and not later in the proxy.
        has_names = isinstance(self.user, str) and isinstance(self.display_name, str)
        if not (has_names and isinstance(self.logout_url, str) and isinstance(self.claims, Mapping)):
            raise TypeError("an identity's claims must be a mapping, and its other fields must be strings")


class Condition(NamedTuple):
    """A claim, and the values of which a user must have one. A leading `*` matches any prefix."""

    path: ClaimPath
    allowed: tuple[str, ...]

    @property
    def key(self) -> str:
        """The condition's key in the config, such as "allow.realm_access.roles"."""
        return ".".join(("allow", *(f'"{each}"' if "." in each else each for each in self.path)))

    def describe_failure(self, claims: Mapping[str, Any]) -> str:
        """Say why `claims` do not meet this condition, without quoting their values."""
        if self.path == ("email",) and "email" not in claims and claims.get("email_verified") is False:
            return f"{self.key} is not met, because the provider has not verified the email address"
        if any(find_claim(claims, self.path)):
            return f"{self.key} is not met, because the user has none of its values"
        if self.path[0] in _omitted_claims(claims):
            return (
                f"{self.key} is not met, because the provider has left out this claim, as Microsoft Entra ID"
                " does for a user with too many groups; have it send only the application's own groups"
            )
        return f"{self.key} is not met, because the user has no such claim"


class AccessRule:
    """
    The conditions that an identity must meet, except for clients in the networks `exempt`.

    `allow` is a setting of the type `ClaimValues`.
    """

    __slots__ = ("_exempt", "conditions")

    def __init__(self, allow: Mapping[str, Any], exempt: Iterable[str] = ()) -> None:
        self.conditions = tuple(_conditions(allow, ()))
        self._exempt = Networks(exempt)

    def exempts(self, verified_client: str) -> bool:
        """Whether a client with this `Request.verified_client` needs no identity."""
        return verified_client in self._exempt

    def failure(self, identity: Identity | None) -> str:
        """Return why an identity fails this rule, or "" if it meets every condition."""
        if identity is None:
            return "no plugin has authenticated the client"
        index = first_unmet(identity.claims, self.conditions)
        return "" if index < 0 else self.conditions[index].describe_failure(identity.claims)


def without_unverified_email(claims: Mapping[str, Any]) -> dict[str, Any]:
    """Remove an email address that the issuer marks as unverified, because anyone could have entered it."""
    if str(claims.get("email_verified", True)).lower() in ("true", "1"):
        return dict(claims)
    return {name: value for name, value in claims.items() if name != "email"} | {"email_verified": False}


def display_name_of(claims: Mapping[str, Any]) -> str:
    """Return the name by which a user knows the account (OpenID Connect Core 5.1), or ""."""
    names = (claims.get(each) for each in _NAME_CLAIMS)
    return next((each[:NAME_CHARS_MAX] for each in names if each and isinstance(each, str)), "")


def claims_for_rules(claims: Mapping[str, Any], rules: Iterable[AccessRule]) -> dict[str, Any]:
    """
    Return a small part of `claims` for which each of `rules` has the same result as for the whole.

    It has at most one value for each allowed value of a rule, however many groups the user is in.
    """
    kept: dict[ClaimPath, set[str]] = {}
    conditions = {each for rule in rules for each in rule.conditions}
    for condition in conditions:
        for path, values in find_claim(claims, condition.path):
            matches = (first_match(values, allowed) for allowed in condition.allowed)
            kept.setdefault(path, set()).update(filter(None, matches))
    result: dict[str, Any] = {}
    for path in sorted(kept, key=lambda each: (-len(each), each)):
        table = result
        for name in path[:-1]:
            table = table.setdefault(name, {})
        table.setdefault(path[-1], sorted(kept[path]))  # Keep a claim that holds other claims.
    if claims.get("email_verified") is False:
        result["email_verified"] = False  # For `describe_failure`.
    if omitted := _omitted_claims(claims) & {each.path[0] for each in conditions}:
        result.setdefault(_CLAIM_NAMES, {name: [] for name in sorted(omitted)})  # Likewise.
    return result


def _omitted_claims(claims: Mapping[str, Any]) -> set[str]:
    """Return the names of the claims that the user has, but that the issuer has not included."""
    names = claims.get(_CLAIM_NAMES)
    omitted = set(names) if isinstance(names, Mapping) else set()
    if claims.get("hasgroups") in (True, "true"):  # Entra ID's form for a token that must fit into a URL.
        omitted.add("groups")
    return omitted


def digest_of_rules(rules: Iterable[AccessRule]) -> str:
    """Return a short text that changes if `claims_for_rules` could keep other values."""
    conditions = {each for rule in rules for each in rule.conditions}
    wanted = sorted({(path, value) for path, allowed in conditions for value in allowed})
    return sha256(json.dumps(wanted).encode()).hexdigest()[:12]


def lacks_claim_for_rules(claims: Mapping[str, Any], rules: Iterable[AccessRule]) -> bool:
    """Whether one of `rules` names a claim that is not among `claims`."""
    return any(not any(find_claim(claims, each.path)) for rule in rules for each in rule.conditions)


def _conditions(allow: Mapping[str, Any], above: ClaimPath) -> Iterator[Condition]:
    for name, value in allow.items():
        if isinstance(value, Mapping):
            yield from _conditions(value, (*above, name))
        else:
            yield Condition((*above, name), (value,) if isinstance(value, str) else tuple(value))
