"""
The effect of an edited config on the registry and on requests.

Reloads, rollouts and `lb config diff` all use this package, so they reach the same verdict. It uses no
sockets, clocks or disks.

- `file_edits`: which backend lists are edits, and the commands that propose them.
- `replaced_backends`: the deployed backends that an edited list replaces.
- `rollbacks`: what the rollback of a reload restores besides a list.
- `renamed_sites`: the maintenance mode of a site that a start has renamed.
- `host_map`: the route that serves a listener, host and path.
- `redirects`: the routes that only redirect.
- `hidden_values`: the identity of routes whose conditions are redacted.
- `comparison`: where the same requests go before and after an edit.
- `undone_commands`: the commands that an edit would undo.
- `preview`: what `lb config diff` reports.
"""
