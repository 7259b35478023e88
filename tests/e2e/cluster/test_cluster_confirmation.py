"""What commands report while a member is stopped, dead or renamed."""

import pytest

from e2e.conftest import Make, MakeGroup, config_of
from e2e.deploys.test_deploy import HEALTH, run_lb
from harness.daemons.daemon import Backend, until
from lb.cli.traffic import deploy
from lb.errors import ExitCode

WRITE = ("client", "block", "10.1.0.1", "--wait", "30s")


def test_stopped_member_fails_no_command_but_a_dead_one_does(
    group: MakeGroup, backends: list[Backend], monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = backends
    cluster = group(config_of([old], HEALTH)).start()
    leader, (other, leaving) = cluster.leader(), cluster.followers()
    config, name = leaving.config, leaving.name

    leaving.name = "renamed"
    leaving.write(config.replace(f"{name} = ", "renamed = ", 1))
    assert "instance.name cannot change" in run_lb(leaving, "reload").output
    assert leaving.stop() == 0
    checked = run_lb(leaving, "check", str(leaving.path))
    assert (checked.exit_code, "instance.name cannot change" in checked.output) == (3, True)
    until(lambda: run_lb(other, *WRITE).exit_code == ExitCode.OK, "that the stopped member is excused")
    leaving.launch()
    assert leaving.wait() == ExitCode.CANNOT_START
    assert f'the cluster knows this instance as "{name}"' in leaving.log()

    leaving.name = name
    leaving.write(config)
    leaving.launch()
    until(lambda: all(each["live"] for each in leader.cluster_view()["members"]), "the member's return")
    leaving.end()
    monkeypatch.setattr(deploy, "REPORTS_WAIT_S", 0.0)
    result = run_lb(leader, "deploy", "app", new.address, "--now")
    assert result.exit_code == ExitCode.UNCONFIRMED, result.output
    assert f"{name} (out of contact)" in result.stderr
    assert leader.routes() == {"b"}, "the deploy takes effect with a quorum"

    removal = run_lb(other, "cluster", "remove", name)
    assert removal.exit_code == ExitCode.OK, removal.output
    assert run_lb(other, *WRITE).exit_code == ExitCode.OK


def test_sole_instance_takes_a_new_name_at_the_restart(daemon: Make, backends: list[Backend]) -> None:
    one = daemon(config_of(backends[:1])).start()
    assert run_lb(one, "backend", "add", "app", backends[1].address).exit_code == ExitCode.OK
    one.name = "renamed"
    one.write(one.config)

    assert "done, except for the changes that need a restart" in run_lb(one, "reload").stderr
    assert "a restart is needed to apply instance.name\n" in run_lb(one, "status").stdout
    assert run_lb(one, "stop", "--no-wait").exit_code == one.wait() == 0
    one.start()

    status = one.admin("/v1/status").json()
    assert (status["name"], status["config"]["needs_restart"]) == ("renamed", [])
    assert [each["name"] for each in one.admin("/v1/cluster").json()["members"]] == ["renamed"]
    assert len(one.admin("/v1/upstreams/app").json()["backends"]) == 2
