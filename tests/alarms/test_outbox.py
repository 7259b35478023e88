"""What is notified and when, on a simulated clock."""

from collections.abc import Collection
from dataclasses import replace
from pathlib import Path

import orjson
import pytest

from lb.alarms.active import SUBJECTS_MAX, Finding, update_alarms
from lb.alarms.impact import UpstreamState
from lb.alarms.messages import KINDS, NotifiedEvent, WebhookBody, build_message
from lb.alarms.outbox import BURST_MESSAGES_MAX, NOTICES_MAX, Notice, Outbox, ReportedAlarm
from lb.cluster.transport.frames import BODY_BYTES_MAX

DOWN = ReportedAlarm("backend-down", "app/one", "", 0.0)


class Sender:
    """Polls an outbox every two seconds."""

    def __init__(self, now: float = 0.0) -> None:
        self.outbox, self.now = Outbox(), now
        self.messages: list[list[Notice]] = []
        self.can_deliver, self.failures = True, 0

    def run(self, seconds: int, uncertain: Collection[str] = (), **reports: list[ReportedAlarm]) -> None:
        for _ in range(seconds // 2):
            self.now += 2
            self.outbox.expire(self.now)
            self.outbox.observe(reports, uncertain, self.now, self.now)
            if not (message := self.outbox.next_message(self.now)):
                continue
            if self.can_deliver:
                self.messages.append(message)
                self.outbox.on_delivered(message, self.now)
            else:
                self.failures += 1
                self.outbox.on_failed(self.now)

    @property
    def states(self) -> list[str]:
        return [each.state for message in self.messages for each in message]


def backends(count: int) -> list[ReportedAlarm]:
    return [replace(DOWN, subject=f"app/{number}") for number in range(count)]


def test_one_problem_is_one_message_whoever_sees_it_and_however_it_develops() -> None:
    sender = Sender()
    sender.run(20, a=[replace(DOWN, name="backend-failing")])
    sender.run(20, a=[DOWN], b=[DOWN])
    sender.run(8000, b=[DOWN])
    assert sender.states == ["started"]

    sender.run(14)

    assert sender.states == ["started", "ended"]


@pytest.mark.parametrize(("witnesses", "states"), [("a", []), ("ab", ["started"])])
def test_member_withdraws_only_what_no_other_has_seen(witnesses: str, states: list[str]) -> None:
    sender = Sender()
    sender.run(2, (), **{name: [DOWN] for name in witnesses})

    sender.outbox.withdraw(DOWN, "a")
    sender.run(20, a=[replace(DOWN, is_due=False)])

    assert sender.states == states


def test_warning_of_a_risk_does_not_hide_the_outage() -> None:
    risk = ReportedAlarm("upstream-down", "app", "is at risk: it can use only 1 of its 4 backends", 0.0)
    suspected = replace(risk, detail="is down")
    down = replace(suspected, is_confirmed=True)
    sender = Sender()

    for alarm in (risk, suspected, down, risk, down):
        sender.run(20, a=[alarm], b=[risk])

    assert [each.alarm for [each] in sender.messages] == [risk, down]


def test_restart_of_the_member_with_the_clients_does_not_end_an_outage() -> None:
    down = ReportedAlarm("upstream-down", "app", "is down", 0.0, is_confirmed=True)
    sender = Sender()
    sender.run(20, a=[down], b=[down])
    sender.run(70, ["b"], a=[])
    assert sender.states == ["started"]

    sender.run(30, ["b"], a=[])

    assert sender.states == ["started", "ended"]


def test_brief_alarm_sends_nothing() -> None:
    sender = Sender()
    sender.run(20, a=[replace(DOWN, is_due=False)])
    sender.run(60)

    assert sender.states == []


def test_problem_does_not_end_because_its_member_is_silent() -> None:
    sender = Sender()
    sender.run(20, b=[DOWN])
    sender.run(600, uncertain={"b"}, a=[])

    assert sender.states == ["started"]


@pytest.mark.parametrize(("period_s", "messages"), [(4, 2), (20, 4), (120, 6), (600, 6)])
def test_flapping_is_damped(period_s: int, messages: int) -> None:
    sender = Sender()
    for _ in range(20):
        sender.run(period_s, a=[DOWN])
        sender.run(period_s)
    sender.run(1000)

    assert sender.states == ["started", "ended"] * (messages // 2)


def test_thousand_backends_cause_one_summary() -> None:
    sender = Sender()
    for count in range(200, 1001, 200):  # Their health checks are spread over ten seconds.
        sender.run(2, a=backends(count))
    sender.run(60, a=backends(1000))

    [message] = sender.messages
    body = build_message(message, "a", "id")
    assert "1,000 are affected" in body["text"]
    assert (body["count"], len(body["events"]), len(body["text"]) < 400) == (1000, 100, True)


def test_steady_stream_of_problems_is_throttled_but_complete() -> None:
    sender = Sender()
    for count in range(1, 101):
        sender.run(10, a=backends(count))
    sender.run(200, a=backends(100))

    assert len(sender.states) == 100
    assert len(sender.messages) <= BURST_MESSAGES_MAX + 6


def test_more_problems_than_fit_are_not_repeated() -> None:
    sender = Sender()
    sender.run(40, a=backends(NOTICES_MAX + 10))

    assert [len(each) for each in sender.messages] == [NOTICES_MAX]


def test_one_upstream_cannot_crowd_out_the_alarm_of_another() -> None:
    flood = [Finding(each.name, each.subject, "") for each in backends(SUBJECTS_MAX)]
    known = update_alarms({}, flood, 0.0, 0.0)

    alarms = update_alarms(known, [*flood, Finding(DOWN.name, "shop/one", "")], 1.0, 1.0)

    assert (len(alarms), list(alarms)[1]) == (SUBJECTS_MAX, (DOWN.name, "shop/one"))


def test_one_upstream_cannot_crowd_out_the_notices_of_another() -> None:
    sender, flood = Sender(), backends(NOTICES_MAX)
    sender.run(6, a=[*flood, replace(DOWN, subject="shop/one")])
    sender.run(14, a=flood)

    assert ["shop/one" in build_message(each, "a", "id")["text"] for each in sender.messages] == [True, True]


def test_notices_with_long_names_fit_into_a_call_between_members() -> None:
    outbox, members = Outbox(), tuple(f"balancer-{number}.example.com" for number in range(20))

    outbox.merge(Notice(each, "started", 1.0, members) for each in backends(NOTICES_MAX))

    assert len(orjson.dumps(list(outbox.notices.values()))) < BODY_BYTES_MAX


def test_throttle_does_not_delay_another_kind_of_problem() -> None:
    sender = Sender()
    for count in range(1, BURST_MESSAGES_MAX + 2):
        sender.run(10, a=backends(count))

    sender.run(6, a=[ReportedAlarm("member-down", "b", "", 0.0)])

    assert "member-down" in {each.alarm.name for each in sender.messages[-1]}


def test_throttle_does_not_delay_the_outage_of_another_upstream() -> None:
    sender, outage = Sender(), ReportedAlarm("upstream-down", "app", "", 0.0)
    for count in range(1, BURST_MESSAGES_MAX + 2):
        sender.run(10, a=[outage, *backends(count)])

    sender.run(6, a=[outage, *backends(count), replace(outage, subject="shop")])

    assert "shop" in {each.alarm.subject for each in sender.messages[-1]}


def test_retries_end_after_an_hour() -> None:
    sender = Sender()
    sender.can_deliver = False
    sender.run(10_000, a=[DOWN])

    assert 55 < sender.failures < 70


@pytest.mark.parametrize(("was_delivered", "states"), [(True, ["ended"]), (False, ["started", "ended"])])
def test_next_sender_continues_even_if_its_clock_is_behind(was_delivered: bool, states: list[str]) -> None:
    first, second = Sender(now=500), Sender()
    first.can_deliver = was_delivered
    first.run(20, b=[DOWN])

    second.outbox.merge(first.outbox.notices.values())
    second.run(20, b=[DOWN])
    second.run(20)
    second.outbox.merge(first.outbox.notices.values())
    second.run(20)

    assert second.states == states


def test_every_kind_makes_a_message_that_mentions_nobody() -> None:
    for name in (*KINDS, "of-a-newer-version"):
        notice = Notice(ReportedAlarm(name, "<!channel> @all [a](b)\n{x}", "", 1.0), "started", 1.0, ("a",))
        text = orjson.loads(orjson.dumps(build_message([notice], "a", "id")))["text"]

        assert "Run `" in text
        assert not {*"<@(\n"} & {*text}


def test_every_field_is_documented() -> None:
    page = (Path(__file__).parents[2] / "docs/reference/alarms.md").read_text()

    for field in (*WebhookBody.__annotations__, *NotifiedEvent.__annotations__):
        assert f"| `{field}` |" in page


@pytest.mark.parametrize(
    ("is_drained", "forced", "word"),
    [(False, (), "resolved"), (True, (), "ended"), (False, ("one",), "ended")],
)
def test_backend_that_is_no_longer_judged_has_not_recovered(
    is_drained: bool, forced: tuple[str, ...], word: str
) -> None:
    sender = Sender()
    sender.run(20, a=[DOWN])
    states = {"app": {"a": UpstreamState(forced=forced)}}

    for now in (22.0, 30.0):
        sender.outbox.observe({"a": []}, (), now, now, states, is_out_of_service=lambda _: is_drained)

    assert build_message(sender.outbox.next_message(60.0), "a", "g")["text"].startswith(f"[{word}] ")
