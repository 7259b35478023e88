"""What the admin API asks of the controller: one small Protocol and the values it hands over.

The controller implements `Instance`; the admin holds no state of its own beside it. Everything
here is read fresh for each request, so an answer never shows a mixture of two moments that
the admin itself kept.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol, TypeVar

from lb.balance.outlier import Ejected
from lb.config.schema import Config
from lb.control.backends.overrides import Forced
from lb.control.backends.prober import Check
from lb.control.group.operations import GroupOperations, Plain
from lb.control.group.store import Store
from lb.ipc.collector import young_only
from lb.ipc.edition import Edition
from lb.ipc.endpoints import Barred, Resolved
from lb.registry import BackendEntry, By, OfferRollout, Rollout
from lb.telemetry.metrics import Reading

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class WorkerStanding:
    """One worker slot. `edition` is the newest that is live in it, 0 while there is none."""

    slot: int
    pid: int
    up: bool
    edition: int
    restarts: int = 0


@dataclass(frozen=True, slots=True)
class InstanceFacts:
    """
    What `/v1/status` tells of the instance beside registry and metrics.

    `started` is wall time. `on_disk` is what `FileWatcher` says. `error` is the full text of
    the last failed reload, or None. `files` are all files of the config in force.
    `reloads` counts reloads by result (`ok`, `failed`); `reloaded` is the time of the last good
    one. `certificates`: `{"used_by", "cert", "names", "starts", "expires", ...}` of each.
    `config_hash` names what members should have alike of the config.
    `stopping` is true from the first stop signal on. `pid` is the supervisor's. `upgrade`:
    `{"state", "error", "at"}`: one that failed, or under way. `own_file_differs`: while a rollout
    is in force, whether the instance's own file says something else in its place.
    """

    name: str
    pid: int
    started: float
    generation: int
    source: str
    files: tuple[str, ...]
    on_disk: str
    error: str | None
    reloaded: float
    reloads: Mapping[str, int]
    workers: Sequence[WorkerStanding]
    config_hash: str
    stopping: bool = False
    certificates: Sequence[Mapping[str, Any]] = ()
    upgrade: Mapping[str, Any] | None = None
    own_file_differs: bool | None = None


class Rollouts(Protocol):
    """Configs for the whole group, as the admin sees them; see `control.rollouts`."""

    async def offer(self, command: OfferRollout) -> Rollout:
        """Offer a config to all instances that answer; return it once it is decided."""
        ...

    async def end(self, id_: int, how: str, by: By, key: str) -> Rollout:
        """`confirm`, `rollback` or `release` a rollout."""
        ...

    async def members(self, seconds: float = 0.0) -> dict[str, Plain]:
        """Say what each instance goes by, once it does; wait for that so many seconds."""
        ...


class Instance(Protocol):
    """The controller, as the admin sees it. Nothing but `reload`, `sync` and `stop` changes it."""

    @property
    def name(self) -> str: ...

    @property
    def group(self) -> GroupOperations: ...

    @property
    def config(self) -> Config: ...

    @property
    def store(self) -> Store: ...

    @property
    def rollouts(self) -> Rollouts: ...

    @property
    def edition(self) -> Edition:
        """The newest edition composed, live or on its way to the workers."""
        ...

    def edition_at(self, at: float) -> Edition:
        """What workers went by at a time of day, or the oldest that is remembered."""
        ...

    async def ask_workers(self, question: str, **fields: Any) -> list[Plain]:
        """
        What all workers answer to a question.

        `exchanges`, with an `id`: what is remembered of a request, in the access log's fields; with
        an empty one of those that failed. `clients`: who asks most. `kept`, with a route's name, a
        host and a target: what is known of the answer. `purge`, with `scopes`: whether
        they have voided these answers.
        """
        ...

    def standing(self) -> InstanceFacts: ...

    def changes(self, since: float, rows: int, kind: str = "") -> list[Plain]:
        """What changed since a time of day, so many rows at most; see `control.changes`."""
        ...

    def check(self, upstream: str, endpoint: str) -> Check | None:
        """What the prober knows of an endpoint, by its id; None where it is not probed."""
        ...

    def ejected(self) -> Ejected:
        """Endpoints that are out by what traffic showed, by upstream and id."""
        ...

    def forced(self) -> Forced:
        """Backends that are forced up or down on this instance alone."""
        ...

    def force(self, upstream: str, key: str, to: str, why: str) -> None:
        """Force a backend `up` or `down` here alone; `auto` ends that. `why` is for the log."""
        ...

    def cut(self, upstream: str, key: str) -> None:
        """Have this instance's workers cut what still runs on a backend that was removed."""
        ...

    def name_trouble(self, address: str) -> str | None:
        """Why a backend's name has no addresses, old ones, or not all in use; None: all is well."""
        ...

    def barred(self, upstream: str, backend: BackendEntry) -> Barred:
        """Which of a backend's endpoints nobody connects to, since the API may not lead there."""
        ...

    def resolved(self) -> Resolved:
        """Endpoint addresses of each backend address that is a name."""
        ...

    def reading(self) -> Reading:
        """All workers' counters, for `beside` to look at: there may be very many."""
        ...

    def unready(self) -> str:
        """Why this instance should get no traffic, in words; empty when it is ready."""
        ...

    def note_asked(self) -> None:
        """Somebody asked for readiness: a stop has reason to wait for `node.shutdown_delay`."""
        ...

    def routed_revision(self) -> int:
        """The newest revision by which *every* worker of this instance routes."""
        ...

    async def wait_routed(self, revision: int, seconds: float) -> bool:
        """Wait until `routed_revision` is at least `revision`; False when time ran out."""
        ...

    async def reload(
        self, by: By, *, dry_run: bool, force: bool, undo: bool = False
    ) -> Mapping[str, Any]:
        """
        Reload, or with `dry_run` only say what would change; `undo`: go back to the one before.

        Returns the plain reply of the design; raises `lb.config.load.ConfigErrors` for a bad
        file and other `AccordError`s for what kept a good one from going live.
        """
        ...

    async def sync(self, by: By, *, dry_run: bool) -> Mapping[str, Any]:
        """Make the registry's view of the file what this instance's file says (`config sync`)."""
        ...

    async def stop(self, drain: float | None) -> None:
        """Pass a graceful stop to the supervisor; `drain` in place of `node.drain_timeout`."""
        ...

    async def upgrade(self) -> int:
        """Run what is installed now; the new supervisor's pid once its workers serve.

        OperatorError, with the reason, where it does not: then nothing has changed.
        """
        ...


async def beside(work: Callable[[Reading], T], instance: Instance) -> T:
    """
    Do work with counters of now in a thread.

    With thousands of backends it takes a second, in which the loop has the group and its leases to
    attend to. What such work asks of the instance is replaced whole when it changes, never altered;
    how the group stands is not, and is asked for before.
    """
    counters = instance.reading()
    return await aside(lambda: work(counters.anew()))


async def aside(work: Callable[[], T]) -> T:
    """Do work that may be long in a thread, as `beside` does."""

    def done() -> T:
        with young_only():
            return work()

    return await asyncio.to_thread(done)
