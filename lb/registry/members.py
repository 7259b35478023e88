"""
Records the names and addresses of cluster members in the registry.

`lb.raft.membership` validates membership changes and uses them to count votes. This module only
records them, for operators and for members that need each other's addresses.
"""

from __future__ import annotations

import json

from lb.registry.codec import UnknownCommandError
from lb.registry.serialize import from_plain, to_plain
from lb.registry.state import Registry
from lb.registry.values import REMOVED_MAX, By, Changed, Member
from lb.support.fast_dataclass import replace

NOTE_LENGTH_MAX = 200  # Notes are truncated because a membership entry has a small size limit.


def encode_member(name: str, address: str, by: By, at: float) -> bytes:
    """Encode the `context` of a membership change. Only "add" needs a name and an address."""
    cut = replace(by, note=by.note[:NOTE_LENGTH_MAX])
    plain = {"name": name, "address": address, "by": to_plain(cut), "at": at}
    return json.dumps(plain, separators=(",", ":")).encode()


def change_member(registry: Registry, what: str, member: int, context: bytes) -> Registry:
    """
    Apply a membership change ("add", "promote" or "remove") in one revision.

    Raises:
        UnknownCommandError: This version does not understand the change or its context.
    """
    name, address, stamp = _read(context, registry.revision + 1)
    members, removed = dict(registry.members), registry.removed
    match what:
        case "add":
            members[member] = Member(member, name, address, False, stamp)
        case "promote":
            before = members.get(member) or Member(member, name, address, False, stamp)
            members[member] = replace(before, voter=True, changed=stamp)
        case "remove":
            members.pop(member, None)
            removed = (*removed, member)[-REMOVED_MAX:]
        case _:
            raise UnknownCommandError(f'"{what}" is not a known membership change')
    return replace(registry, revision=registry.revision + 1, members=members, removed=removed)


def made_by(context: bytes) -> Changed:
    """Return the author and time of a change. For a removal, this is the only record of them."""
    return _read(context, 0)[2]


def member_named(registry: Registry, name: str) -> Member | None:
    """Return the most recently added member with this name, or None."""
    named = [member for member in registry.members.values() if member.name == name]
    return named[-1] if named else None


def _read(context: bytes, revision: int) -> tuple[str, str, Changed]:
    try:
        plain = json.loads(context)
        stamp = Changed(from_plain(By, plain["by"]), revision, plain["at"])
        return plain["name"], plain["address"], stamp
    except (KeyError, ValueError, TypeError, RecursionError) as error:
        raise UnknownCommandError(
            f"cannot read the member details in a cluster membership change ({error!r})"
        ) from error
