"""A member with an empty data directory knows only its config file, which may be outdated."""

from pathlib import Path

from e2e.conftest import config_of
from harness.daemons.cluster import Instance
from harness.daemons.daemon import Backend, free_ports, until
from harness.daemons.programs import refuses


def test_first_client_of_a_new_member_reaches_the_current_backend(
    tmp_path: Path, backends: list[Backend]
) -> None:
    retired, current = backends
    first, new = Instance(tmp_path / "a", "a"), Instance(tmp_path / "b", "b")
    first.configure(config_of([retired]), {"a": first.peer_address})
    new.configure(config_of([retired]), {}, more=f'join = "{first.peer_address}"')
    try:
        first.start()
        assert first.put(current.address).status == 201
        assert first.put(retired.address, state="draining").status == 200
        new.launch()
        until(lambda: not refuses(new.port), "the listener is bound")
        assert new.ask().text == current.name
    finally:
        first.end()
        new.end()


def test_new_member_serves_but_is_not_ready_without_its_store(
    tmp_path: Path, backends: list[Backend]
) -> None:
    new = Instance(tmp_path, "a")
    config = config_of(backends, listener='upstream = "app"\nready_path = "/ready"')
    new.configure(config, {}, more=f'store = "etcd://127.0.0.1:{free_ports(1)[0]}"')
    try:
        new.start()
        assert new.ask().status == 200
        assert new.admin("/readyz").status == 503
        assert new.ask("/ready").status == 503
    finally:
        new.end()
