"""Plain-language descriptions of a cluster's state, with advice for the operator."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from lb.cli.output import span

LAG_TOLD_MIN = 100  # A member is reported if it lags by more than this many entries,
SILENCE_TOLD_MS = 2000  # or has not responded for longer than this.


def in_words(plain: dict[str, Any]) -> Iterator[str]:
    """Yield lines that explain a `/v1/cluster` response and suggest what to do."""
    match plain["state"]:
        case "ok" | "alone":
            yield from _well(plain)
        case "forming":
            yield from _forming(plain)
        case "no-quorum":
            yield from _no_quorum(plain)
        case "removed":
            yield "this instance was removed from the cluster: it is not ready and refuses writes"
            yield (
                plain.get("detail")
                or "to rejoin, stop the instance, delete raft/ in its data_dir, and start it again"
            )
        case "damaged":
            yield (
                "this instance's write-ahead log is damaged:"
                f" {plain.get('detail') or 'see the instance log for details'}"
            )
            yield from _served(plain)
            yield "to rejoin, stop the instance, delete raft/ in its data_dir, and start it again"
        case "halted":
            yield (
                "this instance has stopped applying cluster changes:"
                f" {plain.get('detail') or 'see its log'}"
            )
            yield from _served(plain)
        case other:
            yield (
                f"{other}:"
                f" {plain.get('detail') or 'this version of the CLI does not recognize that state'}"
            )


def in_short(group: dict[str, Any]) -> str:
    """Return the one-line cluster summary for `lb status`."""
    revision = f"revision {group['revision']}"
    if group["state"] == "alone":
        return f"standalone, {revision}"
    leader = f"leader {group['leader'] or 'none'}, term {group['term']}"
    role, state = group["role"], group["state"]
    return f"{role if role == state else f'{role} ({state})'}, {leader}, {revision}"


def alarms(group: dict[str, Any]) -> Iterator[str]:
    """Yield the cluster warnings for `lb status`, above all that the registry may be stale."""
    state = group["state"]
    if state in ("ok", "alone") and group.get("quorum", True):
        yield from filter(None, [group.get("detail")])
        return
    if state == "forming" and group["revision"]:
        yield f"not joined to the cluster: routing with the LAST KNOWN backends, {_age(group)}"
        yield "run `lb cluster status` to see why"
        return
    if state == "forming":
        yield (
            "no cluster yet: routing with the backends in the config file; run `lb cluster"
            " status` to see which members are missing"
        )
        return
    what = _ALARMS.get(state, f"CLUSTER IS UNHEALTHY ({state})")
    yield f"{what}: routing with the LAST KNOWN backends, {_age(group)}; writes are refused"
    yield "run `lb cluster status` to see what to do"


_ALARMS = {
    "ok": "NO QUORUM",
    "no-quorum": "NO QUORUM",
    "removed": "REMOVED FROM THE CLUSTER",
    "damaged": "WRITE-AHEAD LOG IS DAMAGED",
    "halted": "STOPPED APPLYING CLUSTER CHANGES",
}


def _age(group: dict[str, Any]) -> str:
    age = group.get("age_s") or 0.0
    return f"last confirmed {span(age)} ago" if age >= 1 else "last confirmed less than 1s ago"


def members_of(plain: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the members. With an external store there are no voters, so all are "member"."""
    members = plain.get("members") or []
    return [{**each, "role": "member"} for each in members] if plain.get("store") else members


def _well(plain: dict[str, Any]) -> Iterator[str]:
    members = members_of(plain)
    voters = [each for each in members if each["role"] == "voter"]
    spare = plain.get("failure_tolerance", (len(voters) - 1) // 2)
    match len(voters):
        case 0 if plain.get("store"):
            yield f"the cluster state is stored in {plain['store']}"
        case 0 | 1:
            yield "one voter: the cluster state is available only while that voter is running"
        case 2:
            yield "two voters: the cluster cannot tolerate a failure; add a third voter"
        case count:
            full = [each["name"] for each in voters if "disk-full" in (each.get("alarms") or {})]
            lost = f"{count} voters: the cluster can tolerate {spare} failure{'s' * (spare != 1)}"
            yield lost + (f", but the disk is full on {', '.join(full)}" * bool(full))
    for each in members:
        yield from _about(each)
        for text in (each.get("alarms") or {}).values():
            yield f"{each['name']}: {text}"
    for name, why in (plain.get("non_members") or {}).items():
        yield f"{name}: {why}"
    yield from filter(None, [plain.get("detail")])
    if left := plain.get("downgrade_window_s"):
        yield (
            f"the last upgrade can be rolled back for another {span(left)}, as long as none of its"
            " new features are used"
        )
    hashes = {each.get("config_hash") for each in members if each.get("config_hash")}
    if len(hashes) > 1:
        yield (
            "the members' configs differ (see CONFIG): an address may differ, or a member may not"
            " have been reloaded"
        )


def _about(member: dict[str, Any]) -> Iterator[str]:
    contact, lag = member.get("last_contact_ms"), member.get("lag")
    if contact is not None and contact > SILENCE_TOLD_MS:
        yield f"{member['name']} has not responded for {span(contact / 1000)}"
    elif member["role"] == "learner":
        behind = f", {lag} entries behind" if lag else ""
        yield f"{member['name']} is a learner{behind}: it replicates the log but does not vote"
    elif lag is not None and lag > LAG_TOLD_MIN:
        yield f"{member['name']} is {lag} entries behind"


def _forming(plain: dict[str, Any]) -> Iterator[str]:
    if plain.get("store"):
        yield (
            f"not registered in {plain['store']} yet; this instance keeps routing with its current"
            " backends"
        )
        yield from filter(None, [plain.get("detail")])
        return
    waiting = ", ".join(plain.get("waiting_for") or []) or "the other members"
    yield (
        f"no cluster yet: waiting for {waiting}; until then, this instance uses the backends in"
        " its config file"
    )
    if plain.get("detail"):
        yield plain["detail"]
        return
    yield (
        "start the missing members; if one will never start, run `lb cluster bootstrap` to"
        " continue without it (on the first start only)"
    )


def _no_quorum(plain: dict[str, Any]) -> Iterator[str]:
    if plain.get("store"):
        yield f"{plain['store']} is unavailable, so writes are refused"
        yield from filter(None, [plain.get("detail")])
        yield from _served(plain)
        return
    yield "no quorum: too few voters can reach each other, so writes are refused"
    yield from filter(None, [plain.get("detail")])
    yield from _served(plain)
    silent = [
        each["name"]
        for each in plain.get("members") or []
        if each["role"] == "voter" and each.get("live") is False
    ]
    if silent:
        yield f"not responding: {', '.join(silent)}"
    if ": " in plain.get("detail", ""):
        return  # The peers reject this instance, and the detail already gives the fix.
    yield "start the other members, or check the network between them"
    yield (
        "if a majority of voters is permanently lost, run `lb cluster recover --lost NAME,NAME`"
        " on the most up-to-date survivor"
    )


def _served(plain: dict[str, Any]) -> Iterator[str]:
    age = plain.get("age_s") or 0.0
    known = f", last confirmed {span(age)} ago" if age >= 1 else ""
    yield (
        f"traffic is still routed with the last known backends{known} (revision"
        f" {plain['revision']})"
    )
