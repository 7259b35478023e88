"""
The registry: a pure, deterministic state machine that every member replicates.

Suggested reading order:

- `values`, `state`: the data model. `plain` converts it to and from JSON.
- `commands`: commands and replies. `wire` encodes commands and `check` validates them.
- `file_view`: merges config file changes into the registry.
- `expiry`: lease expiry and the mass-expiry guard.
- `draft`, `machine`: apply one command.
- `intents`: temporary backend overrides.
- `members`, `locks`, `rollouts`, `splits`, `blocks`, `purges`: cluster membership, distributed
  locks, config rollouts, traffic splits, client blocks and cache purges.
- `restore`, `renumbering`: recovery from an older state.
- `clocks`: the leader's expiry timers.
"""

from lb.registry.blocks import BlockClient
from lb.registry.codec import UnknownCommandError, decode_command, encode_command
from lb.registry.commands import (
    ApplyFile,
    BackendChange,
    Code,
    Command,
    Due,
    EndIntents,
    ExpireLeases,
    Fields,
    IfMatch,
    MoveMember,
    Outcome,
    PatchBackend,
    PatchUpstream,
    PutBackend,
    RaiseLevel,
    Refusal,
    RemoveBackend,
    RemoveUpstream,
    RenewLease,
    Reply,
    Restore,
    SetElection,
    SyncFile,
    command_from_plain,
    command_to_plain,
    level_of,
)
from lb.registry.locks import EndLocks, ReleaseLock, TakeLock
from lb.registry.members import change_member, encode_member, made_by, member_named
from lb.registry.migration import MoveRegistry
from lb.registry.purges import PurgeCache
from lb.registry.restore import needed_of
from lb.registry.revision_bump import Renumber, beyond
from lb.registry.rollouts import (
    EndRollout,
    ExpireRollout,
    OfferRollout,
    VoteOnRollout,
    about_rollout,
)
from lb.registry.serialize import from_plain, to_plain, whole_plain
from lb.registry.splits import SetSplit
from lb.registry.state import Registry, registry_from_plain, state_hash
from lb.registry.state_machine import apply
from lb.registry.timers import LeaderClocks
from lb.registry.values import (
    LEVEL,
    Asker,
    BackendEntry,
    Block,
    By,
    Changed,
    Lock,
    Member,
    Membership,
    Purge,
    Rollout,
    Said,
    Source,
    Split,
    Stage,
    UpstreamEntry,
    View,
    said_by_key,
)

__all__ = [
    "LEVEL",
    "ApplyFile",
    "Asker",
    "BackendChange",
    "BackendEntry",
    "Block",
    "BlockClient",
    "By",
    "Changed",
    "Code",
    "Command",
    "Due",
    "EndIntents",
    "EndLocks",
    "EndRollout",
    "ExpireLeases",
    "ExpireRollout",
    "Fields",
    "IfMatch",
    "LeaderClocks",
    "Lock",
    "Member",
    "Membership",
    "MoveMember",
    "MoveRegistry",
    "OfferRollout",
    "Outcome",
    "PatchBackend",
    "PatchUpstream",
    "Purge",
    "PurgeCache",
    "PutBackend",
    "RaiseLevel",
    "Refusal",
    "Registry",
    "ReleaseLock",
    "RemoveBackend",
    "RemoveUpstream",
    "RenewLease",
    "Renumber",
    "Reply",
    "Restore",
    "Rollout",
    "Said",
    "SetElection",
    "SetSplit",
    "Source",
    "Split",
    "Stage",
    "SyncFile",
    "TakeLock",
    "UnknownCommandError",
    "UpstreamEntry",
    "View",
    "VoteOnRollout",
    "about_rollout",
    "apply",
    "beyond",
    "change_member",
    "command_from_plain",
    "command_to_plain",
    "decode_command",
    "encode_command",
    "encode_member",
    "from_plain",
    "level_of",
    "made_by",
    "member_named",
    "needed_of",
    "registry_from_plain",
    "said_by_key",
    "state_hash",
    "to_plain",
    "whole_plain",
]
