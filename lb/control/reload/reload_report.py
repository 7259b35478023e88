"""Describes the outcome of a reload, for its response and for the log."""

import logging
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from lb.admin.controller_api import BackendDifferences
from lb.config.checks.section_warnings import unused_upstream_warnings
from lb.config.display.diff import ConfigDiff
from lb.config.display.drift import find_backend_drift
from lb.config.load import LoadedConfig, PlacedWarning
from lb.config.sections.schema import Config
from lb.control.reload.backend_sync import (
    FileSyncResult,
)
from lb.control.reload.backend_warnings import (
    drained_backend_warnings,
    kept_backend_warnings,
    unlisted_backend_warnings,
)
from lb.edits.file_edits import (
    NO_RECORD,
    FileUpstreams,
    LoadedLists,
    Records,
)
from lb.registry.serialize import to_full_dict
from lb.registry.splits import Split
from lb.registry.state import Registry

log = logging.getLogger(__name__)


def upstreams_in_splits(config: Config, splits: Mapping[str, Split]) -> set[str]:
    """Return the upstreams that the runtime splits of a config's routes use."""
    return {name for route, each in splits.items() if route in config.route for name, _ in each.shares}


def config_warnings(loaded: LoadedConfig, splits: Mapping[str, Split]) -> list[str]:
    """Return a config's warnings. Its checks cannot know that a runtime split uses an upstream."""
    if not splits:
        return list(map(str, loaded.placed_warnings))
    return [*warnings_without_registry(loaded), *warnings_with_registry(loaded, splits)]


def warnings_without_registry(loaded: LoadedConfig) -> list[str]:
    """Return those warnings of a config that do not depend on the registry."""
    return [str(each) for each in loaded.placed_warnings if each.check != unused_upstream_warnings.__name__]


def warnings_with_registry(loaded: LoadedConfig, splits: Mapping[str, Split]) -> list[str]:
    """Return the other warnings, as far as they apply with these runtime splits."""
    placed = {each.path: each for each in loaded.placed_warnings}
    findings = unused_upstream_warnings(loaded.config, upstreams_in_splits(loaded.config, splits))
    return [str(replace(placed.get(each.path, PlacedWarning("")), message=each.message)) for each in findings]


def describe_reload(changes: ConfigDiff, outcome: FileSyncResult) -> list[str]:
    """
    Describe a reload's changes, with backend changes as the registry applied them.

    The registry may refuse a backend change, already have it, or only now accept a change that it
    refused in an earlier reload.
    """
    done = {(each["upstream"], each["backend"]): each for each in outcome.changed()}
    lines = []
    for line in changes.changed:
        about = changes.backend_by_line.get(line)
        if about is None or about in done or about[0] in outcome.pending:
            lines.append(line)
    reported = set(changes.backend_by_line.values())
    all_lines = set(changes.changed)
    new = {upstream for upstream, _ in done if f"upstream.{upstream} added" in all_lines}
    lines += [
        _format_backend_change(each)
        for key, each in done.items()
        if key not in reported and key[0] not in new
    ]
    return lines


def skipped_edits(lists: LoadedLists, before: Records, outcome: FileSyncResult) -> list[str]:
    """Return the upstreams whose list was skipped, and had not been loaded `before` this reload."""
    return sorted(name for name in outcome.skipped() if lists.is_new_edit(name, before.get(name, NO_RECORD)))


def caught_up_upstreams(before: Records, after: Records, outcome: FileSyncResult) -> list[str]:
    """Return the upstreams for which a reload has brought this member up to date, but changed no backend."""
    changed = {name for name, reply in outcome.replies.items() if reply.changes}
    return sorted(
        name
        for name, record in after.items()
        if record.base not in (None, before.get(name, NO_RECORD).base) and name not in changed
    )


def edit_warnings(
    before: LoadedConfig, after: LoadedConfig, registry: Registry, outcome: FileSyncResult
) -> Iterable[str]:
    """Yield the warnings about backends that an edit has not changed as the file suggests."""
    previous = FileUpstreams.from_config(before.config)
    file = FileUpstreams.from_config(after.config, without=outcome.skipped())
    yield from kept_backend_warnings(previous, file, registry, outcome.pending)
    yield from drained_backend_warnings(previous, file, registry, outcome.pending)
    changed = {name for name, reply in outcome.replies.items() if reply.changes}
    yield from unlisted_backend_warnings(previous, file, registry, changed)


def log_file_sync_warnings(outcome: FileSyncResult, differences: BackendDifferences) -> None:
    """Log the lists that are refused, skipped or pending, and the other warnings of `outcome`."""
    for refusal in outcome.refused():
        name, detail = refusal["upstream"], refusal["detail"]
        log.warning(
            "upstream %s: backend changes were not applied: %s", name, detail, extra={"upstream": name}
        )
    for each in differences.unapplied:
        if each["reason"] not in ("refused", "pending"):
            log.warning("%s; %s", each["detail"], each["hint"], extra={"upstream": each["upstream"]})
    for warning in outcome.warnings:
        log.warning("%s", warning)
    if outcome.pending:
        log.warning(
            "backend changes in the config file are pending for %s: %s",
            ", ".join(outcome.pending),
            outcome.pending_reason,
        )


def describe_backend_drift(config: Config, registry: Registry) -> list[str]:
    """Describe how the registry's backends differ from the config, and who changed them."""
    upstreams = [
        {"name": name, "backends": list(map(to_full_dict, each.backends.values()))}
        for name, each in registry.upstreams.items()
    ]
    return find_backend_drift(config, upstreams)


def _format_backend_change(change: dict[str, Any]) -> str:
    """Describe a backend change in the same format as `config.diff`."""
    where = f"upstream.{change['upstream']}.backends"
    if change["action"] == "changed":
        return f"{where} {change['backend']}: {', '.join(change['fields'])}"
    return f"{where} {'+' if change['action'] == 'added' else '-'} {change['backend']}"
