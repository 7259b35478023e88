"""The figures and the drains of tiers, in running instances."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from e2e.backends.test_failover_tiers import config
from e2e.conftest import Make, MakeGroup
from harness.daemons.daemon import Backend, Daemon, until
from harness.daemons.programs import lb
from harness.ports import free_ports
from harness.wire.proxy import Origin, response, response_script


def test_status_names_the_standby_in_which_requests_fail(daemon: Make) -> None:
    with Origin(response_script(response(status=b"500 Broken"))) as standby:
        text = (
            '[listener.web]\naddress = "127.0.0.1:{port}"\nupstream = "main"\n'
            f'[upstream.main]\nbackends = "127.0.0.1:{free_ports(1)[0]}"\nfailover = "standby"\n'
            f'[upstream.standby]\nbackends = "{standby.address}"\n'
        )
        one = daemon(text, workers=1).start()

        def names_standby() -> bool:
            assert one.ask().status == 500
            return "returned 500 at upstream standby" in lb(one, "status").out

        until(names_standby, "the failures")


def test_two_members_cannot_drain_a_pool_and_its_standby_concurrently(group: MakeGroup) -> None:
    with closing(Backend("main")) as main, closing(Backend("standby")) as standby:
        cluster = group(config([main], [standby]), names="ab").start()
        paths = [
            f"/v1/upstreams/shop/backends/{main.address}",
            f"/v1/upstreams/standby/backends/{standby.address}",
        ]

        def patch(member: Daemon, path: str, state: str = "draining") -> int:
            return member.admin(path, "PATCH", body={"state": state}).status

        def may_drain_either(member: Daemon) -> bool:
            return all(patch(member, f"{path}?dry_run=true") == 200 for path in paths)

        for _ in range(5):
            cluster.wait_on_all(may_drain_either, "two healthy tiers")
            with ThreadPoolExecutor() as threads:
                assert sorted(threads.map(patch, cluster, paths)) == [200, 409]
            for member, path in zip(cluster, paths, strict=True):
                assert patch(member, path, "active") == 200
