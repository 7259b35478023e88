"""How the controller's components work together, without processes or sockets."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from lb.config.load import load
from lb.config.sections.schema import Config
from lb.control.controller import Controller
from lb.control.endpoint_policy import EndpointPolicy
from lb.control.publisher import SnapshotPublisher
from lb.health.overrides import BackendOverrides
from lb.health.probe import ProbeTarget
from lb.health.prober import ProbeTargetCollector
from lb.ipc.channel import make_channel_sockets
from lb.ipc.config_snapshot import SnapshotBuilder, SnapshotInputs
from lb.ipc.purge_history import PurgeHistory
from lb.ipc.supervisor_messages import MetricsMemory
from lb.registry import Actor, BackendFields, PutBackend, Registry, UpstreamEntry, apply
from lb.telemetry.metrics import create_metrics_memory

CONFIG = '[upstream.app]\nbackends = []\nhealth = { type = "tcp" }\n'


async def test_routed_backend_is_probed_before_its_notification_arrives(tmp_path: Path) -> None:
    """
    The registry can be briefly ahead of its notifications. Regression: a worker snapshot built then
    had a backend that was never checked and so never got traffic.
    """
    (tmp_path / "lb.toml").write_text(CONFIG)
    loaded = load(str(tmp_path / "lb.toml"), {})
    probed: list[str] = []

    def update(targets: Iterable[ProbeTarget]) -> None:
        probed[:] = [each.address for each in targets]

    controller: Any = Controller("lb.toml", SimpleNamespace())  # type: ignore[arg-type]
    controller._active = SimpleNamespace(loaded=loaded, generation=1)
    controller._resolver = SimpleNamespace(watch=len, resolved={}, standby={}, weights={})
    controller._certificates = SimpleNamespace(current=None)
    controller._targets = ProbeTargetCollector()
    controller._prober = SimpleNamespace(update=update, statuses={})
    controller._ejections = SimpleNamespace(on_backends_change=list, ejections={})
    controller._overrides = BackendOverrides(lambda: None)
    controller._isolation = SimpleNamespace(reason="")
    controller._rules = SimpleNamespace(update=list, departed={})
    registry = Registry("x", upstreams={"app": UpstreamEntry(0)})
    monitor = SimpleNamespace(admin_addresses={}, relay_addresses={}, listener_addresses={})
    controller._cluster = SimpleNamespace(registry=registry, connected_instances=1, monitor=monitor)
    controller._policy = EndpointPolicy(controller._cluster, controller._resolver, lambda: loaded.config)
    controller._sources_to_publish()
    put = PutBackend(upstream="app", by=Actor(), at=1.0, key="10.0.0.1:80", fields=BackendFields())
    controller._cluster.registry, _ = apply(registry, put)
    controller._sources_to_publish()

    assert probed == ["10.0.0.1:80"]


async def test_reload_ends_even_after_an_internal_error() -> None:
    """Otherwise systemd would show the service as reloading forever."""
    errors: list[str] = []

    async def reload(*_: Any, **__: Any) -> None:
        raise KeyError("a bug")

    controller: Any = Controller("lb.toml", SimpleNamespace())  # type: ignore[arg-type]
    controller._supervisor = SimpleNamespace(notify_reloading=list, notify_reloaded=errors.append)
    controller._reloader = SimpleNamespace(reload=reload)
    with pytest.raises(KeyError):
        await controller.reload(Actor(), dry_run=False, force=False)

    assert errors == ["internal error; see the log for details"]


@pytest.mark.parametrize(("serving", "confirmed"), [(True, False), (False, True)])
async def test_local_purge_is_not_confirmed_while_a_serving_worker_is_unconnected(
    serving: bool, confirmed: bool
) -> None:
    """A worker that has outlived a controller serves from the cache before it connects to the next one."""
    controller: Any = Controller("lb.toml", SimpleNamespace())  # type: ignore[arg-type]
    controller._purges = PurgeHistory()
    controller._publisher = SnapshotPublisher(
        SnapshotBuilder("n", "lb-00000000", controller._purges),
        lambda: SnapshotInputs(Config(), Registry("x")),
        lambda snapshot: controller._publisher.on_saved(snapshot.number),
        running=lambda: [0] if serving else [],
    )

    assert await controller.purge_locally([("tag", "", "", "")], 0.01) is confirmed


async def test_uptime_is_correct_after_the_clock_is_set(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: a machine without a clock battery reported fifty years of uptime."""
    controller: Any = Controller("lb.toml", SimpleNamespace())  # type: ignore[arg-type]
    controller._loop, controller._start_time = SimpleNamespace(time=lambda: 50.0), 20.0
    for now in (1_000.0, 1_764_000_000.0):
        monkeypatch.setattr("lb.control.controller.wall_time", lambda now=now: now)
        assert controller._started_at() == now - 30.0


async def test_counter_threads_do_not_modify_snapshot_sources() -> None:
    """Regression: after an upgrade, each thread imported health results and could lose others."""
    controller: Any = Controller("lb.toml", SimpleNamespace())  # type: ignore[arg-type]
    controller._active = SimpleNamespace(loaded=SimpleNamespace(config=Config()))
    controller._cluster = SimpleNamespace(registry=Registry("x"))
    found: list[float] = []

    async def work() -> None:
        controller._supervisor.on_message(MetricsMemory([-1]), [create_metrics_memory()])
        reading = await asyncio.to_thread(controller._supervisor.read_counters().new_snapshot)
        found.append(reading.total("lb_requests_total"))

    controller._run = work
    ours, theirs = make_channel_sockets()
    with ours:
        await controller.main(theirs.detach())
    assert found == [0.0]


async def test_closed_controller_builds_no_worker_snapshot() -> None:
    """The process may run another controller; a snapshot would start useless probes and lookups."""
    asked: list[str] = []

    async def late() -> None:
        publisher.schedule_publish()

    def sources() -> Any:
        asked.append("the config snapshot's sources")

    publisher = SnapshotPublisher(SnapshotBuilder("a", "lb"), sources, save=print)
    controller: Any = Controller("lb.toml", SimpleNamespace())  # type: ignore[arg-type]
    controller._started = True
    controller._publisher = publisher
    controller._cluster = SimpleNamespace(transfer_leadership=late)
    controller._closers = [late]
    controller._links = controller._supervisor = SimpleNamespace(close=list)
    await controller._close()
    for _ in range(5):  # A snapshot would be built in the next loop iteration.
        await asyncio.sleep(0)

    assert asked == []
