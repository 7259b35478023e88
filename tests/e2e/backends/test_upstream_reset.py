"""`lb upstream reset` on running instances."""

from __future__ import annotations

import pytest

from e2e.conftest import Make, MakeGroup, Shared, config_of
from harness.daemons.daemon import Backend, until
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
