"""`lb cluster backup` and `restore`: save the registry to a file, and restore it."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import click

from lb.cli.admin_client import ANSWER_BYTES_MAX, find_admin, write
from lb.cli.atomic_write import save
from lb.cli.options import admin_options, note_option, output_option, yes_option
from lb.cli.output import answer, confirm, print_json, put, say, wants_json
from lb.errors import OperatorError, UsageError
from lb.renames import public_name

RESTORE_SECONDS_MAX = 60.0  # Allows for writing 10,000 backends to every member's disk.
UNTOLD = ("changed", "revision", "lease")  # Fields that a restore does not bring back.


@click.command()
@admin_options
@output_option
@click.argument("file")
def backup(file: str) -> None:
    """Back up backends and other runtime state to a file.

    The registry is the replicated record of backends and their state. This command saves this
    instance's copy, so it works without a quorum. It requires an API token or the admin Unix
    socket.

    FILE is replaced atomically and is readable only by its owner. If FILE is "-", the backup is
    printed to standard output.

    \b
    Examples:
      lb cluster backup "registry-$(date +%F).json"
    """
    plain = find_admin().get("/v1/cluster/backup").plain
    if plain.get("rollouts") == []:
        say(
            "configs deployed with `lb rollout apply` are not in this backup: rollouts "
            "were left out because no token was sent; back up rollout.toml from the "
            "data_dir separately"
        )
    if file == "-":
        print_json(plain)
        return
    save(file, json.dumps(plain, indent=1, ensure_ascii=False).encode() + b"\n")
    told = {"file": file, "cluster": plain["id"], "revision": plain["revision"]}
    revision = f"revision {plain['revision']} of cluster {plain['id']}"
    answer(told, f"wrote {file}: {_count(plain)}, {revision}")


@click.command()
@admin_options
@output_option
@yes_option
@click.option("--dry-run", is_flag=True, help="Show what would change without applying it.")
@note_option
@click.argument("file")
def restore(file: str, dry_run: bool, yes: bool) -> None:
    """Restore backends and other runtime state from a backup file.

    Restores upstreams, backends, traffic splits and blocked clients in a single new revision.
    Rollouts are restored only if the cluster has none. Cluster membership and locks are not
    changed.

    The command lists the changes and asks for confirmation before it applies them.

    \b
    Examples:
      lb cluster restore registry-2026-11-24.json --dry-run
      lb cluster restore registry-2026-11-24.json
    """
    kept = _read(file)
    changes = list(differences(find_admin().get("/v1/cluster/backup").plain, kept))
    for line in () if wants_json() else changes:
        put(line)
    if dry_run or not changes:
        done = (
            "nothing was changed: this was a dry run"
            if changes
            else "nothing to restore: the cluster state already matches the backup"
        )
        answer({"changes": changes, "dry_run": dry_run}, done)
        return
    confirm(
        "This replaces the cluster state (backends and other runtime changes) with the "
        f"contents of {file}: {_count(kept)}.",
        yes,
    )
    plain = write("POST", "/v1/cluster/restore", kept, seconds=RESTORE_SECONDS_MAX).plain
    told = [f"restored (revision {plain['revision']})"]
    if kept.get("locks"):
        told.append(
            f"not restored: {len(kept['locks'])} locks; their owners must acquire them again"
        )
    answer({**plain, "changes": changes}, *told)


def differences(now: dict[str, Any], kept: dict[str, Any]) -> Iterator[str]:
    """Yield one line per change that restoring the backup `kept` makes to the registry `now`."""
    old, new = now["upstreams"], kept["upstreams"]
    for name in sorted({*old, *new}):
        if name not in new:
            yield f"- {name}: the whole upstream"
            continue
        if name not in old:
            yield f"+ {name}: a new upstream"
        yield from _of_backends(name, _backends(old.get(name)), _backends(new[name]))
    yield from _of_others(now, kept)
    if kept.get("id") != now["id"] or kept["revision"] > now["revision"]:
        yield "~ the revision is bumped, so that revisions issued since the backup are not reused"


def _of_others(now: dict[str, Any], kept: dict[str, Any]) -> Iterator[str]:
    """Yield the changes to splits, blocks and rollouts; see `lb.registry.restore`."""
    old, new = now.get("splits", {}), kept.get("splits", {})
    for route in sorted({*old, *new}):
        before, after = _shares(old.get(route)), _shares(new.get(route))
        if before != after:
            yield f"~ route {route} is split: {before} -> {after}"
    for client in sorted(set(kept.get("blocks", {})) - set(now.get("blocks", {}))):
        yield f"+ client {client} is blocked, unless the block has expired"
    if not now.get("rollouts"):
        for each in kept.get("rollouts", ()):
            yield f"+ rollout {each['id']} ({each['name']}): {public_name(each['stage'])}"


def _shares(split: dict[str, Any] | None) -> str:
    shares = split["shares"] if split else ()
    return (
        ", ".join(f"{name}={share * 100:g}%" for name, share in shares) or "as in the config file"
    )


def _of_backends(
    upstream: str, old: dict[str, dict[str, Any]], new: dict[str, dict[str, Any]]
) -> Iterator[str]:
    for key in sorted({*old, *new}):
        if key not in new:
            yield f"- {upstream}: {key}"
        elif key not in old:
            yield f"+ {upstream}: {key}"
        else:
            before, after = old[key], new[key]
            fields = sorted({*before, *after} - set(UNTOLD))
            said = [
                f"{field} {_shown(before.get(field))} -> {_shown(after.get(field))}"
                for field in fields
                if before.get(field) != after.get(field)
            ]
            if said:
                yield f"~ {upstream}: {key}: {', '.join(said)}"


def _backends(upstream: dict[str, Any] | None) -> dict[str, dict[str, Any]]:
    """Return an upstream's backends by name or address, whether stored as a list or a mapping."""
    backends = (upstream or {}).get("backends") or []
    entries = backends.values() if isinstance(backends, dict) else backends
    return {each.get("name") or each["address"]: each for each in entries}


def _read(file: str) -> dict[str, Any]:
    try:
        with open(file, "rb") as opened:
            raw = opened.read(ANSWER_BYTES_MAX + 1)
    except OSError as error:
        raise OperatorError(f"cannot read {file}: {error.strerror}") from None
    if len(raw) > ANSWER_BYTES_MAX:
        raise UsageError(f"{file} is too large to be a backup")
    try:
        plain = json.loads(raw)
    except (ValueError, RecursionError) as error:
        raise UsageError(
            f"{file} is not a valid backup: {error}", "use a file written by `lb cluster backup`"
        ) from None
    if not isinstance(plain, dict) or not isinstance(plain.get("upstreams"), dict):
        raise UsageError(
            f"{file} is not a valid backup: it has no upstreams",
            "use a file written by `lb cluster backup`",
        )
    return plain


def _count(plain: dict[str, Any]) -> str:
    upstreams = plain["upstreams"]
    backends = sum(len(each.get("backends") or ()) for each in upstreams.values())
    others = ((len(plain.get(kind, ())), kind) for kind in ("splits", "blocks", "rollouts"))
    more = "".join(f", {count} {kind}" for count, kind in others if count)
    return f"{len(upstreams)} upstreams with {backends} backends{more}"


def _shown(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value)
