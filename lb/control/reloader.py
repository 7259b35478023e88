"""
Config reloads: a new config is either activated, or rejected without changing anything.

A reload parses the file in the parser process, compares it with the active config, binds sockets,
resolves hostnames and builds a trial config snapshot. Any failure up to this point rolls everything
back. After it, the config is active. The file's backend changes are proposed to the registry, which
may refuse them for individual upstreams, and the config snapshot is sent to the workers. A worker
that does not apply it in time is replaced.

A setting that requires a restart retains its old value in the active config, so every reload
reports it again until the restart.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from typing import Any

from lb.cluster.proposals import RefusedError, Store
from lb.config.diff import ConfigDiff, diff, security_changes
from lb.config.drift import live_differences
from lb.config.load import Loaded, is_same
from lb.config.schema import Config, Group
from lb.config.section import Section, needs_restart
from lb.config.store import STORE_KEYS
from lb.control.active_config import ConfigInForce
from lb.control.backend_sync import (
    FileMemory,
    FileOutcome,
    FileSays,
    left_behind,
    plan_proposals,
    plan_sync,
    propose_all,
    try_all,
)
from lb.control.publisher import Publisher
from lb.control.split_reset import end_overtaken, written_at
from lb.control.supervisor_client import SupervisorClient
from lb.control.upstream_eviction import Ask, make_room, plan_room
from lb.discovery.resolver import Resolver
from lb.errors import OperatorError
from lb.registry import ApplyFile, By, Registry, RemoveUpstream, whole_plain

log = logging.getLogger(__name__)

Wait = Callable[[], Awaitable[None]]

CHANGES_NAMED_MAX = 5  # Changes listed in one log line; the rest are only counted.
RELOADS_MAX = 8  # One runs and the others wait. Further reloads are rejected.
LIVE_SECONDS_MAX = 5.0  # Time for workers to apply a reload; more if preparing it took longer.
NAMES_SECONDS_MAX = 2.0  # Wait for new hostnames to resolve; slower results are applied later.
PENDING_AGAIN = 0.5  # Seconds between retries of undecided proposals.


@dataclass(frozen=True, slots=True)
class Parts:
    """
    The dependencies of `Reloader`.

    Attributes:
        parse: Reads and validates the config file.
        prepare: Loads the certificates that a config references.
        adopt: Activates a config. Once it returns, all components and new config snapshots use that
            config. It is called with the old config to roll back.
        wall: Returns Unix time.
    """

    parse: Callable[[], Awaitable[Loaded]]
    prepare: Callable[[Config], Awaitable[None]]
    adopt: Callable[[ConfigInForce], None]
    supervisor: SupervisorClient
    store: Store
    memory: FileMemory
    publisher: Publisher
    resolver: Resolver
    wall: Callable[[], float]
    ask: Ask  # Queries the status of the other members.
    member: str = ""  # This instance's name, as in `By`.


class Reloader:
    """The only way to change the active config. Reloads run one at a time."""

    def __init__(self, parts: Parts, in_force: ConfigInForce) -> None:
        self._parts = parts
        self._in_force = in_force
        self._turn = asyncio.Lock()
        self._asked = 0
        self._again: asyncio.Task[None] | None = None
        # The last requested config, its applicable version, and its keys that need a restart.
        self._last: tuple[Config, Config, list[str]] | None = None
        self._before = b""  # The previous config for undo, as `ConfigInForce.part`.

    @property
    def in_force(self) -> ConfigInForce:
        """The active config and its origin."""
        return self._in_force

    async def start(self) -> FileOutcome:
        """At startup, propose the backend changes made since the file was last applied."""
        async with self._turn:
            return await self._propose(By(member=self._parts.member, source="file"), force=False)

    async def when_idle(self, then: Callable[[], None]) -> None:
        """Call `then` once all previously requested reloads have finished."""
        async with self._turn:
            then()

    async def reload(
        self,
        by: By,
        *,
        dry_run: bool = False,
        force: bool = False,
        undo: bool = False,
        after: Wait | None = None,
    ) -> dict[str, Any]:
        """
        Load the config file and activate it. Return the body of the reload response.

        Args:
            dry_run: Only report what would change.
            undo: Restore the previous config instead of reading the file.
            after: Awaited while holding the reload lock, so that an upgrade waits for this reload
                instead of dropping it.

        Raises:
            ConfigErrors: The file is invalid. Nothing has changed.
            AccordError: A valid config could not be activated. Nothing has changed.
        """
        async with self._queued():
            if after is not None:
                await after()
            loaded = await (self._loaded_before() if undo else self._parts.parse())
            await self._parts.prepare(loaded.config)
            if loaded.rollout is not None and loaded.rollout.strays:
                raise RefusedError(
                    "rollout-active",
                    f"{self._in_force.path} changes settings that the active rollout "
                    "overrides (a rollout is a config deployed to all instances)",
                    "apply the change with `lb rollout apply`, or run `lb rollout detach` first",
                )
            changes, config = await self._compared_with(loaded.config)
            loaded = replace(loaded, config=config)
            if dry_run:
                return await self._foresee(loaded, changes, by, force=force)
            undone = self._in_force.loaded.digest if undo else ""
            return await self._go_live(loaded, changes, by, force=force, undone=undone)

    async def _compared_with(self, wanted: Config) -> tuple[ConfigDiff, Config]:
        """
        Return the differences from the active config, and the config to apply without a restart.

        If that config is already active, the same object is returned, so components can skip work.
        """
        running = self._in_force.loaded.config
        if wanted is running:
            return ConfigDiff(), running
        if self._last is not None and self._last[0] is wanted and self._last[1] is running:
            return ConfigDiff(needs_restart=self._last[2]), running
        changes = await asyncio.to_thread(diff, running, wanted)
        config = keep_restart_keys(running, wanted)
        self._last = wanted, config, changes.needs_restart
        return changes, config

    def require_before(self) -> None:
        """Raise RefusedError unless there is a reload that can be undone."""
        if self._in_force.loaded.rollout is not None:
            hint = "run `lb rollout rollback` to restore the previous config on all instances"
            raise RefusedError(
                "rollout-active",
                "cannot undo a reload while a rollout is active: this instance uses the "
                "config from `lb rollout apply`",
                hint,
            )
        if self._in_force.undone and not self._before:
            what = "the last reload has already been undone"
            raise RefusedError("no-previous-config", what, "edit the config file and reload it")
        if not self._before:
            raise RefusedError(
                "no-previous-config",
                "there is no reload to undo: none has changed the config since the controller "
                "started or the last rollout ended",
                "edit the config file and reload it",
            )

    async def _loaded_before(self) -> Loaded:
        self.require_before()
        return (await asyncio.to_thread(ConfigInForce.from_part, self._before)).loaded

    async def hold(self, config: Config) -> list[str]:
        """Bind the additional sockets that `config` needs. Return their addresses for `let_go`."""
        held = addresses_of(self._in_force.loaded.config)
        new = [address for address in addresses_of(config) if address not in held]
        await self._parts.supervisor.ensure(new)
        return new

    async def let_go(self, addresses: Iterable[str]) -> None:
        """Release sockets bound by `hold`, except those that the active config uses."""
        async with self._turn:
            used = addresses_of(self._in_force.loaded.config)
            self._parts.supervisor.forget(each for each in addresses if each not in used)

    async def take(self, loaded: Loaded) -> dict[str, Any]:
        """Activate a rollout on this instance. Fails like `reload`, changing nothing."""
        async with self._turn:
            await self._parts.prepare(loaded.config)
            running = self._in_force.loaded.config
            changes = await asyncio.to_thread(diff, running, loaded.config)
            loaded = replace(loaded, config=keep_restart_keys(running, loaded.config))
            by = By(member=self._parts.member, source="rollout")
            reply = await self._go_live(loaded, changes, by, force=False)
            # Report its backend changes too, although the registry already had them.
            return reply | {"changed": changes.changed}

    async def release(self) -> None:
        """Detach the active config from its rollout. The next reload reads the local file."""
        async with self._turn:
            loaded = replace(self._in_force.loaded, rollout=None)
            self._adopt(replace(self._in_force, loaded=loaded))

    async def sync(self, by: By, *, dry_run: bool = False) -> dict[str, Any]:
        """Reset the registry's file view to the backends in the active config."""
        parts = self._parts
        async with self._queued():
            config = self._in_force.loaded.config
            says = FileSays.of(config)
            commands = plan_sync(says, by=by, at=parts.wall())
            if dry_run:
                outcome, _ = try_all(parts.store.registry, commands)
                live = _live(config, parts.store.registry)
                return _sync_reply(outcome, dry_run=True) | {"live": live}
            outcome = await propose_all(parts.store, parts.memory, commands)
            return _sync_reply(outcome, dry_run=False)

    async def close(self) -> None:
        """Stop retrying pending proposals."""
        again, self._again = self._again, None
        if again is not None:
            again.cancel()
            await asyncio.gather(again, return_exceptions=True)

    @asynccontextmanager
    async def _queued(self) -> AsyncIterator[None]:
        """Acquire the reload lock. Raise OperatorError if too many reloads are queued."""
        if self._asked >= RELOADS_MAX:
            raise OperatorError(
                f"too many reloads are queued (limit {RELOADS_MAX})",
                "wait for a reload to finish, then try again",
            )
        self._asked += 1
        try:
            async with self._turn:
                yield
        finally:
            self._asked -= 1

    # Reloading

    async def _go_live(
        self, loaded: Loaded, changes: ConfigDiff, by: By, *, force: bool, undone: str = ""
    ) -> dict[str, Any]:
        loop, parts, before = asyncio.get_running_loop(), self._parts, self._in_force
        began = loop.time()
        after = before.followed_by(loaded, parts.wall(), undone)
        await asyncio.to_thread(after.write_out)
        old, new = addresses_of(before.loaded.config), addresses_of(loaded.config)
        with parts.resolver.holding(_names_to_come(loaded.config)):
            with ExitStack() as undo:
                added = [address for address in new if address not in old]
                await parts.supervisor.ensure(added)
                undo.callback(parts.supervisor.forget, added)
                await parts.resolver.first_answers(NAMES_SECONDS_MAX)
                undo.callback(self._adopt, before)
                self._adopt(after)
                parts.publisher.rehearse()
                undo.pop_all()
            # From here on the config is active, even if the registry refuses the backend changes.
            outcome = await self._propose(by, force=force)
            outcome.warnings += await self._end_splits(before.loaded.config, loaded, by)
            outcome.warnings += left_behind(
                before.loaded.config.upstream, FileSays.of(loaded.config), parts.store.registry
            )
            edition = parts.publisher.publish()
            patience = max(LIVE_SECONDS_MAX, loop.time() - began)
            silent = await parts.publisher.wait_live(edition.number, patience)
        for slot in sorted(silent):
            log.error(
                "worker %d did not load the new config (snapshot %d) within %.0f s: replacing "
                "the worker",
                *(slot, edition.number, patience),
            )
            parts.supervisor.replace(slot)
        parts.supervisor.forget(address for address in old if address not in new)
        if undone:
            self._before = b""  # A repeated undo must not bring the undone config back.
        elif not is_same(loaded.digest, before.loaded.digest):
            # A reload of unchanged files must not overwrite the undo target. A rollout is never an
            # undo target, because it must be restored on all instances or on none.
            self._before = b"" if before.loaded.rollout else before.part
        return {
            **self._reply(changes, outcome, loaded),
            "edition": edition.number,
            "revision": edition.revision,
            "replaced": sorted(silent),
        }

    def _adopt(self, in_force: ConfigInForce) -> None:
        self._in_force = in_force
        self._parts.adopt(in_force)

    def _reply(self, changes: ConfigDiff, outcome: FileOutcome, loaded: Loaded) -> dict[str, Any]:
        reply: dict[str, Any] = {
            "generation": self._in_force.generation,
            "changed": what_changed(changes, outcome),
            "needs_restart": changes.needs_restart,
            "refused": outcome.refused(),
            "stale": outcome.stale(),
            "differs": outcome.differs(),
            "warnings": [*loaded.warnings, *outcome.warnings],
        }
        _add_pending(reply, outcome)
        return reply

    async def _foresee(
        self, loaded: Loaded, changes: ConfigDiff, by: By, *, force: bool
    ) -> dict[str, Any]:
        """Return the response that a reload would give, as far as a dry run can tell."""
        commands = self._plan(loaded, by, force=force)
        _, registry = try_all(self._parts.store.registry, await self._plan_room(loaded, commands))
        outcome, after = try_all(registry, commands)
        live = _live(loaded.config, after)  # The file's own changes are reported under `changed`.
        return {**self._reply(changes, outcome, loaded), "live": live, "dry_run": True}

    # Backend changes from the config file

    def _plan(self, loaded: Loaded, by: By, *, force: bool) -> list[ApplyFile]:
        parts = self._parts
        if loaded.rollout is not None:
            return []  # Its backends were applied in the revision that activated the rollout.
        return plan_proposals(
            parts.memory,
            FileSays.of(loaded.config),
            parts.store.registry,
            by=by,
            at=parts.wall(),
            force=force,
        )

    async def _plan_room(
        self, loaded: Loaded, commands: Sequence[ApplyFile]
    ) -> list[RemoveUpstream]:
        parts, own = self._parts, loaded.config.upstream
        return await plan_room(parts.store.registry, commands, own, parts.ask)

    async def _propose(self, by: By, *, force: bool) -> FileOutcome:
        """Propose the backend changes, and retry undecided ones in the background."""
        await self.close()
        outcome = await self._propose_once(by, force=force)
        _tell(outcome)
        if outcome.pending:
            loop = asyncio.get_running_loop()
            self._again = loop.create_task(self._propose_again(by, force=force))
        return outcome

    async def _end_splits(self, before: Config, loaded: Loaded, by: By) -> list[str]:
        parts, at = self._parts, self._parts.wall()
        written = at if loaded.rollout else await asyncio.to_thread(written_at, loaded.files)
        return await end_overtaken(parts.store, before, loaded, written, by, at)

    async def _propose_again(self, by: By, *, force: bool) -> None:
        while True:
            await asyncio.sleep(PENDING_AGAIN)
            # Plan again: a proposal with an unknown outcome may have been committed by now.
            outcome = await self._propose_once(by, force=force)
            if not outcome.pending:
                _tell(outcome)
                log.info("pending backend changes from the config file have been processed")
                return

    async def _propose_once(self, by: By, *, force: bool) -> FileOutcome:
        parts, loaded = self._parts, self._in_force.loaded
        commands = self._plan(loaded, by, force=force)
        await make_room(parts.store, await self._plan_room(loaded, commands))
        return await propose_all(parts.store, parts.memory, commands)


