"""An instance that cannot reach its backends becomes unready, but never all instances at once."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from harness.admin_api import FakeInstance
from harness.peer_reports import status_report
from harness.wire.proxy import GET_CLOSE, LISTENER, Origin, Proxy, response, response_script
from lb.admin.views import upstream_entry
from lb.cluster.membership.calls import StatusReport
from lb.control.traffic import readiness
from lb.control.traffic.readiness import ISOLATED_AFTER_S, IsolationDetector


class Member(IsolationDetector):
    """A member that gets its peers' status instantly; `up` is whether it reaches a backend."""

    def __init__(self, instance: FakeInstance, reports: dict[str, StatusReport]) -> None:
        self.up = True
        self.changes = 0
        super().__init__(instance, lambda: reports, self._count)

    def _count(self) -> None:
        self.changes += 1


def reason_of(member: Member) -> str:
    return member.reason


@pytest.fixture
def reports() -> dict[str, StatusReport]:
    return {"b": status_report(can_reach_backends=True)}


@pytest.fixture
def instance(tmp_path: Path) -> Iterator[FakeInstance]:
    made = FakeInstance(tmp_path)
    yield made
    made.close()


@pytest.fixture
def member(
    instance: FakeInstance, reports: dict[str, StatusReport], monkeypatch: pytest.MonkeyPatch
) -> Member:
    made = Member(instance, reports)
    monkeypatch.setattr(readiness, "has_usable_backend", lambda instance: made.up)
    monkeypatch.setattr(readiness, "_reaches", lambda instance, upstreams: made.up)
    return made


def test_only_isolated_instance_becomes_unready_after_a_delay(member: Member) -> None:
    member.up = False
    member.check(100.0)
    assert not member.can_reach
    member.check(100.0 + ISOLATED_AFTER_S - 1)
    assert not reason_of(member)
    member.check(100.0 + ISOLATED_AFTER_S)
    assert (
        reason_of(member) == "this instance cannot reach any usable backend, although member b can reach some"
    )
    member.up = True
    member.check(200.0)
    assert not reason_of(member)
    assert member.changes == 2, "workers are notified of each change"


def test_all_stay_ready_if_none_reaches_a_backend(member: Member, reports: dict[str, StatusReport]) -> None:
    member.up = False
    for at in range(100):
        reports["b"] = status_report(
            can_reach_backends=at < 5
        )  # Member b lost them too, and reports it later.
        member.check(float(at))
        assert not reason_of(member)
    reports.clear()
    member.check(1_000.0)
    assert not reason_of(member)


def test_needs_backends_applies_regardless_of_other_members(
    member: Member, reports: dict[str, StatusReport]
) -> None:
    reports.clear()
    member.up = False
    config = member._instance.config
    node = config.instance.model_copy(update={"needs_backends": True})
    member._instance.config = config.model_copy(update={"instance": node})  # type: ignore[misc]
    member.check(0.0)
    member.check(ISOLATED_AFTER_S)
    assert reason_of(member) == "this instance cannot reach any usable backend"


def test_backend_state_decides_whether_it_counts_as_reachable(instance: FakeInstance) -> None:
    known = [(name, key) for name in instance.config.upstream
             for key in upstream_entry(instance, name).backends]  # fmt: skip
    assert readiness.has_usable_backend(instance)
    for upstream, key in known:
        instance.force(upstream, key, "down", "a test")
    assert readiness.has_usable_backend(instance) is not bool(known), "without any there is none to reach"


def test_workers_report_isolation_on_the_ready_path() -> None:
    listener = replace(LISTENER, ready_path="/-/ready")
    request = b"GET /-/ready HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"
    with Origin(response_script(response())) as origin, Proxy([origin], listener=listener) as proxy:
        assert proxy.talk(request).startswith(b"HTTP/1.1 200")
        proxy.install(replace(proxy._plans, isolated=True))
        assert proxy.talk(request).startswith(b"HTTP/1.1 503")
        assert proxy.talk(GET_CLOSE).endswith(b"ok"), "requests that still arrive are served"
