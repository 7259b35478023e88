"""
The registry: a pure, deterministic state machine that every member replicates.

Suggested reading order:

- `values`, `state`: the data model. `serialize` converts it to and from JSON.
- `commands`: commands and replies. `codec` encodes commands and `validate` validates them.
- `type_check`: the types and ranges that new commands and backups must have.
- `file_lists`: decides whether a config file's backend list is applied.
- `safeguards`: the addresses that deploys and commands have taken out of service.
- `lease_expiry`: lease expiry and the mass-expiry guard.
- `upstream_edit`, `state_machine`: apply one command.
- `timed_changes`: temporary backend overrides.
- `table`: replicated tables, such as `splits`, `client_blocks` and `purges`.
- `places`, `place_index`: the machines and zones that are out of service.
- `hosts`, `host_commands`, `host_backends`: runtime host names.
- `members`, `locks`, `rollouts`: cluster membership, distributed locks and config rollouts.
- `restore`, `pending_restore`, `revision_bump`: recovery from an older state.
- `expiry_timers`: the leader's expiry timers.
"""

# A command can be decoded only after its class has been defined, and this module imports them all.
import lb.registry.state_machine  # noqa: F401