def keep_restart_keys(running: Config, wanted: Config) -> Config:
    """Return `wanted`, but with the `running` values of all settings that require a restart."""
    update: dict[str, Any] = {}
    for name, field in Config.model_fields.items():
        before, after = getattr(running, name), getattr(wanted, name)
        if isinstance(before, Section) and isinstance(after, Section):
            kept = {key: getattr(before, key) for key in _restart_keys(type(after))}
            update[name] = after.model_copy(update=kept)
        elif needs_restart(field):
            update[name] = before
    group = update.get("cluster")
    if running.cluster and isinstance(group, Group) and not (group.store or group.members):
        # Leaving an external store requires `members`, which changes only at a restart.
        store = {key: getattr(running.cluster, key) for key in STORE_KEYS if not group.join}
        update["cluster"] = group.model_copy(update=store)
    if security_changes(running, wanted):
        assert running.cluster is not None
        # Never let a peer listener that others can reach run without authentication.
        kept = {key: getattr(running.cluster, key) for key in ("tls", "secret", "secret_file")}
        update["cluster"] = update["cluster"].model_copy(update=kept)
    return wanted.model_copy(update=update)


def _restart_keys(section: type[Section]) -> list[str]:
    return [key for key, field in section.model_fields.items() if needs_restart(field)]


