"""
Diagnose an absent member: it is either down, or running but unable to work with this one.

A running member may still vote, so it must not be declared lost. It is therefore probed at its
address over a separate connection, regardless of the state of the persistent peer connection.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from lb.cluster.transport.peers import PeerRefused, Peers, PeerTimeout, PeerUnreachable
from lb.registry import Member
from lb.renames import public_name

ASK_SECONDS_MAX = 2.0
MEND_TLS = (
    "check the system clocks, and renew any expired certificate with `lb cluster cert NAME "
    "--ca-dir DIR --renew`"
)
MEND_NAMES = "fix DNS resolution, or add the member's address to /etc/hosts"


@dataclass(frozen=True, slots=True)
class OwnPlace:
    """This instance's cluster ID and, if it uses an external store, the store's URL."""

    group: str
    store: str | None


@dataclass(frozen=True, slots=True)
class Sign:
    """
    The diagnosis of a member that is, or may be, running.

    Attributes:
        why: Why the member is not working with this one. Empty if no problem was found.
        votes: The member may still form a quorum with other members.
        stuck: The member will not participate again until an operator intervenes.
    """

    why: str
    votes: bool = True
    stuck: bool = False
    knows: tuple[str, int] = ("", 0)  # Cluster ID and latest revision that the member has seen.


async def look_for(peers: Peers, member: Member, ours: OwnPlace) -> Sign | None:
    """Probe a member's address. Return None if the member appears to be down."""
    try:
        said = await peers.call(member.address, "who", {}, ASK_SECONDS_MAX)
    except PeerRefused as error:
        hint = f" ({error.hint})" if error.hint else ""
        return Sign(
            f"the member rejects this instance: {error.message}{hint}",
            votes=error.code != "not-admitted",
        )
    except PeerUnreachable as error:
        if error.nameless:
            return Sign(f"the member may be running, but {error.message}; {MEND_NAMES}")
        return (
            Sign(f"the member is running, but {error.message}; {MEND_TLS}") if error.there else None
        )
    except PeerTimeout:
        return None
    if said["name"] != member.name:
        return None
    knows: list[Any] = said.get("knows") or ["", 0]
    return replace(sign_in(said, ours), knows=(knows[0], knows[1]))


def sign_in(said: Mapping[str, Any], ours: OwnPlace) -> Sign:
    """Derive a diagnosis from the status that a member reports about itself."""
    if said.get("store") and said["store"] != ours.store:
        return Sign(
            f"the cluster state was migrated to {said['store']}: set cluster.store to "
            "that value on "
            "this instance too, and run `lb reload`"
        )
    if trouble := said.get("trouble"):
        why = (
            f"the member is not participating ({public_name(trouble)}); run `lb cluster status` "
            "on it for details"
        )
        return Sign(why, votes=False, stuck=True)
    if said.get("group", ours.group) != ours.group:
        if said["group"]:
            return Sign(f"the member belongs to a different cluster, {said['group']}", votes=False)
        return Sign(
            "the instance has not joined the cluster; run `lb cluster status` on it for details",
            False,
        )
    return Sign("")


def in_words(signs: Mapping[str, Sign]) -> str:
    """Format diagnoses as "names: reason", listing members with the same reason together."""
    names: dict[str, list[str]] = {}
    for name, sign in sorted(signs.items()):
        if sign.why:
            names.setdefault(sign.why, []).append(name)
    return "; ".join(f"{', '.join(each)}: {why}" for why, each in names.items())


def without_quorum(signs: Mapping[str, Sign], voters: Iterable[str]) -> str:
    """Explain a missing leader from the diagnoses. `voters` names all the other voters."""
    told = in_words(signs)
    if signs and all(sign.stuck for sign in signs.values()):
        told += (
            f"; if this cannot be fixed, run `lb cluster recover --lost {','.join(sorted(voters))}`"
        )
    return told
