"""Warns about backends whose state after a reload is not what the config file suggests."""

from collections.abc import Container, Iterator, Sequence

from lb.edits.file_edits import (
    FileUpstreams,
    are_same_backends,
)
from lb.model import State
from lb.registry.state import Registry
from lb.registry.values import (
    FileBackendList,
    Source,
    UpstreamEntry,
    backends_by_key,
)

LISTED_MAX = 5  # Maximum number of backends listed in one warning.


def runtime_change_warnings(before: Container[str], file: FileUpstreams, registry: Registry) -> Iterator[str]:
    """
    Yield a warning for each upstream that is new in the file but has runtime changes.

    `before` holds the upstreams of the previous config. The changes may have been made through the
    API months ago and forgotten.
    """
    for name, backends in file.upstreams.items():
        entry = registry.upstreams.get(name)
        if backends is None or entry is None or name in before:
            continue
        named = backends_by_key(backends)
        drift = [f"{key} was removed" for key in named if key not in entry.backends]
        for key, backend in entry.backends.items():
            if backend.ttl is None and key not in named:
                drift.append(f"{key} was added")
            elif backend.ttl is None and backend.state is not State.ACTIVE:
                drift.append(f"{key} is {backend.state.value}")
        if drift:
            yield (
                f"upstream {name} was changed at runtime before it was added to the config file, "
                f"and those changes are kept: {list_first(drift)}; see `lb backend list {name}`"
            )


def kept_backend_warnings(
    before: FileUpstreams, file: FileUpstreams, registry: Registry, pending: Container[str] = ()
) -> Iterator[str]:
    """
    Yield a warning for each upstream that keeps backends although the file has dropped them.

    `before` is the previous config, and `pending` has the upstreams whose changes are not decided yet.
    """
    for name, backends in file.upstreams.items():
        entry, deploy = registry.upstreams.get(name), registry.deploys.get(name)
        if backends is None or entry is None or name in pending:
            continue
        listed = backends_by_key(backends)
        if deploy is None and entry.backends.keys() <= listed.keys():
            continue
        previous = backends_by_key(before.upstreams.get(name) or ())
        applied = entry.last_applied.declared if entry.last_applied else {}
        is_deploying = deploy is not None and deploy.is_running
        kept = []
        for key, backend in entry.backends.items():
            if (wanted := listed.get(key)) is None:
                is_kept = key in previous or (backend.source is Source.FILE and key not in applied)
            else:  # A weight of 0 or the role of a backup would also take it out of service.
                is_ignored = (wanted.backup and not backend.backup) or wanted.weight == 0 < backend.weight
                is_kept = is_deploying and is_ignored and wanted != previous.get(key)
            if is_kept:
                kept.append(key)
        if kept:
            hint = (
                f"to remove a backend, stop any agent that registers it, and run `lb backend remove {name}`"
            )
            if _lists_retired_address(entry, backends):
                hint = _export_hint(name)
            reason = "the running deploy needs both versions" if is_deploying else hint
            yield (
                f"upstream {name} keeps {list_first(kept)}, although the config has "
                f"dropped {'it' if len(kept) == 1 else 'them'}; {reason}"
            )


def unlisted_backend_warnings(
    before: FileUpstreams, file: FileUpstreams, registry: Registry, changed: Container[str]
) -> Iterator[str]:
    """
    Yield a warning for each edited backend list that omits active backends which were added at runtime.

    `before` is the previous config.
    `kept_backend_warnings` reports the backends that came from a file. The upstreams in `changed` count as
    edited, because the reload has changed their backends, as `--reapply` can.
    """
    for name, backends in file.upstreams.items():
        entry = registry.upstreams.get(name)
        previous = before.upstreams.get(name)
        if (
            backends is None
            or entry is None
            or name not in before.upstreams
            or (are_same_backends(backends, previous) and name not in changed)
        ):
            continue
        named = backends_by_key(backends).keys() | backends_by_key(previous or ()).keys()
        unlisted = [
            key
            for key, each in entry.backends.items()
            if key not in named and each.state is State.ACTIVE and each.source is not Source.FILE
        ]
        if unlisted:
            hint = f"to take a backend out of service, run `lb backend drain {name} {unlisted[0]}`"
            if _lists_retired_address(entry, backends):
                hint = _export_hint(name)
            yield (
                f"upstream {name} also sends traffic to {list_first(unlisted)}, which the config does not"
                " list, because an edit does not remove what a deploy, a command or an agent has added;"
                f" {hint}"
            )


def drained_backend_warnings(
    before: FileUpstreams, file: FileUpstreams, registry: Registry, pending: Container[str] = ()
) -> Iterator[str]:
    """Yield a warning for each edited backend list that has backends which a deploy keeps drained."""
    for name, backends in file.upstreams.items():
        entry = registry.upstreams.get(name)
        if backends is None or entry is None or name in pending or name not in before.upstreams:
            continue
        if are_same_backends(backends, before.upstreams[name]):
            continue
        listed = filter(None, (entry.backends.get(each.key) for each in backends))
        if drained := [each.key for each in listed if each.drained_by_deploy and not each.is_enabled]:
            hint = (
                f"to use it, run `lb backend enable {name} {drained[0]}`, or else remove it from the config"
            )
            # Only a backup is meant to run beside the deployed version.
            if any(each.key in drained and not each.backup for each in backends):
                hint = f"to catch up with the deploy, use the list of `lb upstream export {name}`"
            yield (
                f"upstream {name} sends no traffic to {list_first(drained)}, not even as a backup, because a"
                f" deploy has drained {'it' if len(drained) == 1 else 'them'}; {hint}"
            )


def _lists_retired_address(entry: UpstreamEntry, backends: FileBackendList) -> bool:
    retired = entry.retirement.retired if entry.retirement else {}
    return any(each.address in retired for each in backends)


def _export_hint(upstream: str) -> str:
    return f"the config lists a retired address, so use the list of `lb upstream export {upstream}`"


def list_first(items: Sequence[str]) -> str:
    """Join the first `LISTED_MAX` items, and count the others."""
    more = f" and {len(items) - LISTED_MAX} more" if len(items) > LISTED_MAX else ""
    return ", ".join(items[:LISTED_MAX]) + more
