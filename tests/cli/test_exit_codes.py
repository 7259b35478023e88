"""The same situation has the same exit code in every command, and `--wait` has one meaning."""

import os
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import click
import pytest

from cli.harness import run
from harness.fake_admin import FakeAdmin, Page, ReceivedRequest, fake_admin
from lb.admin.api_types.problem_details import PROBLEM_KINDS
from lb.admin.framework.middleware import error_to_api_problem
from lb.cli.cluster import lock
from lb.cli.root import lb
from lb.cli.toolkit import admin_client, options, polling, writes
from lb.cli.toolkit.exit_codes import BY_PROBLEM_CODE
from lb.cli.toolkit.param_types import DURATION
from lb.cli.traffic import deploy, docker
from lb.cluster.log.registry_store import NoQuorum, UnknownOutcome, WriteNotStored, WriteNotStoredNow
from lb.errors import BusyError, ExitCode, OperatorError
from lb.registry.locks import LOCK_WAIT_MAX_S
from lb.storage.data_format import DATA_FORMAT

pytestmark = pytest.mark.core

BACKEND = "app 127.0.0.1:9001"
READS = {
    "config diff": "-c new.toml",
    "docker": "--dry-run --name agent",
    "explain": "GET http://a.example/",
    "upstream export": "app",
    "host show": "a.example",
    "backup": "new.json",
}
WRITES = {
    **{f"backend {name}": BACKEND for name in ("add", "drain", "enable", "remove")},
    **{f"host {name}": "shop a.example" for name in ("add", "remove", "retry")},
    **{f"rollout {name}": "" for name in ("confirm", "rollback", "detach")},
    **dict.fromkeys(("reload", "stop", "upgrade", "cluster bump-revision"), ""),
    **dict.fromkeys(("maintenance on", "maintenance off", "split reset"), "shop"),
    **dict.fromkeys(("client block", "client unblock"), "192.0.2.1"),
    **dict.fromkeys(("cluster remove", "cluster transfer-leader"), "b"),
    "backend set": f"{BACKEND} --weight 2",
    "backend override": f"{BACKEND} up",
    "upstream reset": "app",
    "upstream switch": BACKEND,
    "upstream remove": "app",
    "deploy": BACKEND,
    "cache purge": "--tag sale",
    "cluster add": "b 127.0.0.1:1",
    "cluster bootstrap": "--yes",
    "cluster recover": "--lost b --yes",
    "cluster replace-cookie-secret": "--yes",
    "cluster migrate": "--to members",
    "host sync": "shop names.txt",
    "lock run": "job -- true",
    "lock break": "job --yes",
    "restore": "backup.json --yes",
    "rollout apply": "new.toml",
    "split set": "shop app=100%",
}
SENT_ONCE = {
    "stop",
    "upgrade",
    "cluster bootstrap",
    "cluster recover",
    "cluster migrate",
    "cluster replace-cookie-secret",
}
# These affect only the instance that they are sent to, or respond only when they have taken effect.
WITHOUT_WAIT = SENT_ONCE | {"backend override", "cluster transfer-leader"}
# The reads that precede a write.
LOOKUPS: dict[str, dict[str, Any]] = {
    "/v1/status": {"upgrade": None, "pid": os.getpid()},
    "/v1/cluster": {"waiting_for": [], "members": [{"name": "b"}]},
    "/v1/cluster/backup": {"id": "c", "revision": 1, "upstreams": {"app": {"revision": 1}}},
    "/v1/hosts": {"hosts": [], "sites": ["shop"], "total": 0, "next": None},
    "/v1/locks/job": {"owner": "someone"},
    "/v1/rollouts": {"active": 3, "voting": None},
}
Answer = tuple[int, Any]


def problem(code: str, **more: Any) -> Answer:
    return PROBLEM_KINDS[code].status, {"code": code, "detail": f"it is {code}", "hint": "", **more}


def from_proxy(status: int) -> Answer:
    return status, Page("text/html", b"<h1>Error</h1>")


# A response -> the exit codes of a read and of a write.
SITUATIONS = {
    "no token": (problem("unauthorized"), 12, 12),
    "wrong role": (problem("insufficient-role"), 12, 12),
    "locked out": (problem("too-many-attempts"), 4, 4),
    "busy": (problem("busy"), 4, 4),
    "no quorum": (problem("no-quorum"), 13, 13),
    "refused": (problem("conflict"), 5, 5),
    "not found": (problem("not-found"), 14, 14),
    "missing setting": (problem("missing-prerequisite"), 14, 14),
    "bad value": (problem("bad-request"), 2, 2),
    "bug": (problem("internal-error"), 1, 1),
    "unknown outcome": (problem("unknown-outcome"), 4, 6),
    "proxy denies": (from_proxy(403), 12, 12),
    "proxy fails": (from_proxy(502), 4, 6),
}


