"""The "redis" health check, against real Redis servers."""

import asyncio
import random
import socket
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from harness.daemons.daemon import free_ports
from harness.daemons.tcp_servers import background, wait_for_port
from harness.needs import program
from harness.waiting import async_until
from lb.config.sections.schema import Health as Check
from lb.health.probe import ProbeResult, ProbeTarget, run_probe
from lb.health.prober import Prober
from lb.health.redis_masters import Role
from lb.model import Health

PASSWORD = "correct-horse-battery-staple"
Start = Callable[..., str]


@pytest.fixture
def start_redis(tmp_path: Path) -> Iterator[Start]:
    """Return a function that starts a server with the given options, and returns its port."""
    with ExitStack() as stack:

        def start(*options: str) -> str:
            port = str(free_ports(1)[0])
            command = [program("redis-server"), "--port", port, "--bind", "127.0.0.1", "--save", ""]
            command += ["--dbfilename", f"{port}.rdb", "--repl-diskless-sync-delay", "0", *options]
            stack.enter_context(background(command, tmp_path / f"{port}.log", cwd=tmp_path))
            wait_for_port(int(port))
            return port

        yield start


def redis_cli(port: str, *command: str) -> None:
    subprocess.run([program("redis-cli"), "-p", port, *command], check=True, timeout=30)


def target_at(port: str, **fields: str) -> ProbeTarget:
    check = Check.model_validate({"type": "redis", "interval": "20ms", "timeout": "10s", **fields})
    return ProbeTarget("redis", f"127.0.0.1:{port}", "", check)


async def test_login(start_redis: Start) -> None:
    users = ["--user", "health", "on", ">other", "+role", "--user", "idle", "on", ">other"]
    port = start_redis("--requirepass", PASSWORD, *users)
    first = await run_probe(target_at(port, password=PASSWORD))
    second = await run_probe(target_at(port, username="health", password="other"))
    assert first[:2] == second[:2] == (True, "master with 0 replicas")
    assert first.role is not None
    assert second.role is not None
    assert 0 < first.role.connection_id < second.role.connection_id
    refusals = {
        "NOAUTH": target_at(port),
        "WRONGPASS": target_at(port, password="wrong"),
        "NOPERM": target_at(port, username="idle", password="other"),
    }
    for code, target in refusals.items():
        result = await run_probe(target)
        assert (result.ok, result.denied) == (False, False)
        assert code in result.reason


async def test_server_without_hello_reports_its_role_and_offset(start_redis: Start) -> None:
    master = start_redis("--rename-command", "HELLO", "")
    replica = start_redis("--rename-command", "HELLO", "", "--replicaof", "127.0.0.1", master)
    for port, is_master in ((replica, False), (master, True)):
        async with asyncio.timeout(30):
            while (role := (await run_probe(target_at(port))).role) is None or not role.offset:
                redis_cli(master, "INCR", "n")
        assert role == Role(is_master, int(is_master), role.offset, connection_id=0)


async def test_error_that_repeats_the_password_is_not_quoted(start_redis: Start) -> None:
    result = await run_probe(target_at(start_redis("--rename-command", "AUTH", ""), password=PASSWORD))
    assert result.reason.startswith("AUTH failed with ERR")
    assert PASSWORD not in result.reason


