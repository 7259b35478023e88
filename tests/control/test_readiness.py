"""An instance that cannot reach its backends becomes unready, but never all instances at once."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from admin_harness import FakeInstance

from lb.admin.reads import entry_of
from lb.control import readiness as isolation
from lb.control.readiness import AFTER_S, Isolation
from wire.harness import GET_CLOSE, LISTENER, Origin, Proxy, answering, response


class Member(Isolation):
    """A member that gets its peers' status instantly; `up` is whether it reaches a backend."""

    def __init__(self, instance: FakeInstance, news: dict[str, dict[str, Any]]) -> None:
        self.up = True
        self.changes = 0
        super().__init__(instance, lambda: news, self._count)

    def _count(self) -> None:
        self.changes += 1


def why(member: Member) -> str:
    return member.why


@pytest.fixture
def news() -> dict[str, dict[str, Any]]:
    return {"b": {"reaches": True}}


@pytest.fixture
def instance(tmp_path: Path) -> Iterator[FakeInstance]:
    made = FakeInstance(tmp_path)
    yield made
    made.close()


@pytest.fixture
def member(
    instance: FakeInstance, news: dict[str, dict[str, Any]], monkeypatch: pytest.MonkeyPatch
) -> Member:
    made = Member(instance, news)
    monkeypatch.setattr(isolation, "reaches_any", lambda instance: made.up)
    return made


def test_only_isolated_instance_becomes_unready_after_a_delay(member: Member) -> None:
    member.up = False
    member.look(100.0)
    assert member.told() == {"reaches": False}
    member.look(100.0 + AFTER_S - 1)
    assert not why(member)
    member.look(100.0 + AFTER_S)
    assert (
        why(member)
        == "this instance cannot reach any usable backend, although member b can reach some"
    )
    member.up = True
    member.look(200.0)
    assert not why(member)
    assert member.changes == 2, "workers are notified of each change"


def test_all_stay_ready_if_none_reaches_a_backend(
    member: Member, news: dict[str, dict[str, Any]]
) -> None:
    member.up = False
    for at in range(100):
        news["b"] = {"reaches": at < 5}  # Member b lost them too, and reports it later.
        member.look(float(at))
        assert not why(member)
    news.clear()
    member.look(1_000.0)
    assert not why(member)


def test_needs_backends_applies_regardless_of_other_members(
    member: Member, news: dict[str, dict[str, Any]]
) -> None:
    news.clear()
    member.up = False
    config = member._instance.config
    node = config.node.model_copy(update={"needs_backends": True})
    member._instance.config = config.model_copy(update={"node": node})  # type: ignore[misc]
    member.look(0.0)
    member.look(AFTER_S)
    assert why(member) == "this instance cannot reach any usable backend"


def test_backend_state_decides_whether_it_counts_as_reachable(instance: FakeInstance) -> None:
    known = [(name, key) for name in instance.config.upstream
             for key in entry_of(instance, name).backends]  # fmt: skip
    assert isolation.reaches_any(instance)
    for upstream, key in known:
        instance.force(upstream, key, "down", "a test")
    assert isolation.reaches_any(instance) is not bool(known), "without any there is none to reach"


def test_workers_report_isolation_on_the_ready_path() -> None:
    listener = replace(LISTENER, ready_path="/-/ready")
    ask = b"GET /-/ready HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"
    with Origin(answering(response())) as origin, Proxy([origin], listener=listener) as proxy:
        assert proxy.talk(ask).startswith(b"HTTP/1.1 200")
        proxy.install(replace(proxy._plans, isolated=True))
        assert proxy.talk(ask).startswith(b"HTTP/1.1 503")
        assert proxy.talk(GET_CLOSE).endswith(b"ok"), "requests that still arrive are served"
