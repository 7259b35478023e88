"""
The registry: a pure, deterministic state machine that every member replicates.

Suggested reading order:

- `values`, `state`: the data model. `serialize` converts it to and from JSON.
- `commands`: commands and replies. `codec` encodes commands and `validate` validates them.
- `type_check`: the types and ranges that new commands and backups must have.
- `file_merge`: merges config file changes into the registry.
- `lease_expiry`: lease expiry and the mass-expiry guard.
- `upstream_edit`, `state_machine`: apply one command.
- `timed_changes`: temporary backend overrides.
- `table`: replicated tables, such as `splits`, `client_blocks` and `purges`.
- `hosts`, `host_commands`, `host_backends`: runtime host names.
- `members`, `locks`, `rollouts`: cluster membership, distributed locks and config rollouts.
- `restore`, `pending_restore`, `revision_bump`: recovery from an older state.
- `expiry_timers`: the leader's expiry timers.
"""

from lb.registry.client_blocks import Block, BlockClient
from lb.registry.codec import UnknownCommandError, decode_command, encode_command
from lb.registry.commands import (
    ApplyFile,
    BackendChange,
    BackendFields,
    Command,
    EndOverrides,
    ExpireLeases,
    IfMatch,
    MoveMember,
    Outcome,
    PatchBackend,
    PatchUpstream,
    PutBackend,
    RaiseFeatureLevel,
    Refusal,
    RefusalCode,
    RefusalError,
    RemoveBackend,
    RemoveUpstream,
    RenewLease,
    Reply,
    Restore,
    SetElection,
    SyncFile,
    command_from_dict,
    command_to_dict,
    required_feature_level,
)
from lb.registry.expiry_timers import LeaderTimers
from lb.registry.host_commands import (
    HostOrder,
    PutHosts,
    RecordHostOrders,
    RemoveHosts,
    RestoreHosts,
    RetryHosts,
    diff_restored_hosts,
)
from lb.registry.hosts import Host, HostCertificate, HostFailure, HostState, HostTable
from lb.registry.locks import AcquireLock, EndLocks, ReleaseLock
from lb.registry.members import apply_member_change, encode_member_context, find_member, member_change_stamp
from lb.registry.migration import MigrateRegistry
from lb.registry.purges import Purge, PurgeCache
from lb.registry.restore import parse_new_backup, restorable_parts, split_restore
from lb.registry.revision_bump import BumpRevision, revision_above_any_issued
from lb.registry.rollouts import EndRollout, ExpireRollout, ProposeRollout, VoteOnRollout, affected_rollout
from lb.registry.serialize import from_dict, to_dict, to_full_dict
from lb.registry.splits import SetSplits, Shares, Split
from lb.registry.state import RESTORED_TABLES, TABLES, Registry, registry_from_dict, state_hash
from lb.registry.state_machine import apply
from lb.registry.values import (
    FEATURE_LEVEL,
    Actor,
    BackendEntry,
    ChangeStamp,
    DeclaredBackends,
    FileBackend,
    Lock,
    LockRequest,
    Member,
    Rollout,
    RolloutState,
    Source,
    UpstreamEntry,
    backends_by_key,
)
