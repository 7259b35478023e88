"""
This instance's side of config rollouts: validate the offer, vote, and apply the decision.

`lb.registry.rollouts` defines the state machine, and this module acts on its state. An instance
votes yes only when it is fully prepared: it has parsed the config with its own sections and
variables, checked the certificates and bound the sockets. An instance that cannot apply a rollout
that was decided without its vote stays on the last good config, reports why, and tries again at the
next reload.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from lb.cluster.member import Group
from lb.cluster.proposals import (
    NoQuorum,
    NotStored,
    RefusedError,
    UnknownOutcome,
    refuse,
)
from lb.cluster.transport.peers import SILENCE
from lb.config.load import ConfigErrors, Loaded, says_instead
from lb.config.rollout import KEPT_FILE, OFFERED_FILE, Rolled, kept_in
from lb.control.backend_sync import FileSays
from lb.control.parser_client import Parser
from lb.control.reloader import Reloader
from lb.errors import AccordError, reason_of
from lb.registry import (
    By,
    EndRollout,
    OfferRollout,
    Registry,
    Rollout,
    Stage,
    VoteOnRollout,
    apply,
)
from lb.registry.rollouts import REASON_LENGTH_MAX, VOTE_SECONDS_MAX, unsettled
from lb.storage.atomic_file import Disk, UnsettledError

log = logging.getLogger(__name__)

EARLY_SECONDS = 0.3  # Time to reject a clearly invalid config before offering it to others.
LOOK_SECONDS = 0.05  # Polling interval while waiting for a rollout to be applied.
AGAIN_SECONDS = 0.5  # Retry delay if the cluster cannot commit a proposal now.
TROUBLE_SECONDS = 10.0  # Retry delay after other errors, such as a full disk.
DECIDE_SECONDS_MAX = VOTE_SECONDS_MAX + 10.0  # Allows for a leader change.
# How long a connected member has to respond before it is left out of a vote. The transport drops a
# silent peer sooner than this, so a member that is merely slow is still included.
ANSWER_SECONDS_MAX = 2 * SILENCE
TAKE_SECONDS_MAX = 8.0  # How long a response waits for all members to apply the decision.

Plain = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Ready:
    """A prepared config. `held` lists the bound addresses that only this config needs."""

    loaded: Loaded
    held: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Obstacle:
    """
    Why this instance cannot apply a rollout, or its own file if `rollout` is 0.

    The error is obsolete once the active config's generation differs from `generation`.
    """

    rollout: int
    generation: int
    text: str


class Rollouts:
    """Follows the registry's rollouts. Each change wakes `run`, which handles them in turn."""

    def __init__(
        self,
        group: Group,
        reloader: Reloader,
        parser: Parser,
        wall: Callable[[], float],
        note: Callable[[Rollout, Sequence[str]], None],
    ) -> None:
        self._group = group
        self._reloader = reloader
        self._parser = parser
        self._folder = Path(reloader.in_force.loaded.config.node.data_dir)
        self._wall = wall
        self._note = note
        self._loop = asyncio.get_running_loop()
        self._disk = Disk()
        self._is_kept = False  # Whether a rolled-out config is stored in the data_dir.
        self._ready: dict[str, asyncio.Task[Ready]] = {}  # Keyed by config text.
        self._offering: set[str] = set()  # Config texts that this instance is offering.
        self._reading = asyncio.Lock()  # All offers use the same temporary file.
        self._settling = False
        self._problem: Obstacle | None = None
        self._seen: tuple[Rollout, ...] | None = None
        self._woken = asyncio.Event()
        self._settled: asyncio.Future[None] = self._loop.create_future()

    # --- Following the cluster ----------------------------------------------------------------

    def registry_changed(self, registry: Registry) -> None:
        """Wake `run` if the rollouts have changed. Most registry changes do not affect them."""
        if registry.rollouts is not self._seen:
            self._seen = registry.rollouts
            self._woken.set()

    async def run(self) -> None:
        """Follow the registry, until cancelled."""
        self._is_kept = await asyncio.to_thread(kept_in, str(self._folder)) is not None
        try:
            while True:
                self._woken.clear()
                try:
                    await self._follow()
                except (NoQuorum, NotStored, UnknownOutcome) as error:
                    log.debug("config rollout step postponed: %s", error.message)
                    self._loop.call_later(AGAIN_SECONDS, self._woken.set)
                except (AccordError, OSError) as error:
                    log.error("cannot process cluster-wide config rollouts now: %s", error)
                    self._loop.call_later(TROUBLE_SECONDS, self._woken.set)
                await self._woken.wait()
        finally:
            for ready in self._ready.values():
                ready.cancel()
            self._ready.clear()

    async def _follow(self) -> None:
        registry = self._group.registry
        voting, active = registry.voting, registry.in_force
        if voting is not None and self._group.name in voting.awaited:
            await self._vote(voting.id)
        wanted = unsettled(registry, self._live, self._failed)
        if wanted is not None or (active is None and self._is_kept):
            await self._settle(wanted or 0)
        await self._tidy()

    @property
    def _live(self) -> int:
        """The ID of the rollout active on this instance, or 0 for the local config file."""
        rollout = self._reloader.in_force.loaded.rollout
        return 0 if rollout is None else rollout.id

    @property
    def _failed(self) -> int | None:
        """The ID of the rollout that this instance failed to apply, if any."""
        return None if self._problem is None else self._problem.rollout

    async def _vote(self, id_: int) -> None:
        await self._group.member().confirm()  # A replayed log contains votes that ended long ago.
        rollout = self._group.registry.voting
        if rollout is None or rollout.id != id_:
            return
        no, digest, says = "", "", None
        try:
            ready = await self._make_ready(rollout.name, rollout.config)
            lists = FileSays.of(ready.loaded.config)
            digest = lists.digest()
            says = lists if rollout.offered.by.member == self._group.name else None
        except AccordError as error:
            no = error.brief[:REASON_LENGTH_MAX]
        vote = VoteOnRollout(
            rollout=id_, by=self._by(), at=self._wall(), no=no, digest=digest, says=says
        )
        try:
            refuse(await self._group.propose(vote))
        except RefusedError as error:
            # The backends are too many for one log entry or for the registry.
            no = error.brief[:REASON_LENGTH_MAX]
            refuse(await self._group.propose(replace(vote, no=no, says=None)))

    async def _settle(self, id_: int) -> None:
        """Apply the cluster's decision: rollout `id_`, or the local config file if it is 0."""
        rollout = self._group.registry.rollout(id_)
        # Otherwise the vote just confirmed it.
        if rollout is None or rollout.config not in self._ready:
            await self._group.member().confirm()
        registry = self._group.registry
        if (registry.in_force.id if registry.in_force else 0) != id_:
            self._woken.set()
            return
        self._settling = True
        try:
            if registry.in_force is not None:
                await self._take(registry.in_force)
            else:
                await self._leave(registry)
        finally:
            self._settling = False
            settled, self._settled = self._settled, self._loop.create_future()
            settled.set_result(None)

    async def _take(self, rollout: Rollout) -> None:
        """Apply a rollout. If that fails, store it anyway for the next reload."""
        rolled = Rolled(rollout.id, rollout.name, rollout.config)
        self._problem = None
        try:
            loaded = (await self._make_ready(rollout.name, rollout.config)).loaded
            assert loaded.rollout is not None, "internal error: the rollout's config was not parsed"
            in_place = replace(loaded.rollout, id=rollout.id)
            await self._keep(replace(rolled, instead_of=in_place.instead_of))
            reply = await self._reloader.take(replace(loaded, rollout=in_place))
            self._note(rollout, reply["changed"])
            log.info("rollout %d (%s) is active", rollout.id, rollout.name)
        except AccordError as error:
            self._note_problem(rollout.id, error)
            path = self._reloader.in_force.path
            instead_of = await asyncio.to_thread(says_instead, path, os.environ)
            await self._keep(replace(rolled, instead_of=instead_of))
            log.error(
                "cannot apply rollout %d (%s) on this instance; keeping the last good config: %s",
                *(rollout.id, rollout.name, error.brief),
            )

    async def _leave(self, registry: Registry) -> None:
        """Return to the local file: immediately after a revert, otherwise at the next reload."""
        await asyncio.to_thread(self._disk.remove, self._folder / KEPT_FILE)
        self._is_kept = False
        self._problem = None
        ended = [(each.ended.revision, each) for each in registry.rollouts if each.ended]
        _, last = max(
            (each for each in ended if each[1].since), default=(0, None), key=lambda each: each[0]
        )
        if last is not None and last.stage is Stage.REVERTED:
            try:
                reply = await self._reloader.reload(self._by())
                self._note(last, reply["changed"])
            except AccordError as error:
                self._note_problem(0, error)
                log.error("cannot switch back to the local config file: %s", error.brief)
        await self._reloader.release()

    def _note_problem(self, rollout: int, error: AccordError) -> None:
        self._problem = Obstacle(rollout, self._reloader.in_force.generation, error.brief)

    def _by(self) -> By:
        return By(member=self._group.name, source="rollout")

    # --- Preparing ----------------------------------------------------------------------------

    def _make_ready(self, name: str, config: str) -> asyncio.Task[Ready]:
        """Return the task that prepares a config, starting one if none exists or it failed."""
        begun = self._ready.get(config)
        if begun is None or (begun.done() and begun.exception() is not None):
            self._ready[config] = self._loop.create_task(self._read_and_hold(name, config))
        return self._ready[config]

    async def _read_and_hold(self, name: str, config: str) -> Ready:
        path = self._folder / OFFERED_FILE
        async with self._reading:
            try:
                await asyncio.to_thread(self._disk.write, path, Rolled(0, name, config).to_bytes())
                loaded = await self._parser.parse(str(path))
            except OSError as error:
                raise NotStored(f"cannot write {path}: {error.strerror}") from error
            finally:
                await asyncio.to_thread(self._disk.remove, path)
        return Ready(loaded, tuple(await self._reloader.hold(loaded.config)))

    async def _tidy(self) -> None:
        """Release the resources prepared for configs that are no longer needed."""
        registry = self._group.registry
        needed = {registry.voting.config} if registry.voting else set()
        if registry.in_force and unsettled(registry, self._live, self._failed) is not None:
            needed.add(registry.in_force.config)
        for config in self._ready.keys() - needed - self._offering:
            ready = self._ready.pop(config)
            await asyncio.wait({ready})  # Cancelling the task could leak bound sockets.
            if not ready.cancelled() and ready.exception() is None:
                await self._reloader.let_go(ready.result().held)

    async def _keep(self, rolled: Rolled) -> None:
        try:
            data = rolled.to_bytes()
            await asyncio.to_thread(self._disk.replace, self._folder / KEPT_FILE, data)
            self._is_kept = True
        except (OSError, UnsettledError) as error:
            # The registry still has the rollout, so it is applied from there at the next start.
            log.error("cannot save the rolled-out config in %s: %s", self._folder, reason_of(error))

    # --- Operator requests --------------------------------------------------------------------

    @property
    def problem(self) -> str:
        """Why this instance has not applied the cluster's decision, or "" if it has."""
        problem, generation = self._problem, self._reloader.in_force.generation
        return "" if problem is None or problem.generation != generation else problem.text

    async def offer(self, command: OfferRollout) -> Rollout:
        """
        Offer a config to all instances, and return the rollout once it is decided.

        The voters of `command` are set here, to the members that currently respond.

        Raises:
            ConfigErrors: The config is invalid on this instance.
        """
        name, config = command.name, command.config
        await self._group.member().confirm()  # Fail early if there is no leader.
        answers = await self._group.ask_all("standing", {}, ANSWER_SECONDS_MAX)
        live = [each for each, said in answers.items() if "error" not in said]
        command = replace(command, voters=(self._group.name, *live))
        _, foreseen = apply(self._group.registry, command)
        refuse(foreseen)
        self._offering.add(config)
        try:
            ready = self._make_ready(name, config)
            await asyncio.wait({ready}, timeout=EARLY_SECONDS)
            if ready.done():
                ready.result()
            reply = await self._group.propose(command)
            refuse(reply)
            rollout = await self._outcome(reply.revision)
            if rollout.stage is Stage.ABORTED and ready.done():
                with_errors = None if ready.cancelled() else ready.exception()
                if isinstance(with_errors, ConfigErrors):
                    # These have full positions; a vote carries only the first error.
                    raise with_errors
            return rollout
        finally:
            self._offering.discard(config)
            self._woken.set()

    async def _outcome(self, id_: int) -> Rollout:
        def decided() -> bool:
            return self._find(id_).stage is not Stage.VOTING

        if not await self._group.until(decided, DECIDE_SECONDS_MAX):
            raise UnknownOutcome(
                f"config rollout {id_} is still waiting for votes: not every instance has"
                " reported whether it can load the new config",
                "run `lb rollout status` to see the result",
            )
        return self._find(id_)

    async def end(self, id_: int, how: str, by: By, key: str) -> Rollout:
        """Confirm a rollout, roll it back, or release it."""
        command = EndRollout(rollout=id_, how=how, by=by, at=self._wall(), idempotency_key=key)
        refuse(await self._group.propose(command))
        return self._find(id_)

    def _find(self, id_: int) -> Rollout:
        rollout = self._group.registry.rollout(id_)
        if rollout is None:
            raise RefusedError("not-found", f"rollout {id_} does not exist")
        return rollout

    async def members(self, seconds: float = 0.0) -> dict[str, Plain]:
        """
        Return `{"rollout": id, "problem": text}` for each instance, by name.

        Instances that have not yet applied the current decision get up to `seconds` to do so.
        """
        params = {"revision": self._group.registry.revision, "seconds": seconds}
        patience = seconds + ANSWER_SECONDS_MAX
        own, others = await asyncio.gather(
            self.settled(None, params), self._group.ask_all("rollout", params, patience)
        )
        return dict(sorted({self._group.name: own, **others}.items()))

    async def settled(self, _: object, params: Plain) -> Plain:
        """Return this instance's rollout state once it has applied the decision or failed to."""
        until = self._loop.time() + min(params["seconds"], TAKE_SECONDS_MAX)
        while not self._is_settled(params["revision"]) and (left := until - self._loop.time()) > 0:
            await asyncio.wait({self._settled}, timeout=min(left, LOOK_SECONDS))
        return {"rollout": self._live, "problem": self.problem}

    def _is_settled(self, revision: int) -> bool:
        """Return whether this instance has handled the decision as of `revision` or later."""
        registry = self._group.registry
        settled = unsettled(registry, self._live, self._failed) is None
        return registry.revision >= revision and not self._settling and settled
