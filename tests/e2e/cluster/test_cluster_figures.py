"""The CLI and the API sum the traffic of a real cluster, and name a member that does not respond."""

import json
from typing import Any

import pytest
from click.testing import CliRunner, Result

from e2e.conftest import MakeGroup, config_of
from harness.daemons.cluster import Instance, suspended
from harness.daemons.daemon import Backend, until
from lb.cli.root import lb

pytestmark = pytest.mark.core


def run(instance: Instance, *words: str) -> Result:
    return CliRunner().invoke(lb, words, env={"LB_ADMIN": f"127.0.0.1:{instance.admin_port}"})


def test_traffic_of_three_members(group: MakeGroup, backends: list[Backend]) -> None:
    cluster = group(config_of(backends, listener='upstream = "app"'), workers=1).start()
    asked, silent = cluster.followers()
    sent = {asked.name: 1, silent.name: 2, cluster.leader().name: 4}
    for name, count in sent.items():
        assert [cluster[name].ask().status for _ in range(count)] == [200] * count

    def listed(*options: str) -> int:
        data = json.loads(run(asked, "backend", "list", "app", "-o", "json", *options).stdout)
        return sum(each["requests"] for each in data["backends"])

    def get(path: str) -> Any:
        return asked.admin(path).json()

    def overview_requests() -> int:
        [app] = get("/v1/overview?instance=*")["upstreams"]
        return sum(each["requests"] for each in app["backends"])

    until(lambda: listed() == 7, "the sum has every request")
    until(lambda: overview_requests() == 7, "the overview has every request")
    until(lambda: {name: listed("--instance", name) for name in sent} == sent, "each member has its own")
    until(lambda: " on 3 instances: " in run(asked, "status").stdout, "the status covers all members")
    until(lambda: get("/v1/traffic?instance=*")["points"], "the members' histories are merged")
    assert get("/v1/status")["traffic"]["requests"] == 1, "the API's default is this instance"
    assert f" on instance {asked.name}: " in run(asked, "status", "--wait", "60s").stdout
    unknown = run(asked, "status", "--instance", "z")
    assert unknown.exit_code == 14
    assert "use one of these names: a, b, c" in unknown.stderr

    with suspended(silent.controller()):
        warning = f"the traffic of {silent.name} is not included"
        status = run(asked, "status")
        assert status.exit_code == 0
        assert warning in status.stdout
        assert warning in run(asked, "backend", "list").stderr
        until(lambda: listed() == 5, "the sum has the other members' requests")
        assert " on 0 of 1 instances: no figures" in run(asked, "status", "--instance", silent.name).stdout
        assert get(f"/v1/overview?instance={silent.name}")["coverage"]["instances"] == []
        until(lambda: silent.name in get("/v1/traffic?instance=*")["unresponsive"], "the history names it")

    until(lambda: listed() == 7, "the member is included again")