def addresses_of(config: Config) -> list[str]:
    """Return the config's listener addresses, without duplicates."""
    return list(dict.fromkeys(a for listener in config.listener.values() for a in listener.address))


def what_changed(changes: ConfigDiff, outcome: FileOutcome) -> list[str]:
    """
    Describe a reload's changes, with backend changes as the registry applied them.

    The registry may refuse a backend change, already have it, or only now accept a change that it
    refused in an earlier reload.
    """
    done = {(each["upstream"], each["backend"]): each for each in outcome.changed()}
    lines = []
    for line in changes.changed:
        about = changes.about.get(line)
        if about is None or about in done or about[0] in outcome.pending:
            lines.append(line)
    told = set(changes.about.values())
    new = {upstream for upstream, _ in done if f"upstream.{upstream} added" in changes.changed}
    lines += [
        _in_words(each) for key, each in done.items() if key not in told and key[0] not in new
    ]
    return lines


def in_one_line(changes: Sequence[str]) -> str:
    """Join the first few changes into one line, followed by a count of the rest."""
    more = len(changes) - CHANGES_NAMED_MAX
    named = "; ".join(changes[:CHANGES_NAMED_MAX]) or "nothing changed"
    return named + (f"; and {more} more" if more > 0 else "")


def _names_to_come(config: Config) -> Collection[str]:
    return {b.address for upstream in config.upstream.values() for b in upstream.backends or ()}


