"""
Records the names and addresses of cluster members in the registry.

`lb.raft.membership` validates membership changes and uses them to count votes. This module only
records them, for operators and for members that need each other's addresses.
"""

import json

from lb.registry.codec import UnknownCommandError
from lb.registry.serialize import from_dict, to_dict
from lb.registry.state import Registry
from lb.registry.values import REMOVED_MAX, Actor, ChangeStamp, Member, VoteMove
from lb.support.fast_dataclass import dataclass, replace

NOTE_LENGTH_MAX = 200  # Notes are truncated because a membership entry has a small size limit.


@dataclass(frozen=True, slots=True)
class MemberContext:
    """
    The `context` of a membership change: the member, and the change's author and wall-clock time.

    Attributes:
        move: The move of a vote that this change begins, if any.
    """

    name: str
    address: str
    by: Actor
    at: float
    move: VoteMove | None = None


def encode_member_context(
    name: str, address: str, by: Actor, at: float, move: VoteMove | None = None
) -> bytes:
    """Encode the `context` of a membership change. Only "add" needs a name and an address."""
    truncated = replace(by, note=by.note[:NOTE_LENGTH_MAX])
    data = to_dict(MemberContext(name, address, truncated, at, move))
    return json.dumps(data, separators=(",", ":")).encode()


def apply_member_change(registry: Registry, action: str, member: int, context: bytes) -> Registry:
    """
    Apply a membership change ("add", "promote", "demote" or "remove") in one revision.

    Raises:
        UnknownCommandError: This version does not understand the change or its context.
    """
    details, revision = _decode_context(context), registry.revision + 1
    stamp = ChangeStamp(details.by, revision, details.at)
    learner = Member(member, details.name, details.address, False, stamp)
    members, removed = dict(registry.members), registry.removed_members
    move = details.move or registry.vote_move
    match action:
        case "add":
            members[member] = learner
        case "promote" | "demote":
            members[member] = replace(members.get(member, learner), voter=action == "promote", changed=stamp)
        case "remove":
            if members.pop(member, learner).voter:
                move = details.move  # An operator who removes a voter may want fewer of them.
            removed = (*removed, member)[-REMOVED_MAX:]
        case _:
            raise UnknownCommandError(f'"{action}" is not a known membership change')
    if move is not None and move.voters == sum(each.voter for each in members.values()):
        move = None
    return replace(registry, revision=revision, members=members, removed_members=removed, vote_move=move)


def member_change_stamp(context: bytes) -> ChangeStamp:
    """Return the author and time of a change. For a removal, this is the only record of them."""
    details = _decode_context(context)
    return ChangeStamp(details.by, 0, details.at)


def member_change_name(context: bytes) -> str:
    """Return the name of the member that a change affects."""
    return _decode_context(context).name


def find_member(registry: Registry, name: str) -> Member | None:
    """Return the most recently added member with this name, or None."""
    named = [member for member in registry.members.values() if member.name == name]
    return named[-1] if named else None


def _decode_context(context: bytes) -> MemberContext:
    try:
        return from_dict(MemberContext, json.loads(context))
    except (KeyError, ValueError, TypeError, AttributeError, RecursionError) as error:
        raise UnknownCommandError(
            f"cannot read the member details in a cluster membership change ({error!r})"
        ) from error