async def test_only_the_master_that_replicas_follow_passes(start_redis: Start) -> None:
    old = start_redis()
    new, third = (start_redis("--replicaof", "127.0.0.1", old) for _ in range(2))
    targets = {port: target_at(port) for port in (old, new, third)}
    prober = Prober(run_probe, lambda: None, lambda: 0.0, random.Random(1))

    def replicaof(port: str, *master: str) -> None:
        redis_cli(port, "REPLICAOF", *master)

    def reason_if_denied(port: str) -> str:
        status = prober.check_status("redis", targets[port].endpoint)
        assert status is not None
        return status.last_check["reason"] if status.denied and status.last_check else ""

    def healthy() -> list[str]:
        statuses = prober.statuses["redis"]
        return [port for port, each in targets.items() if statuses[each.endpoint] is Health.HEALTHY]

    prober.update(targets.values())
    try:
        await async_until(lambda: healthy() == [old] and reason_if_denied(new) == "the server is a replica")
        replicaof(new, "NO", "ONE")  # These are the steps of Sentinel's failover.
        await async_until(lambda: healthy() == [old] and "without replicas" in reason_if_denied(new))
        replicaof(third, "127.0.0.1", new)
        await async_until(lambda: healthy() == [new] and "without replicas" in reason_if_denied(old))
        del targets[new]
        prober.update(targets.values())
        await async_until(lambda: healthy() == [old])
    finally:
        await prober.close()


async def test_master_fails_while_it_loads_its_data(start_redis: Start) -> None:
    port = start_redis("--dbfilename", "full.rdb")
    fill = "for n = 1, 2000 do redis.call('SET', n, n) end"
    redis_cli(port, "EVAL", fill, "0")
    redis_cli(port, "SAVE")
    slowly = ["--key-load-delay", "2000", "--loading-process-events-interval-bytes", "1024"]
    loading = start_redis("--dbfilename", "full.rdb", *slowly)
    assert await run_probe(target_at(loading)) == ProbeResult(
        False, "the master is still loading its data (LOADING)"
    )


async def test_full_master_passes_until_another_master_has_replicas(start_redis: Start) -> None:
    old = start_redis()
    new = start_redis("--replicaof", "127.0.0.1", old)
    prober = Prober(run_probe, lambda: None, lambda: 0.0, random.Random(1))

    def is_old(health: Health, reason: str) -> bool:
        status = prober.check_status("redis", target_at(old).endpoint)
        assert status is not None
        return status.health is health and reason in str(status.last_check)

    prober.update([target_at(old), target_at(new)])
    try:
        await async_until(lambda: is_old(Health.HEALTHY, "master with"))
        with socket.create_connection(("127.0.0.1", int(old))) as client:
            client.sendall(b"CONFIG SET maxclients 1\r\n")
            await async_until(lambda: is_old(Health.HEALTHY, "presumably still the master"))
            redis_cli(new, "REPLICAOF", "NO", "ONE")
            client.sendall(f"REPLICAOF 127.0.0.1 {new}\r\n".encode())
            await async_until(lambda: is_old(Health.UNHEALTHY, "maxclients"))
    finally:
        await prober.close()


async def test_former_master_does_not_pass_by_answering_first() -> None:
    former, real = target_at("1"), target_at("2")
    may_answer, probed = asyncio.Event(), []

    async def probe(target: ProbeTarget) -> ProbeResult:
        probed.append(target)
        if target is real:
            await may_answer.wait()
        return ProbeResult(True, "master", role=Role(True, int(target is real)))

    prober = Prober(probe, lambda: None, lambda: 0.0, random.Random(1))
    prober.update([former, real])
    await async_until(lambda: probed.count(former) > 1)
    assert prober.statuses["redis"][former.endpoint] is Health.CHECKING
    may_answer.set()
    await async_until(lambda: prober.statuses["redis"][former.endpoint] is Health.STARTING)
    await prober.close()


async def test_new_instance_waits_for_the_agreed_primary_before_it_prefers_replicas() -> None:
    former, real = (replace(target_at(port), has_primary=True) for port in "12")
    probed = []

    async def probe(target: ProbeTarget) -> ProbeResult:
        probed.append(target)
        return ProbeResult(True, "master", role=Role(True, int(target is former)))

    prober = Prober(probe, lambda: None, lambda: 0.0, random.Random(1))
    prober.update([former, real])
    await async_until(lambda: probed.count(real) > 2)
    assert prober.statuses["redis"][real.endpoint] is Health.CHECKING
    prober.set_primaries({"redis": real.address})
    await async_until(lambda: prober.statuses["redis"][real.endpoint] is Health.HEALTHY)
    await prober.close()
