"""
Collects the members' alarms, and sends the notifications that `outbox` asks for.

The leader is the sender. Any other member with a webhook becomes one if it has not been asked for its alarms
lately by the leader, or by a member whose name sorts before its own. Each side of a partition therefore has
one sender, and so does a cluster whose leader has no webhook. A sender that cannot reach the receiver keeps
trying, but no longer holds the others back.

After a change of leader or a stall, two members can briefly both be senders. A member therefore starts no
message while the replies to its poll show that another is delivering one, or takes precedence.
"""

import asyncio
import logging
from collections.abc import Iterable, Mapping
from dataclasses import field, replace
from functools import partial
from math import inf
from pathlib import Path
from time import monotonic
from typing import Final

import orjson
from pydantic import TypeAdapter

from lb.admin.controller_api import ControllerApi, run_in_thread
from lb.alarms.impact import NEVER_S, UpstreamState
from lb.alarms.member_view import MemberView
from lb.alarms.messages import TEST, build_message, demotion_notices, rollback_notices
from lb.alarms.monitor import AlarmMonitor
from lb.alarms.outbox import ABSENCES, DOWN, NO_QUORUM, Notice, Outbox, ReportedAlarm
from lb.alarms.upstream_facts import is_out_of_service, read_states
from lb.alarms.upstream_watch import Symptoms
from lb.alarms.webhook import post_message
from lb.cluster.log.state_machine import AppliedEntry
from lb.cluster.transport.rpc import Call
from lb.config.sections.notify import Notify
from lb.errors import error_reason
from lb.registry.deploys import Deploy
from lb.registry.state import Registry
from lb.storage.atomic_file import AtomicFileIo, NotDurableError
from lb.support.aligned_timers import aligned_delay
from lb.support.fast_dataclass import dataclass
from lb.support.waiters import Waiters
from lb.support.wall_clock import wall_time

log = logging.getLogger(__name__)

OUTBOX_FILE: Final = "notifications.json"
POLL_S: Final = 2.0
POLL_LAG: Final = 0.2  # Poll this fraction of a period after the monitor's refresh, to see its result.
TAKEOVER_S: Final = 10.0
SETTLE_S: Final = 15.0  # A new controller needs this long to find the problems that its predecessor knew.
STATES_MAX: Final = 2_000  # The upstreams that the members compare. Those that are down come first.


@dataclass(frozen=True, slots=True)
class MemberAlarms:
    """
    A member's alarms, and its notices that the caller lacks.

    Attributes:
        is_settled: See `SETTLE_S`.
        upstreams: Its view of the upstreams that the call names.
        is_sender: It still counts as a sender after this call, and is not stuck.
        is_delivering: It is delivering a message, and is not stuck.
    """

    alarms: list[ReportedAlarm]
    notices: list[Notice]
    is_settled: bool
    upstreams: dict[str, UpstreamState] = field(default_factory=dict)
    is_sender: bool = False
    is_delivering: bool = False


class CollectAlarms(Call[MemberAlarms], method="collect_alarms"):
    """
    Get a member's alarms with these `names`, and exchange notices with it.

    Attributes:
        is_stuck: See `Outbox.is_stuck`.
        upstreams: The upstreams with a problem, each with the lowest `worked_s` in the previous replies.
        included: The sender's `notify.include`.
    """

    sender: str
    is_leader: bool
    names: list[str]
    notices: list[Notice]
    is_stuck: bool = False
    upstreams: dict[str, float] = field(default_factory=dict)
    included: tuple[str, ...] = ()


