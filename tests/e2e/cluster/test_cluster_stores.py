"""Clusters stored in etcd: bootstrap, loss of etcd, and a restart of both."""

from pathlib import Path

from click.testing import CliRunner

from e2e.conftest import config_of
from harness.daemons.cluster import Cluster, Instance
from harness.daemons.daemon import TOKEN, Backend, until
from harness.store_servers import Etcd
from lb.cli.root import lb


def test_two_instances_on_an_etcd(tmp_path: Path) -> None:
    server = Etcd(tmp_path)
    backends = [Backend(name) for name in ("one", "two")]
    pair = [Instance(tmp_path / name, name) for name in "ab"]
    a, b = pair
    config = (
        '[listener.web]\naddress = "127.0.0.1:{port}"\n'
        f'[upstream.app]\nbackends = ["{backends[0].address}"]\n'
    )
    try:
        server.start()
        for each in pair:
            each.configure(config, {}, more=f'store = "{server.url}"')
            each.launch()
        for each in pair:
            each.ready()
        until(lambda: len(a.cluster_view()["members"]) == 2, "both are members")
        until(lambda: a.put(backends[1].address).status == 201, "it is written to")
        for each in pair:
            until(
                lambda each=each: each.routes() == {"one", "two"},  # type: ignore[misc]
                "both instances use the new backends",
            )

        server.kill()
        assert b.routes() == {"one", "two"}
        until(lambda: b.status()["state"] == "no-quorum", "the loss of quorum is reported")
        # The write is retried until its deadline. If an attempt is in progress at that moment, the
        # instance does not know yet that it will fail. `test_journal_replica` covers both orders.
        failed = b.put(backends[1].address, weight=2)
        assert (failed.status, failed.json()["code"]) in ((503, "no-quorum"), (504, "unknown-outcome"))
        b.stop()
        b.launch()
        b.ready()
        assert b.routes() == {"one", "two"}  # Served from the last good registry.

        server.start()
        until(lambda: b.put(backends[0].address, weight=3).status == 200, "it is written to")
        assert b.backends()[backends[1].address]["weight"] == 1, "the failed write was not applied"
        until(lambda: a.backends()[backends[0].address]["weight"] == 3, "the other instance sees the change")
    finally:
        for each in pair:
            each.end()
        for backend in backends:
            backend.close()
        server.kill()


def test_running_cluster_migrates_to_etcd_without_affecting_workers(tmp_path: Path) -> None:
    server, backend = Etcd(tmp_path), Backend("one")
    cluster = Cluster(tmp_path, config_of([backend]), "ab", token=TOKEN)
    a = cluster["a"]
    try:
        server.start()
        cluster.start()
        workers = [each.workers() for each in cluster]
        before = a.put("10.9.9.9:80", state="disabled").json()["revision"]
        words = ["cluster", "migrate", "--admin", f"http://127.0.0.1:{a.admin_port}", "--to", server.url]
        moved = CliRunner().invoke(lb, words, env={"LB_TOKEN": TOKEN})
        assert moved.exit_code == 0, moved.output
        assert "lb reload" in moved.output
        assert a.put("10.9.9.9:80", weight=2).json()["code"] == "store-migrated"
        assert "has moved to" in a.admin("/v1/cluster").json()["detail"]
        for each in cluster:
            each.configure(cluster.config, cluster.members, more=f'store = "{server.url}"')
            reloaded = each.admin("/v1/config/reload", "POST").json()
            assert reloaded["needs_restart"] == []
        for each in cluster:
            until(
                lambda each=each: each.put("10.9.9.9:80", weight=2).status == 200,  # type: ignore[misc]
                "writes resume",
            )
        assert a.put("10.9.9.9:80", weight=3).json()["revision"] > before + 1_000_000
        assert [each.workers() for each in cluster] == workers
        assert a.routes() == {"one"}
    finally:
        cluster.end()
        backend.close()
        server.kill()
