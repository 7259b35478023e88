"""A member with an outdated config file changes no backends, and every command says so."""

from e2e.conftest import MakeGroup
from harness.daemons.cluster import Instance
from harness.daemons.daemon import until
from harness.daemons.programs import lb
from lb.errors import ExitCode

BLUE, GREEN, RED = "127.0.0.1:11", "127.0.0.1:12", "127.0.0.1:13"


def config(backend: str, other: str = BLUE) -> str:
    return f"""
[listener.web]
address = "127.0.0.1:{{port}}"
upstream = "app"
[upstream.app]
backends = ["{backend}"]
[upstream.other]
backends = ["{other}"]
"""


def alarms(member: Instance) -> set[str]:
    return {each["alarm"] for each in member.admin("/v1/status").json()["alarms"]}


def test_a_member_that_missed_a_file_is_skipped_and_reported(group: MakeGroup) -> None:
    cluster = group(config(BLUE), workers=1).start()
    a, _, c = cluster
    for member in (a, c):
        assert member.admin("/v1/config/reload", "POST").status == 200
    c.stop()
    cluster.leader()
    c.configure(config(GREEN), cluster.members)
    for backend in (GREEN, BLUE):
        a.configure(config(backend), cluster.members)
        assert a.admin("/v1/config/reload", "POST").json()["unapplied"] == []

    c.start()
    until(lambda: "the file may be outdated" in c.log(), "c has proposed its file")

    assert "backends-not-applied" in alarms(c)
    for command, status in (("reload", 0), ("status", 0), ("config diff", 1)):
        result = lb(c, *command.split())
        assert result.status == status, result.err
        for text in (GREEN, BLUE, "member a, applied", "fetch the current config file", "--reapply"):
            assert text in result.out

    c.configure(config(RED, other=RED), cluster.members)
    assert lb(c, "reload").status == ExitCode.SKIPPED
    assert (set(c.backends()), set(c.backends("other"))) == ({BLUE}, {RED})

    assert lb(c, "reload", "--reapply").status == 0
    assert c.put(GREEN).status == 201
    assert set(c.backends()) == {RED, GREEN}
    assert "commands or deploys have changed the backends of app;" in lb(c, "status").out
    assert "backends-not-applied" not in alarms(c)


def test_a_watched_file_that_skips_a_version_waits_for_an_up_to_date_member(group: MakeGroup) -> None:
    cluster = group(config(BLUE), "ab", workers=1, node="watch = true").start()
    a, b = cluster
    assert a.admin("/v1/config/reload", "POST").status == 200
    a.configure(config(GREEN), cluster.members)
    until(lambda: GREEN in b.backends(), "a has applied the second version")

    b.configure(config(RED), cluster.members)
    until(lambda: f"may be outdated; only in the file: {RED}" in b.log(), "b has skipped the third version")
    assert set(b.backends()) == {GREEN}

    a.configure(config(RED), cluster.members)
    until(lambda: set(b.backends()) == {RED}, "a has applied the third version")
    assert "backends-not-applied" not in alarms(b)