class Troubled(FakeAdmin):
    """Sends `script` in turn, repeating its last response. Requests for `lookups` succeed."""

    script: list[Answer]
    lookups: dict[str, dict[str, Any]]

    def answer(self, asked: ReceivedRequest) -> Answer:
        if asked.method == "GET" and asked.path in self.lookups:
            return 200, self.lookups[asked.path]
        self.asked.append(asked)
        return self.script.pop(0) if len(self.script) > 1 else self.script[0]

    def run(self, command: str, *script: Answer, lookups: dict[str, dict[str, Any]] = LOOKUPS) -> int:
        self.script, self.lookups, self.asked = list(script), lookups, []
        return run(*command.split(), LB_ADMIN=self.address).exit_code


class Clock:
    """A clock that advances only while the command sleeps."""

    def __init__(self) -> None:
        self.now = 0.0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, _: float) -> None:
        self.now += 10.0


@pytest.fixture
def fake(monkeypatch: pytest.MonkeyPatch) -> Iterator[Troubled]:
    async def no_containers(_: object) -> None:
        pass

    Path("new.toml").write_text('[listener.web]\naddress = "127.0.0.1:8080"\n')
    Path("names.txt").write_text("a.example\n")
    Path("backup.json").write_text(
        f'{{"format": {DATA_FORMAT}, "id": "c", "revision": 1, "upstreams": {{}}}}'
    )
    monkeypatch.setattr("lb.cli.observe.top.os", SimpleNamespace(isatty=lambda _: True))
    monkeypatch.setattr(docker.DockerWatcher, "read_once", no_containers)
    with fake_admin(kind=Troubled) as opened:
        assert isinstance(opened, Troubled)
        yield opened


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    made = Clock()
    for module in (admin_client, options, polling, writes, deploy):
        monkeypatch.setattr(module, "time", made)
    return made


def api_commands(group: click.Group = lb, path: str = "") -> Iterator[tuple[str, click.Command]]:
    """Yield the commands that connect to the admin API."""
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from api_commands(command, f"{path}{name} ")
        elif command and any("--admin" in each.opts for each in command.params):
            yield path + name, command


def command_line(name: str) -> str:
    return f"{name} {(READS | WRITES).get(name, '')}"


@pytest.mark.parametrize("situation", SITUATIONS)
def test_every_command_has_the_same_code(fake: Troubled, situation: str) -> None:
    answer, read_code, write_code = SITUATIONS[situation]
    found, expected = {}, {}
    for name, _ in api_commands():
        found[name] = fake.run(command_line(name), answer, lookups=LOOKUPS if name in WRITES else {})
        expected[name] = write_code if name in WRITES else read_code
        has_written = any(
            each.method != "GET" and each.path not in admin_client.HARMLESS_POSTS for each in fake.asked
        )
        assert has_written == (name in WRITES), name
    if read_code == ExitCode.FAILURE:  # For this command, that code means that the file differs.
        expected["config diff"] = ExitCode.MISSING

    assert found == expected
    assert found.keys() >= READS.keys() | WRITES.keys()


@pytest.mark.usefixtures("fake")
@pytest.mark.parametrize(("variables", "code"), [({}, 4), ({"LB_TOKEN_FILE": "missing"}, 12)])
def test_every_command_has_the_same_code_if_it_cannot_send(variables: dict[str, str], code: int) -> None:
    env = {"LB_ADMIN": "127.0.0.1:1", "LB_CONFIG": "new.toml", **variables}
    found = {
        name: run(*command_line(name).split(), admin_api=None, **env).exit_code for name, _ in api_commands()
    }

    assert found == dict.fromkeys(found, code)


def test_errors_of_the_cluster_keep_their_code_through_the_api(fake: Troubled) -> None:
    assert BY_PROBLEM_CODE.keys() <= PROBLEM_KINDS.keys()
    kinds: list[type[OperatorError]] = [
        NoQuorum,
        UnknownOutcome,
        WriteNotStored,
        WriteNotStoredNow,
        BusyError,
    ]
    for kind in kinds:
        assert fake.run("reload", problem(error_to_api_problem(kind("no")).code)) == kind.exit_status


