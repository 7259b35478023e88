"""
Disaster recovery: continue after quorum is lost or state is restored from an older copy.

Recovery from one instance's state is refused while other voters could still commit entries.
Whenever the registry may have lost writes, its revision is bumped: see `lb.registry.revision_bump`.
"""

from __future__ import annotations

import asyncio
from typing import Any

from lb.cluster.bootstrap import after_disaster
from lb.cluster.member import Group
from lb.cluster.peer_diagnosis import in_words, look_for
from lb.cluster.proposals import RefusedError, refuse
from lb.errors import AccordError, reason_of
from lb.registry import By, Renumber


async def recover(group: Group, lost: tuple[str, ...], by: By) -> dict[str, Any]:
    """
    Start a new single-member cluster from the local registry, like etcd's --force-new-cluster.

    Workers keep serving traffic throughout. `lost` must name all the other voters.

    Raises:
        RefusedError: This instance is not participating, `lost` is wrong, another voter may still
            be able to vote, or the old log cannot be moved aside.
    """
    replica = group.replica
    if replica is None or group.trouble is not None or group.identity is None:
        raise RefusedError("conflict", "this instance is not participating in a cluster")
    registry = replica.registry
    if group.registry.id == registry.id:
        registry = group.registry  # The replica may not know yet that its last entries committed.
    voters = {each.name: each for each in registry.members.values() if each.voter}
    voters.pop(group.name, None)
    if set(lost) != set(voters):
        raise RefusedError(
            "conflict",
            "--lost must list all other voting members of the cluster: "
            f"{', '.join(sorted(voters)) or 'none'}",
        )
    peers, ours = group.peers, group.place
    looks = [look_for(peers, each, ours) for each in voters.values()] if peers else []
    signs = await asyncio.gather(*looks)
    here = {name: sign for name, sign in zip(voters, signs, strict=True) if sign is not None}
    if able := {name: sign for name, sign in here.items() if sign.votes}:
        names = f"{', '.join(sorted(able))} {'is' if len(able) == 1 else 'are'}"
        raise RefusedError(
            "conflict",
            f"{names} not lost: {in_words(able) or 'still responding and able to vote'}",
            "fix the connection between the members; if there is still no quorum, stop all "
            "members but one, recover that one, then remove raft/ from the data_dir of the others "
            "and start them to rejoin",
        )
    if group.replica is not replica:
        hint = "run `lb cluster status` to see the result"
        raise RefusedError("conflict", "another request has just recovered the cluster", hint)
    identity = group.identity
    await group.end_replica()
    aside = ""
    try:
        aside = await asyncio.to_thread(group.files.set_aside, "lost")
        await group.formation.begin_anew(after_disaster(registry, group.wall()))
    except (AccordError, OSError) as error:
        if aside:
            await asyncio.to_thread(group.files.put_back, aside, identity)
        await group.begin(identity)
        if isinstance(error, OSError):
            why = f"cannot move {group.files.log_path} aside: {reason_of(error)}"
            raise RefusedError(
                "conflict", why, "check the disk that holds node.data_dir"
            ) from error
        raise
    alive = {name: sign.why for name, sign in here.items()}
    told = {"cluster": group.registry.id, "revision": group.registry.revision}
    return told | ({"alive": alive} if alive else {})


async def renumber(group: Group, by: By) -> dict[str, Any]:
    """Bump the revision, so that no revision issued so far can be reused."""
    reply = await group.propose(Renumber(by=by, at=group.wall()))
    refuse(reply)
    return {"revision": reply.revision}
