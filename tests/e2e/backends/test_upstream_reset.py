"""`lb upstream reset` on running instances."""

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from e2e.conftest import Make, MakeGroup, Shared, config_of
from harness.daemons.daemon import WAIT_TIMEOUT_S, Backend, until
from harness.daemons.programs import lb
from lb.errors import ExitCode

HEALTH = 'health = { path = "/healthz", interval = "200ms" }'
RESET = ("upstream", "reset", "app")


def test_reset_undoes_a_deploy_and_reports_what_it_keeps(backends: list[Backend], daemon: Make) -> None:
    old, new = backends
    one = daemon(config_of([old], HEALTH).replace('"]', '", "127.0.0.1:1"]'), workers=1).start()
    assert lb(one, "backend", "drain", "app", "127.0.0.1:1").status == 0
    assert lb(one, "deploy", "app", new.address, "--now").status == 0
    assert lb(one, "backend", "add", "app", "127.0.0.1:2", "--ttl", "10m", "--backup").status == 0

    dry = lb(one, *RESET, "--dry-run")
    assert one.ask().text == new.name
    done = lb(one, *RESET, "--wait", "30s")

    assert (dry.status, done.status) == (0, 0), dry.err + done.err
    assert one.ask().text == old.name
    assert dry.out == done.out
    assert [line.partition(";")[0] for line in done.out.splitlines()] == [
        f"{new.address} removed",
        f"{old.address} now has state active",
        "127.0.0.1:1 keeps an operator's drain",
        "127.0.0.1:2 is kept, because it has a lease",
    ]
    assert lb(one, *RESET, "-o", "json").json()["changes"] == []


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
@pytest.mark.parametrize("health", [HEALTH, ""])
def test_a_removed_backend_must_work_to_return(
    backends: list[Backend], daemon: Make, health: str, host: str
) -> None:
    old, new = backends
    address = old.address.replace("127.0.0.1", host)
    one = daemon(config_of([old], health).replace(old.address, address), workers=1).start()
    assert lb(one, "backend", "add", "app", new.address).status == 0
    assert lb(one, "backend", "remove", "app", address).status == 0
    assert lb(one, *RESET, "--dry-run").status == 0
    if health:
        old.healthy = False
    else:
        old.close()

    refused = lb(one, *RESET)

    assert refused.status == ExitCode.REFUSED
    assert "none of the resulting backends works" in refused.err
    assert old.address in refused.err
    assert one.ask().text == new.name
    assert f"{address} added" in lb(one, *RESET, "--force").out


def test_reset_needs_a_list_that_is_loaded(backends: list[Backend], shared: Shared) -> None:
    one = shared(config_of(backends))
    one.write(config_of(backends).partition("backends =")[0])

    assert "run `lb reload` first" in lb(one, *RESET).err
    assert lb(one, "reload").status == 0
    assert "has no backend list" in lb(one, *RESET, "--force").err


def test_reset_in_a_cluster(backends: list[Backend], group: MakeGroup) -> None:
    cluster = group(config_of(backends[:1]), "ab")
    for member in cluster:
        member.environ = {"PORT": str(member.port)}
    first, behind = cluster.start()
    # A member that is still catching up does not note the list to which it could roll back.
    until(lambda: all(lb(each, "reload").status == 0 for each in cluster), "the first list on both members")
    first.configure(config_of(backends[1:]), cluster.members)
    assert lb(first, "reload").status == 0

    refused = lb(behind, *RESET, "--force")
    assert (refused.status, first.routes()) == (ExitCode.REFUSED, {"b"})
    assert "may be outdated" in refused.err

    behind.configure(config_of(backends[1:]), cluster.members)
    assert "now up to date with the backends of app" in lb(behind, "reload").err
    assert lb(behind, "reload", "--rollback").status == 0
    until(lambda: first.routes() == {"a"}, "the rollback")

    rollout = first.directory / "new.toml"
    listener = '[listener.web]\naddress = "127.0.0.1:${PORT}"\n'
    rollout.write_text(f'{listener}[upstream.app]\nbackends = ["{backends[1].address}"]\n')
    applied = lb(first, "rollout", "apply", str(rollout), local=True)
    assert applied.status == 0, applied.err
    assert behind.put("127.0.0.1:1").status == 201
    assert lb(behind, *RESET).status == 0
    assert list(behind.backends()) == [backends[1].address]

    first.end()
    assert behind.admin("/v1/upstreams/app/reset", "POST").json()["code"] == "no-quorum"
    assert lb(behind, "status", "--wait", "200ms").status == ExitCode.NO_QUORUM
    assert lb(behind, "status").status == 0
    first.start()
    assert lb(behind, "status", "--wait", "60s").status == 0


def test_reset_does_not_lower_the_clusters_serial(backends: list[Backend], group: MakeGroup) -> None:
    cluster = group(config_of(backends[:1]), "ab")
    first, second = cluster.start()
    first.path.write_text(f"serial = 9\n{first.path.read_text()}")
    assert lb(first, "reload").status == 0

    assert lb(second, *RESET).status == 0

    second.configure(config_of(backends[1:]), cluster.members)
    second.path.write_text(f"serial = 5\n{second.path.read_text()}")
    assert lb(second, "reload", "-o", "json").json()["skipped"] == ["app"]


def test_reset_yields_to_a_file_that_is_applied_during_its_health_check(
    backends: list[Backend], group: MakeGroup
) -> None:
    old, new = backends
    health = 'health = { path = "/healthz", interval = "1m", timeout = "1m" }'
    cluster = group(config_of([old], health), "ab")
    first, second = cluster.start()
    assert lb(first, "backend", "add", "app", new.address).status == 0
    assert lb(first, "backend", "remove", "app", old.address, "--force").status == 0
    until(lambda: second.routes() == {new.name}, "the removal")
    old.close()
    first.configure(config_of([new], health), cluster.members)
    # This starts the parser process, which could otherwise take longer than the reset waits for its check.
    assert first.admin("/v1/config/reload?dry_run=true", "POST").status == 200

    with socket.create_server(("127.0.0.1", old.port)) as listener, ThreadPoolExecutor() as threads:
        listener.settimeout(WAIT_TIMEOUT_S)
        reset = threads.submit(second.admin, "/v1/upstreams/app/reset", "POST")
        with listener.accept()[0] as check:
            assert first.admin("/v1/config/reload", "POST").status == 200
            until(lambda: second.backends()[new.address]["source"] == "file", "the new list")
            check.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
            refused = reset.result()

    assert "has just changed its backend list" in refused.text
    assert list(second.backends()) == [new.address]