def test_every_write_is_retried_with_one_key_unless_that_is_unsafe(fake: Troubled) -> None:
    unsafe = {*map(command_line, SENT_ONCE), "reload --rollback", "cluster transfer-leader"}
    keys = set()
    for command in {*map(command_line, WRITES), *unsafe}:
        assert fake.run(command, problem("unknown-outcome")) == ExitCode.UNKNOWN_OUTCOME
        first, *retries = fake.asked
        assert retries == [first] * (0 if command in unsafe else len(admin_client.RETRY_DELAYS_S)), command
        assert first.headers["Idempotency-Key"] not in keys
        keys.add(first.headers["Idempotency-Key"])


DONE = 200, {"revision": 7, "routed": True}


@pytest.mark.parametrize(
    ("retries", "code"),
    [
        ([problem("no-quorum"), problem("busy"), DONE], ExitCode.OK),
        ([problem("would-empty", revision=7)], ExitCode.REFUSED),
        # None of these shows that the first attempt has failed.
        ([problem("no-quorum")], ExitCode.UNKNOWN_OUTCOME),
        ([problem("unauthorized"), DONE], ExitCode.UNKNOWN_OUTCOME),
        ([problem("conflict")], ExitCode.UNKNOWN_OUTCOME),
        ([problem("key-reused", revision=7)], ExitCode.UNKNOWN_OUTCOME),
        ([problem("store-migrated", revision=7)], ExitCode.UNKNOWN_OUTCOME),
    ],
)
def test_only_a_recorded_result_settles_a_write(fake: Troubled, retries: list[Answer], code: int) -> None:
    assert fake.run(f"backend drain {BACKEND}", problem("unknown-outcome"), *retries) == code


@pytest.mark.parametrize(("members", "code"), [([], 0), ([{"name": "b"}], 6)])
def test_retried_removal_succeeds_if_the_member_is_gone(fake: Troubled, members: object, code: int) -> None:
    lookups = {"/v1/cluster": {"revision": 7, "members": members}}
    script = problem("unknown-outcome"), problem("not-found")

    assert fake.run("cluster remove b", *script, lookups=lookups) == code


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize(("option", "attempts"), [("", 4), ("--wait 5s", 2)])
def test_retries_end_in_time(
    fake: Troubled, monkeypatch: pytest.MonkeyPatch, option: str, attempts: int
) -> None:
    monkeypatch.setattr(admin_client, "RETRY_TIME_MAX_S", 25.0)

    assert fake.run(f"client block 192.0.2.1 {option}", problem("unknown-outcome")) == 6
    assert len(fake.asked) == attempts


def test_wait_takes_a_duration_on_every_write_that_spreads() -> None:
    types = {
        name: each.type
        for name, command in api_commands()
        for each in command.params
        if "--wait" in each.opts
    }

    assert types == dict.fromkeys((WRITES.keys() - WITHOUT_WAIT) | {"status"}, DURATION)


# One response that suits every request of these commands.
APPLIED: dict[str, Any] = {
    "revision": 7,
    "routed": True,
    "id": 7,
    "state": "ready",
    "reason": "",
    "in_flight": 0,
    "upstream": "app",
    "stage": "succeeded",
    "summary": "",
    "by": "request",
    "current": None,
    **{key: [] for key in ("steps", "results", "problems", "old_workers_on", "behind")},
    "changed": [],
    "warnings": [],
    "refused": [],
    "skipped_sections": [],
    "changes": [],
    "kept": [],
    "replaces_list": False,
    "ended": None,
    "members": {},
}
WAITING = sorted(WRITES.keys() - WITHOUT_WAIT - {"lock run", "backend drain"})


@pytest.mark.parametrize("name", WAITING)
def test_duration_is_the_limit_of_a_wait(fake: Troubled, clock: Clock, name: str) -> None:
    """The duration exceeds every limit of the admin API, and a temporary error does not end it."""
    lagging = 200, APPLIED | {"behind": ["b"], "members": {"b": {"rollout": 0}}}
    command = f"{command_line(name)} --wait 50s"

    assert fake.run(command, lagging) == ExitCode.UNCONFIRMED
    assert clock.now == 50.0
    assert fake.run(command, lagging, problem("busy"), lagging, lagging, (200, APPLIED)) == ExitCode.OK
    assert fake.run(command, lagging, problem("unauthorized")) == ExitCode.UNCONFIRMED


def test_wait_for_a_lock_may_exceed_the_limit_of_the_api(fake: Troubled) -> None:
    assert lock.QUEUE_TIME_MAX_S == LOCK_WAIT_MAX_S
    assert fake.run("lock run job --wait 2h -- true", problem("lock-held"), (201, {"token": 1})) == 0
    assert [each.query for each in fake.asked[:2]] == [{"wait": "3600000ms"}] * 2
