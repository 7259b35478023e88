"""`lb backend drain` and `lb backend enable` with `--machine` and `--zone`, on running instances."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from e2e.conftest import Make, MakeGroup
from harness.daemons.cluster import suspended
from harness.daemons.daemon import WAIT_TIMEOUT_S, Backend, Daemon, until
from harness.daemons.programs import lb
from lb.errors import ExitCode

ZONES = '[zones]\nnear = ["127.0.0.1/32"]\nfar = ["127.0.0.2/31"]\n'


def config(**upstreams: list[str]) -> str:
    text = '[listener.web]\naddress = "127.0.0.1:{port}"\n' + ZONES
    for name, addresses in upstreams.items():
        text += f'[route.{name}]\npath = "{"/" if name == "web" else f"/{name}/"}"\nupstream = "{name}"\n'
        text += f"[upstream.{name}]\nbackends = {addresses}\n"
    return text


def drained(one: Daemon) -> set[str]:
    return {
        f"{upstream['name']} {each['name'] or each['address']}"
        for upstream in one.admin("/v1/upstreams?consistent=true").json()["upstreams"]
        for each in upstream["backends"]
        if each["state"] != "active"
    }


def test_every_spelling_selects_the_machine_in_every_upstream(daemon: Make) -> None:
    one = daemon(config(web=["127.0.0.1:1", "127.0.0.2:1"], api=["localhost:2", "127.0.0.2:2"]), workers=1)
    one.start()
    assert lb(one, "backend", "add", "api", "127.0.0.1:3", "--name", "agent", "--ttl", "10m").status == 0
    expected = {"web 127.0.0.1:1", "api localhost:2", "api agent"}

    for option in ("--machine=127.0.0.1", "--machine=[::FFFF:7f00:1]", "--machine=LocalHost", "--zone=near"):
        done = lb(one, "backend", "drain", option, "-o", "json")
        assert done.status == 0, done.err
        assert {f"{each['upstream']} {each['backend']}" for each in done.json()["backends"]} == expected
        assert lb(one, "backend", "add", "api", "127.0.0.1:3", "--name", "agent", "--ttl", "10m").status == 0
        assert drained(one) == expected
        assert "localhost:2" in lb(one, "backend", "enable", option).out
        assert drained(one) == set()

    for words, status in (
        (["--machine=127.0.0.9"], ExitCode.MISSING),
        (["--zone=nera"], ExitCode.MISSING),
        (["--machine=127.0.0.1:1"], ExitCode.USAGE),
        (["--machine="], ExitCode.USAGE),
        (["--machine=127.0.0.1", "web"], ExitCode.USAGE),
        (["--machine=127.0.0.1", "--machine=127.0.0.2"], ExitCode.USAGE),
        (["--zone=near", "--if-match=1"], ExitCode.USAGE),
        (["web"], ExitCode.USAGE),
    ):
        assert lb(one, "backend", "drain", *words).status == status, words
    assert drained(one) == set()


def test_a_refusal_of_the_whole_set_changes_nothing(daemon: Make) -> None:
    one = daemon(config(api=["127.0.0.2:1", "127.0.0.1:1"], web=["127.0.0.2:2", "127.0.0.2:3"]), workers=1)
    one.start()

    for timed in ([], ["--for", "1h"]):
        refused = lb(one, "backend", "drain", "--machine", "127.0.0.2", *timed)
        assert (refused.status, drained(one)) == (ExitCode.REFUSED, set())
        assert "nothing was changed: web would be left without an active backend" in refused.err

    forced = lb(one, "backend", "drain", "--zone", "far", "--force", "--for", "1s", "-o", "json").json()
    assert [(each["state"], bool(each["until"])) for each in forced["backends"]] == [("draining", True)] * 3
    until(lambda: not drained(one), "the end of the timed drain")


def test_a_retired_backend_stays_retired(backends: list[Backend], daemon: Make) -> None:
    old, new = backends
    text = config(api=["127.0.0.1:1", "127.0.0.2:1"], web=[old.address])
    one = daemon(text + 'health = { path = "/healthz", interval = "200ms" }', workers=1).start()
    assert lb(one, "deploy", "web", new.address, "--now").status == 0

    assert lb(one, "backend", "drain", "--machine", "127.0.0.1", "--force").status == 0
    enabled = lb(one, "backend", "enable", "--machine", "127.0.0.1")

    assert drained(one) == {f"web {old.address}"}
    assert f"web {old.address} is left as it is, because a deploy has retired it" in enabled.err


def test_a_running_deploy_keeps_an_old_backend(daemon: Make) -> None:
    with closing(Backend("old", "127.0.0.2")) as old, closing(Backend("new")) as new:
        text = config(api=["127.0.0.1:1", "127.0.0.2:1"], web=[old.address])
        one = daemon(text + 'health = { path = "/healthz", interval = "200ms" }', workers=1).start()
        started = one.admin("/v1/deploys/web", "POST", body={"addresses": [new.address], "step_time": "1h"})
        assert started.status < 300, started.text

        refused = lb(one, "backend", "drain", "--zone", "far")

        assert (refused.status, drained(one)) == (ExitCode.REFUSED, set())
        assert "no old backend left to return to" in refused.err


def test_a_cluster_waits_for_every_upstream_and_member(group: MakeGroup) -> None:
    with closing(Backend("slow", "127.0.0.2")) as slow, ThreadPoolExecutor() as pool:
        text = config(api=["127.0.0.2:1", "127.0.0.1:1"], web=[slow.address])
        first, second = group(text, "ab").start()
        held = pool.submit(second.ask, "/hold")
        assert slow.holding.wait(WAIT_TIMEOUT_S)
        words = ("backend", "drain", "--machine", "127.0.0.2", "--force", "--wait")

        early = lb(first, *words, "100ms")
        slow.hold.set()

        assert early.status == ExitCode.UNCONFIRMED
        assert f"1 request to web {slow.address} on b" in early.err
        assert held.result().text == "slow"
        assert "machine 127.0.0.2 has no requests left" in lb(first, *words, "30s").err
        assert drained(second) == {"api 127.0.0.2:1", f"web {slow.address}"}


def test_waiting_finds_the_removed_backend_of_another_member(group: MakeGroup) -> None:
    with closing(Backend("slow", "127.0.0.2")) as slow, ThreadPoolExecutor() as pool:
        text = config(api=["127.0.0.2:1", "127.0.0.1:1"], web=[slow.address])
        first, _, late = group(text, "abc").start()
        held = pool.submit(late.ask, "/hold")
        assert slow.holding.wait(WAIT_TIMEOUT_S)
        assert lb(first, "backend", "remove", "web", slow.address, "--force", "--wait", "30s").status == 0
        path = "/v1/removed-backends?machine=127.0.0.2"
        until(lambda: first.admin(path).json()["backends"] == {"web": [slow.address]}, "the request counts")

        with suspended(late.controller()):
            assert first.admin(path).json() == {"backends": {}, "moved": [], "unreachable": ["c"]}
        early = lb(first, "backend", "drain", "--machine", "127.0.0.2", "--wait", "3s")
        slow.hold.set()
        done = lb(first, "backend", "drain", "--machine", "127.0.0.2", "--wait", "30s")

        assert (held.result().status, done.status, early.status) == (200, 0, ExitCode.UNCONFIRMED)
        assert f"1 request to web {slow.address}" in early.err


def test_waiting_includes_the_earlier_address_of_a_named_backend(group: MakeGroup) -> None:
    with closing(Backend("slow", "127.0.0.2")) as slow, ThreadPoolExecutor() as pool:
        first, second = group(config(web=[]), "ab").start()
        add = ("backend", "add", "web", "--name", "n", "--wait", "30s")
        assert lb(first, *add, slow.address).status == 0
        held = pool.submit(second.ask, "/hold")
        assert slow.holding.wait(WAIT_TIMEOUT_S)
        assert lb(first, "backend", "remove", "web", "n", "--force").status == 0
        assert lb(first, *add, "127.0.0.1:1").status == 0

        early = lb(first, "backend", "drain", "--machine", "127.0.0.2", "--wait", "3s")
        slow.hold.set()
        done = lb(first, "backend", "drain", "--machine", "127.0.0.2", "--wait", "30s")

        assert (held.result().status, done.status, early.status) == (200, 0, ExitCode.UNCONFIRMED)
        assert f"1 request to web n at {slow.address}" in early.err