def _tell(outcome: FileOutcome) -> None:
    for each in outcome.refused():
        about = {"upstream": each["upstream"]}
        log.warning(
            "upstream %s: backend changes were not applied: %s",
            each["upstream"],
            each["detail"],
            extra=about,
        )
    for each in outcome.stale():
        log.warning(
            "upstream %s: ignored the config file entry for %s because the cluster's "
            "backend list has a newer change",
            *(each["upstream"], each["backend"]),
        )
    for each in outcome.differs():
        log.warning(
            "upstream %s: %s differs from the registry (the cluster's backend list), "
            "which takes precedence when a config file is first loaded; run `lb config "
            "sync` to make the registry match the file",
            *(each["upstream"], each["backend"]),
        )
    for warning in outcome.warnings:
        log.warning("%s", warning)
    if outcome.pending:
        log.warning(
            "backend changes in the config file are pending for %s: %s",
            *(", ".join(outcome.pending), outcome.why_pending),
        )


def _live(config: Config, registry: Registry) -> list[str]:
    """Describe how the registry's backends differ from the config, and who changed them."""
    shown = [
        {"name": name, "backends": list(map(whole_plain, each.backends.values()))}
        for name, each in registry.upstreams.items()
    ]
    return live_differences(config, shown)


def _sync_reply(outcome: FileOutcome, *, dry_run: bool) -> dict[str, Any]:
    reply: dict[str, Any] = {
        "changed": [_in_words(each) for each in outcome.changed()],
        "refused": outcome.refused(),
        "warnings": outcome.warnings,
        "revision": max((each.revision for each in outcome.replies.values()), default=0),
        "dry_run": dry_run,
    }
    _add_pending(reply, outcome)
    return reply


def _add_pending(reply: dict[str, Any], outcome: FileOutcome) -> None:
    if outcome.pending:
        reply["pending"] = {"upstreams": outcome.pending, "reason": outcome.why_pending}


def _in_words(change: dict[str, Any]) -> str:
    """Describe a backend change in the same format as `config.diff`."""
    where = f"upstream.{change['upstream']}.backends"
    if change["what"] == "changed":
        return f"{where} {change['backend']}: {', '.join(change['fields'])}"
    return f"{where} {'+' if change['what'] == 'added' else '-'} {change['backend']}"