class Notifier:
    """The notifications of one instance. Collecting, delivering and saving never wait for each other."""

    def __init__(self, instance: ControllerApi, monitor: AlarmMonitor) -> None:
        self._instance = instance
        self._monitor = monitor
        self._outbox = Outbox()
        self._view = MemberView(instance.name)
        self._started = self._asked_at = monotonic()
        self._message: list[Notice] = []  # The notices that are being delivered.
        self._failed: list[Notice] = []  # Those of the last attempt, if it failed.
        self._deploys: Mapping[str, Deploy] = {}
        self._worked_at: dict[str, float] = {}  # By upstream, on any member.
        self._reported: list[ReportedAlarm] = []  # The alarms in the previous replies.
        self._defers = False  # The latest replies show that another member sends the messages.
        self._polled = Waiters()
        self.tasks = self._poll, self._deliver, self._save
        instance.store.subscribe(self._note_rollbacks)  # The next deploy may replace one before a poll.

    async def send_test(self, settings: Notify) -> str:
        """Send a test message to the webhook, and return the error, or "" if it was delivered."""
        now = wall_time()
        alarm = ReportedAlarm(TEST, self._instance.name, "", now)
        return await self._post(settings, [Notice(alarm, "occurred", now)])

    async def answer_peer(self, call: CollectAlarms) -> MemberAlarms:
        """Peer call: return this instance's alarms."""
        takes_precedence = call.is_leader or call.sender < self._instance.name
        if call.sender != self._instance.name and takes_precedence and not call.is_stuck:
            self._asked_at = monotonic()
        self._outbox.merge(call.notices)
        if any(self._outbox.was_delivered(each, wall_time()) for each in self._failed):
            self._failed = []
            self._monitor.delivery_errors = {}  # This member may never send again.
        if lost := self._outbox.expire(wall_time()):
            log.warning("notifications that could not be delivered for an hour were dropped: %d", lost)
        theirs = {each.alarm.key: each for each in call.notices}
        checked_at = self._monitor.refreshed_at
        alarms = self._own_alarms(call)
        is_delivering = bool(self._message)  # Read with `news`, which shows a delivery that has ended.
        news = [each for key, each in self._outbox.notices.items() if each.supersedes(theirs.get(key))]
        self._monitor.upstreams.cluster_outages = {
            each.alarm.subject: monotonic() - call.upstreams.get(each.alarm.subject, NEVER_S)
            for each in self._announced_outages()
        }
        states = await self._own_states(call.upstreams) if call.upstreams else {}
        can_deliver = self._is_configured() and not self._outbox.is_stuck
        return MemberAlarms(
            alarms,
            news,
            checked_at - self._started >= SETTLE_S,
            states,
            is_sender=can_deliver and self._is_sender(),
            is_delivering=can_deliver and is_delivering,
        )

    def on_applied(self, applied: Iterable[AppliedEntry]) -> None:
        """Announce the demotions among applied entries; see `ClusterMember.subscribe_applied`."""
        if self._is_configured():
            status = self._instance.cluster.status
            self._outbox.merge(demotion_notices(applied, lambda: status().failure_tolerance, wall_time()))

    async def _own_states(self, names: Iterable[str]) -> dict[str, UpstreamState]:
        instance = self._instance
        holds_address = any(
            instance.name in each.holders for each in instance.cluster.status().virtual_addresses
        )
        return await run_in_thread(
            partial(
                read_states,
                instance,
                self._monitor.upstreams,
                names,
                monotonic(),
                holds_address=holds_address,
            )
        )

    def _announced_outages(self) -> list[Notice]:
        return [
            each
            for each in self._outbox.notices.values()
            if each.alarm.name == DOWN
            and each.state == "started"
            and not each.alarm.is_only_risk
            and not each.is_harmless
        ]

    def _symptoms(self, upstream: str) -> Symptoms:
        return self._monitor.upstreams.symptoms.get(upstream, Symptoms())

    def _own_alarms(self, call: CollectAlarms) -> list[ReportedAlarm]:
        cluster = self._instance.cluster.status()
        checked_at = self._monitor.refreshed_at
        self._update_view()
        has_quorum = cluster.quorum and cluster.state == "ok"  # This is newer than the last refresh.
        alarms = []
        for (name, subject), each in self._monitor.latest.items():
            if name in call.names and not (name == NO_QUORUM and has_quorum):
                alarm = self._view.report(each, checked_at)
                if not self._monitor.upstreams.may_notify(each.finding, call.included):
                    alarm = replace(alarm, is_due=False)
                if name == DOWN:
                    alarm = replace(alarm, is_confirmed=self._symptoms(subject).is_down)
                alarms.append(alarm)
                if self._view.doubts(each, checked_at):  # A backend can fail before the cut is noticed.
                    self._outbox.withdraw(alarm, self._instance.name)
        return alarms

    def _update_view(self) -> None:
        cluster, settings = self._instance.cluster.status(), self._instance.config.notify
        # If `no-quorum` is excluded, the other alarms are the only news of a cut.
        if not (cluster.is_cut_off and settings and NO_QUORUM not in settings.alarm_names()):
            self._view.update(cluster, monotonic(), is_delivery_failing=bool(self._failed))

    async def _poll(self) -> None:
        while True:
            await self._monitor.refreshes.wait_until(self._is_configured, None)
            self._polled.notify()
            await asyncio.sleep(aligned_delay(monotonic(), POLL_S, fraction_min=0.25) + POLL_S * POLL_LAG)
            if (settings := self._instance.config.notify) is not None and self._is_sender():
                await self._collect(settings)
            if not self._is_sender():  # A member that takes precedence may have asked in the meantime.
                self._outbox.stand_by()
                self._update_view()
            elif not self._message and not self._defers:
                self._message = self._outbox.next_message(monotonic())

    async def _collect(self, settings: Notify) -> None:
        instance = self._instance
        outbox = self._outbox
        names = sorted(settings.alarm_names())
        notices = list(outbox.notices.values())
        troubled = self._troubled_upstreams()
        now = monotonic()
        worked_s = {
            name: min(NEVER_S, now - self._worked_at.get(name, -inf)) for name in troubled[:STATES_MAX]
        }
        call = CollectAlarms(
            instance.name,
            self._is_leader(),
            names,
            notices,
            outbox.is_stuck,
            worked_s,
            tuple(settings.include),
        )
        replies = await instance.cluster.member.ask_all(call, self.answer_peer(call))
        yields = not (call.is_leader or call.is_stuck)
        self._defers = any(
            reply.is_delivering or (reply.is_sender and yields)
            for member, reply in replies.received.items()
            if member != instance.name
        )
        states: dict[str, dict[str, UpstreamState]] = {}
        for member, reply in replies.received.items():
            outbox.merge(reply.notices)
            for name, state in reply.upstreams.items():
                states.setdefault(name, {})[member] = state
        self._worked_at = {
            name: now - min(each.worked_s for each in own.values()) for name, own in states.items()
        }
        self._reported = [each for reply in replies.received.values() for each in reply.alarms]
        self._note_rollbacks(instance.store.registry)
        # A message about an upstream waits until the members have reported their view of it.
        asked = {"", *troubled}
        reports = {
            member: [each if each.upstream in asked else replace(each, is_due=False) for each in reply.alarms]
            for member, reply in replies.received.items()
        }
        # Without a quorum, this instance may merely have missed the joining of a member.
        if (cluster := instance.cluster.status()).state == "ok":
            members = {each.name for each in cluster.members}
            outbox.end_absences_of_removed(members, wall_time())
            reports = {
                member: [each for each in alarms if each.name not in ABSENCES or each.subject in members]
                for member, alarms in reports.items()
            }
        unsettled = {name for name, each in replies.received.items() if not each.is_settled}
        outbox.observe(
            reports,
            unsettled | replies.errors.keys(),
            monotonic(),
            wall_time(),
            states,
            is_out_of_service=partial(is_out_of_service, instance.store.registry),
        )

    def _troubled_upstreams(self) -> list[str]:
        announced = [each.alarm for each in self._outbox.notices.values() if each.state == "started"]
        alarms = sorted(announced + self._reported, key=lambda each: each.name != DOWN)
        return list(dict.fromkeys(each.upstream for each in alarms if each.upstream))

    def _note_rollbacks(self, registry: Registry) -> None:
        if registry.deploys is not self._deploys and self._is_configured():
            self._deploys = registry.deploys
            closed = self._monitor.upstreams.in_maintenance
            self._outbox.merge(rollback_notices(registry.deploys, closed, wall_time()))

    async def _deliver(self) -> None:
        while True:
            await self._polled.wait_until(lambda: bool(self._message), None)
            try:
                settings = self._instance.config.notify
                if settings is None or await self._post(settings, self._message):
                    self._outbox.on_failed(monotonic())
                else:
                    self._outbox.on_delivered(self._message, monotonic())
                    await self._collect(settings)  # Tell the others at once, in case this member stops.
            finally:
                self._message = []

    async def _post(self, settings: Notify, notices: list[Notice]) -> str:
        body = build_message(notices, self._instance.name, self._instance.store.registry.id)
        error = await post_message(settings.url, body)
        self._monitor.delivery_errors = {settings.url: error}
        self._failed = notices if error else []
        return error

    async def _save(self) -> None:
        """Keep the notices on disk, so that a restart neither repeats a start nor omits an end."""
        await self._polled.wait_until(self._is_configured, None)
        path = Path(self._instance.config.instance.data_dir) / OUTBOX_FILE
        files = AtomicFileIo()
        try:
            if data := await asyncio.to_thread(files.read, path):
                self._outbox.merge(TypeAdapter(list[Notice]).validate_json(data))
        except (OSError, ValueError) as error:
            log.warning(
                "cannot load %s, so some notifications may be repeated: %s", path, error_reason(error)
            )
        self._monitor.upstreams.announced += [
            each.alarm.subject for each in self._announced_outages() if self._instance.name in each.instances
        ]
        saved: list[Notice] = []
        while True:
            await self._polled.wait_until(lambda: list(self._outbox.notices.values()) != saved, None)
            saved[:] = self._outbox.notices.values()
            try:
                await asyncio.to_thread(files.replace, path, orjson.dumps(saved))
            except (OSError, NotDurableError) as error:  # The alarm disk-full reports the usual cause.
                log.info("cannot write %s: %s", path, error_reason(error))

    def _is_configured(self) -> bool:
        return self._instance.config.notify is not None

    def _is_leader(self) -> bool:
        return self._instance.cluster.status().role == "leader"

    def _is_sender(self) -> bool:
        return self._is_leader() or monotonic() - self._asked_at >= TAKEOVER_S
