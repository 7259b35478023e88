"""`failover` between the pools of running instances."""

import json
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from e2e.conftest import Make, MakeGroup
from harness.daemons.daemon import Backend, Daemon, Load, under_load, until
from harness.daemons.php_fpm import php_pool, write_tree
from harness.daemons.programs import lb
from harness.ports import free_ports
from lb.errors import ExitCode

HEALTH = 'health = { path = "/healthz", interval = "100ms", timeout = "10s", rise = 1, fall = 1 }\n'
SITE = """
[listener.web]
address = "127.0.0.1:{port}"

[site.shop]
host = "*"
tls = false
failover = "standby"
"""


@pytest.fixture
def pools() -> Iterator[tuple[list[Backend], list[Backend]]]:
    with ExitStack() as stack:
        names = ["main", "main", "standby", "standby"]
        made = [Backend(name, port=port) for name, port in zip(names, free_ports(4), strict=True)]
        for each in made:
            stack.callback(each.close)
        yield made[:2], made[2:]


def config(main: list[Backend], standby: list[Backend], health: str = HEALTH) -> str:
    first, second = (
        f"backends = {json.dumps([each.address for each in pool])}\n" for pool in (main, standby)
    )
    return f"{SITE}{first}{health}[upstream.standby]\n{second}{health}"


def await_only(load: Load, name: str) -> None:
    """Wait until a long run of responses has come from one pool."""

    def is_alone() -> bool:
        done, own = load.done, load.answers[name]
        load.wait_for_more(50)
        return load.answers[name] - own >= load.done - done

    until(is_alone, f"responses from {name} alone")


def alarms(one: Daemon) -> set[tuple[str, str]]:
    return {(each["alarm"], each["subject"]) for each in one.admin("/v1/status").json()["alarms"]}


@pytest.mark.core
@pytest.mark.parametrize("health", [HEALTH, ""], ids=["checked", "unchecked"])
def test_two_pools_fail_over_and_back_under_load_without_a_failed_request(
    pools: tuple[list[Backend], list[Backend]], daemon: Make, health: str
) -> None:
    main, standby = pools
    one = daemon(config(main, standby, health)).start()
    with under_load(one.port, 8) as load, ExitStack() as stack:
        assert set(load.answers) == {"main"}
        for each in main:
            each.stop_listening()
            each.answer = lambda _: False  # The open connections end too, as if the process had died.
        await_only(load, "standby")
        for each in main:
            stack.enter_context(closing(Backend("main", port=each.port)))
        await_only(load, "main")
    assert load.failures == []
    count = f'lb_failovers_total{{failover="standby",upstream="shop"}} {load.answers["standby"]}.0'
    assert count in one.admin("/metrics").text


def test_an_operator_sees_which_tier_serves_and_why(
    pools: tuple[list[Backend], list[Backend]], daemon: Make, tmp_path: Path
) -> None:
    main, standby = pools
    log = tmp_path / "access.log"
    one = daemon(f'[access_log]\noutput = "{log}"\n{config(main, standby)}', workers=1).start()
    url = f"http://127.0.0.1:{one.port}/"
    assert "failover" not in lb(one, "explain", url).out
    for each in main:
        each.healthy = False
    until(lambda: one.ask().text == "standby", "the failover")

    logged = until(
        lambda: [each for each in log.read_text().splitlines() if "failover" in each], "the log line"
    )
    for subject in (url, json.loads(logged[0])["id"]):
        text = lb(one, "explain", subject).out
        assert "upstream  shop is skipped: 2 backends of shop fail their health check\n" in text
        assert "\nfailover  standby, auto" in text
        assert all(each.address in text for each in standby)
        assert not any(each.address in text for each in main)
    until(lambda: ("upstream-down", "shop") in alarms(one), "the alarm of the first tier")
    assert one.ask().text == "standby"
    until(lambda: "its requests have failed over to standby" in lb(one, "status").out, "the serving tier")


def test_a_rollout_adds_the_standby_and_the_first_tier_can_then_be_drained(
    pools: tuple[list[Backend], list[Backend]], group: MakeGroup
) -> None:
    main, standby = pools
    text = config(main[:1], standby).replace("{port}", "${PORT}")
    cluster = group(text.replace('failover = "standby"\n', ""), names="ab", token="0f" * 32)
    for each in cluster:
        each.environ = {"PORT": str(each.port)}
    member = cluster.start().followers()[0]
    body = {"config": text, "name": "new.toml"}
    rollout = member.admin("/v1/rollouts", "POST", body=body)
    assert rollout.status == 201, rollout.text

    until(lambda: lb(member, "backend", "drain", "shop", main[0].address).status == 0, "the standby's check")
    assert lb(member, "backend", "drain", "standby", standby[0].address).status == 0
    assert lb(member, "backend", "drain", "standby", standby[1].address).status == ExitCode.REFUSED

    cluster.wait_on_all(lambda each: each.ask().text == "standby", "the failover")


@pytest.mark.needs("php-fpm")
def test_a_script_runs_on_the_standby_pool_with_its_body(daemon: Make, tmp_path: Path) -> None:
    root = write_tree(tmp_path / "www", {"index.php": '<?php echo "got ", file_get_contents("php://input");'})
    with php_pool(tmp_path) as pool:
        first = f'backends = "127.0.0.1:{free_ports(1)[0]}"\nprotocol = "fastcgi"\nfiles = "{root}"\n'
        text = f'{SITE}{first}[upstream.standby]\nbackends = "{pool.address}"\nprotocol = "fastcgi"\n'
        one = daemon(text, workers=1).start()
        assert one.ask("/index.php", "POST", body="data").text == 'got "data"'


def test_a_rollout_makes_two_pools_each_others_standby(
    pools: tuple[list[Backend], list[Backend]], group: MakeGroup
) -> None:
    main, standby = pools
    route = '[site.shop.route.other]\npath = "/other/"\nupstream = "standby"\n'
    text = config(main, standby).replace("{port}", "${PORT}")
    cluster = group(text + route, names="ab", token="0f" * 32)
    for each in cluster:
        each.environ = {"PORT": str(each.port)}
    member = cluster.start().followers()[0]
    body = {"config": f'{text}failover = "shop"\n{route}', "name": "new.toml"}
    rollout = member.admin("/v1/rollouts", "POST", body=body)
    assert rollout.status == 201, rollout.text

    for down, up in ((standby, main), (main, standby)):
        for each in (*main, *standby):
            each.healthy = each not in down
        expected = [up[0].name] * 2
        cluster.wait_on_all(
            lambda each, expected=expected: [each.ask(path).text for path in ("/", "/other/")] == expected,
            f"responses from {up[0].name} on both routes",
        )
