"""Test the history checker: correct histories pass, and each kind of violation is reported."""

from collections.abc import Callable

import pytest

from chaos.checkers import ReportedRevision, WatcherLog, find_violations, note_of
from chaos.clients import read_frame
from simulator.histories import NEVER, Call, End, History, Kind

FIRST = 11  # The cluster already has earlier revisions.


class ModelCluster:
    """A model of a correct cluster that handles one call at a time."""

    def __init__(self) -> None:
        self.now = 0
        self.revision = FIRST - 1
        self.history = History()
        self.reported_revisions: list[ReportedRevision] = []
        self.values: dict[str, int] = {}
        self.of_upstream: dict[str, int] = {}

    def call(self, kind: Kind, key: str, expected: int = 0, end: End = End.OK) -> Call:
        number = len(self.history.calls) + 1
        call = Call(1 + number % 3, number, kind, key, self.now + 1, number, expected)
        self.now += 10
        call.returned, call.end = self.now, end
        upstream = key.partition("/")[0]
        value = self.values.get(key, 0)
        if kind is Kind.READ:
            call.value, call.revision = value, self.of_upstream.get(upstream, 0)
        elif kind is Kind.CAS and value != expected:
            call.done, call.revision = False, self.revision
        else:
            self.revision += 1
            self.values[key], call.revision = call.put, self.revision
            self.of_upstream[upstream] = self.revision
            self.reported_revisions.append(ReportedRevision(self.revision, note_of(call), (key,)))
        if end is not End.OK:
            call.returned = NEVER
        self.history.calls.append(call)
        return call

    def member_joins(self) -> None:
        self.revision += 1
        self.reported_revisions.append(ReportedRevision(self.revision, "", ()))

    def watched(self, count: int = 2) -> list[WatcherLog]:
        return [WatcherLog(f"w{number}", FIRST, list(self.reported_revisions)) for number in range(count)]

    def violations(self) -> list[str]:
        return find_violations(self.history, self.watched(), self.revision)


@pytest.fixture
def group() -> ModelCluster:
    made = ModelCluster()
    for number in range(30):
        key = f"u{number % 2}/10.9.0.{number % 5}:80"
        made.call(Kind.PUT, key)
        made.call(Kind.READ, key)
        made.call(Kind.CAS, key, made.values[key] if number % 3 else 10_000)
        if number % 7 == 0:
            made.member_joins()
    return made


def test_correct_history_passes(group: ModelCluster) -> None:
    assert group.violations() == []


def test_write_with_unknown_outcome_may_or_may_not_be_applied(group: ModelCluster) -> None:
    group.call(Kind.PUT, "u0/10.9.0.0:80", end=End.UNKNOWN)
    group.call(Kind.READ, "u0/10.9.0.0:80")
    never = Call(9, 999, Kind.PUT, "u0/10.9.0.0:80", group.now + 1, 999)
    group.history.calls.append(never)
    group.call(Kind.READ, "u0/10.9.0.0:80")
    assert group.violations() == []


def test_stale_read_is_reported(group: ModelCluster) -> None:
    key = "u0/10.9.0.0:80"
    before = group.call(Kind.READ, key)
    group.call(Kind.PUT, key)
    after = group.call(Kind.READ, key)
    after.value, after.revision = before.value, before.revision
    wrong = "\n".join(group.violations())
    assert "went back in time" in wrong
    assert f"{key}: " in wrong  # The search without revisions also detects it.


def test_lost_write_is_reported(group: ModelCluster) -> None:
    key = "u1/10.9.0.1:80"
    current = group.values[key]
    group.call(Kind.PUT, key)
    group.revision -= 1
    group.reported_revisions.pop()
    group.values[key] = current
    group.call(Kind.READ, key)
    wrong = "\n".join(group.violations())
    assert "no watcher received it" in wrong
    assert "not linearizable" in wrong


def _twice(cluster: ModelCluster) -> None:
    cluster.revision += 1
    cluster.reported_revisions.append(
        ReportedRevision(
            cluster.revision, cluster.reported_revisions[-1].call, cluster.reported_revisions[-1].keys
        )
    )


def _failed_and_yet_done(cluster: ModelCluster) -> None:
    cluster.history.calls[0].end = End.FAILED


def _refused_but_applied(cluster: ModelCluster) -> None:
    cas = next(call for call in cluster.history.calls if call.kind is Kind.CAS and call.done)
    cas.done = False


def _another_key(cluster: ModelCluster) -> None:
    first = cluster.reported_revisions[0]
    cluster.reported_revisions[0] = ReportedRevision(first.revision, first.call, ("u0/10.0.0.1:80",))


def _revisions_go_back(cluster: ModelCluster) -> None:
    writes = [call for call in cluster.history.calls if call.kind is Kind.PUT]
    writes[-1].revision, writes[0].revision = writes[0].revision, writes[-1].revision


@pytest.mark.parametrize(
    ("spoil", "message"),
    [
        (_twice, "done twice"),
        (_failed_and_yet_done, "was told to be nothing"),
        (_refused_but_applied, "was told to be nothing"),
        (_another_key, "asked for was"),
        (_revisions_go_back, "went back in time"),
    ],
)
def test_corrupted_history_is_reported(
    group: ModelCluster, spoil: Callable[[ModelCluster], None], message: str
) -> None:
    spoil(group)
    assert message in "\n".join(group.violations())


def test_missing_repeated_and_conflicting_events_are_reported(group: ModelCluster) -> None:
    good, bad = group.watched()
    reported = bad.reported_revisions
    bad.reported_revisions = reported[:5] + reported[6:]
    assert f"received revision {FIRST + 6} instead of {FIRST + 5}" in "\n".join(
        find_violations(group.history, [good, bad], group.revision)
    )
    bad.reported_revisions = reported[:5] + reported[4:]
    assert "received revision" in "\n".join(find_violations(group.history, [good, bad], group.revision))
    bad.reported_revisions = reported[:-1]
    assert "received events up to" in "\n".join(find_violations(group.history, [good, bad], group.revision))
    bad.reported_revisions = [*reported[:-1], ReportedRevision(reported[-1].revision, "c9.9", ("u0/x",))]
    assert "told in two ways" in "\n".join(find_violations(group.history, [good, bad], group.revision))


def test_a_watcher_may_lead_only_by_the_revisions_that_were_added_later(group: ModelCluster) -> None:
    history, watched, earlier = group.history, group.watched(), group.revision - 2

    assert find_violations(history, watched, earlier, later=2) == []
    assert "received events up to" in "\n".join(find_violations(history, watched, earlier, later=1))


def test_search_that_exceeds_its_limit_is_not_a_pass(group: ModelCluster) -> None:
    wrong = find_violations(group.history, group.watched(), group.revision, steps_max=3)
    assert "too many steps" in "\n".join(wrong)


def test_server_sent_events_are_parsed_as_in_browsers() -> None:
    lines = iter([b": hello\n", b"\n", b"id: 7\r\n", b"data: one\n", b"data:two\n", b"\n", b""])
    frame = read_frame(lambda: next(lines))
    assert frame == {"id": "7", "data": "one\ntwo"}
    assert read_frame(lambda: next(lines)) is None


def test_watcher_may_miss_only_the_revisions_that_it_had_to_skip(group: ModelCluster) -> None:
    [watched] = group.watched(1)
    del watched.reported_revisions[5:7]
    watched.skipped = range(FIRST + 5, FIRST + 7)
    assert find_violations(group.history, [watched], group.revision) == []
    del watched.reported_revisions[5]
    assert f"instead of {FIRST + 7}" in "\n".join(find_violations(group.history, [watched], group.revision))
