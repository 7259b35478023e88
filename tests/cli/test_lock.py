"""`lb lock` runs a command on one contender, and stops it before another can get the lock."""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import CliRunner, Result

from harness.admin_api import AdminHarness, admin_harness_in
from harness.fake_admin import fake_admin
from lb.cli.cluster import lock
from lb.cli.root import lb
from lb.cluster.log.registry_store import NoQuorum
from lb.registry.locks import AcquireLock
from lb.registry.values import Actor

NAME = "nightly"


@pytest.fixture
def admin_api(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[AdminHarness]:
    monkeypatch.chdir(tmp_path)
    with admin_harness_in(tmp_path) as admin_api:
        monkeypatch.setenv("LB_ADMIN", admin_api.address)
        yield admin_api


@pytest.fixture
def hurry(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the intervals derived from the TTL, so that tests need not wait."""
    for name, share in (("RENEW", 0.01), ("RETRY", 0.01), ("SIGTERM", 0.1), ("SIGKILL", 0.15)):
        monkeypatch.setattr(lock, f"{name}_FRACTION", share)
    monkeypatch.setattr(lock, "POLL_INTERVAL_S", 0.02)


def run(*words: str) -> Result:
    return CliRunner().invoke(lb, ["lock", *words], prog_name="lb")


@contextmanager
def handled_by(signum: signal.Signals, handler: Callable[..., None] | signal.Handlers) -> Iterator[None]:
    previous = signal.signal(signum, handler)
    try:
        yield
    finally:
        signal.signal(signum, previous)


def held_by_another(admin_api: AdminHarness) -> None:
    fields: dict[str, Any] = {"lock": NAME, "owner": "db2", "ttl": 30.0, "idempotency_key": "other"}
    assert admin_api.propose(AcquireLock(by=Actor(), at=1.0, **fields)).refusal is None


def test_command_runs_under_the_lock_and_its_exit_status_is_returned(admin_api: AdminHarness) -> None:
    script = 'echo "$LB_LOCK_TOKEN" > token; exit 7'

    result = run("run", NAME, "--", "sh", "-c", script)

    assert result.exit_code == 7
    taken = next(each for each in admin_api.instance.memory_store.proposed if isinstance(each, AcquireLock))
    assert taken.owner.endswith(": sh")
    assert int(Path("token").read_text()) == admin_api.instance.store.registry.revision - 1
    assert admin_api.instance.store.registry.locks == {}


def test_other_contenders_do_not_run_the_command(admin_api: AdminHarness) -> None:
    held_by_another(admin_api)

    result = run("run", NAME, "--", "touch", "ran")
    quiet = run("run", NAME, "--quiet", "--", "touch", "ran")

    assert (result.exit_code, quiet.exit_code) == (8, 8)
    assert "held by db2" in result.stderr
    assert quiet.output == ""
    assert not Path("ran").exists()


@pytest.mark.usefixtures("hurry")
def test_disconnected_holder_is_stopped_before_the_lock_expires(admin_api: AdminHarness) -> None:
    """SIGTERM comes first, then SIGKILL for the command and its children if they ignore it."""
    admin_api.instance.cluster.error = NoQuorum("the group has no leader")
    began = time.monotonic()
    script = 'trap "echo told >> out" TERM; (sleep 60; echo late >> out) & while :; do sleep 1; done'

    result = run("run", NAME, "--ttl", "20s", "--", "sh", "-c", script)

    assert result.exit_code == 128 + 9
    assert time.monotonic() < began + 20
    assert "could not be renewed" in result.stderr


@pytest.mark.usefixtures("hurry")
def test_child_processes_do_not_outlive_the_lock(admin_api: AdminHarness) -> None:
    """This holds even if the command itself exits on SIGTERM."""
    admin_api.instance.cluster.error = NoQuorum("the group has no leader")
    deaf = "trap '' TERM; echo $$ > pid; while :; do sleep 0.1; done"
    script = f'sh -c "{deaf.replace("$", chr(92) + "$")}" & wait'

    result = run("run", NAME, "--ttl", "20s", "--", "sh", "-c", script)

    assert result.exit_code == 128 + 15
    status = Path("/proc", Path("pid").read_text().strip(), "stat")
    assert not status.exists() or status.read_text().rpartition(")")[2].split()[0] == "Z"


@pytest.mark.usefixtures("hurry")
def test_command_is_stopped_even_if_the_reason_cannot_be_printed(
    admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A job's output often goes to a log file, whose disk may be full."""
    admin_api.instance.cluster.error = NoQuorum("the group has no leader")
    monkeypatch.setattr(lock, "echo_err", Path("/dev/full").write_text)

    assert run("run", NAME, "--ttl", "20s", "--", "sleep", "20").exit_code == 128 + 15


@pytest.mark.usefixtures("hurry")
def test_a_command_ends_when_its_lock_is_broken(admin_api: AdminHarness) -> None:
    breaks = f"{sys.executable} -m lb.cli lock break {NAME} --yes; sleep 60"

    result = run("run", NAME, "--ttl", "20s", "--", "sh", "-c", breaks)

    assert result.exit_code == 128 + 15
    assert "is not valid for lock nightly" in result.stderr


def test_command_in_a_terminal_receives_sigterm_but_no_second_ctrl_c(
    admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The terminal delivers Ctrl-C itself. Many programs treat a second SIGINT as a forced exit."""
    terminal = SimpleNamespace(isatty=lambda: True)
    monkeypatch.setattr(lock, "sys", SimpleNamespace(stdin=terminal))
    script = """
        trap 'echo INT >> out' INT
        trap 'echo TERM >> out; exit' TERM
        kill -INT $PPID
        kill -TERM $PPID
        for _ in $(seq 200); do sleep 0.1; done
    """

    run("run", NAME, "--", "sh", "-c", script)

    assert Path("out").read_text().split() == ["TERM"]


@pytest.mark.parametrize("signum", lock.FORWARDED_SIGNALS)
def test_signal_that_arrives_while_the_command_starts_is_forwarded(
    admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch, signum: signal.Signals
) -> None:
    """If the signal ended `lb lock` instead, the command would keep running after the lock expired."""
    start = subprocess.Popen

    def start_and_signal(command: tuple[str, ...], **options: Any) -> subprocess.Popen[bytes]:
        process = start(command, **options)
        signal.raise_signal(signum)
        return process

    monkeypatch.setattr(subprocess, "Popen", start_and_signal)

    with handled_by(signum, lambda *_: None):  # The default action would end the test's own process.
        result = run("run", NAME, "--", "sleep", "20")

    assert result.exit_code == 128 + signum
    assert admin_api.instance.store.registry.locks == {}


def test_command_under_nohup_ignores_sighup_too(admin_api: AdminHarness) -> None:
    with handled_by(signal.SIGHUP, signal.SIG_IGN):
        result = run("run", NAME, "--", "sh", "-c", "kill -HUP $$; exit 7")

    assert result.exit_code == 7


def test_short_job_holds_its_lock_against_late_starters(admin_api: AdminHarness) -> None:
    began = time.monotonic()

    assert run("run", NAME, "--hold", "300ms", "--", "true").exit_code == 0

    assert time.monotonic() >= began + 0.3


def test_missing_command_does_not_hold_the_lock(admin_api: AdminHarness) -> None:
    result = run("run", NAME, "--", "./nowhere")

    assert result.exit_code == 1
    assert "cannot run ./nowhere" in result.stderr
    assert admin_api.instance.store.registry.locks == {}


def test_waiter_that_missed_its_turn_requeues_for_the_remaining_time(
    admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    take, waits = lock.AutoRenewingLock._request_lock, []

    def late(self: lock.AutoRenewingLock, owner: str, wait: float) -> None:
        take(self, owner, wait)
        waits.append(wait)
        if len(waits) == 1:  # Simulate a suspended machine whose lock expired meanwhile.
            assert admin_api.ask("POST", f"/v1/locks/{NAME}/break").status == 200
            self._renew()

    monkeypatch.setattr(lock.AutoRenewingLock, "_request_lock", late)

    assert run("run", NAME, "--wait", "20s", "--", "true").exit_code == 0
    assert waits[0] == 20.0 > waits[1] > 0


def test_locks_are_listed_and_broken(admin_api: AdminHarness) -> None:
    held_by_another(admin_api)

    assert "db2" in run("list").stdout
    assert run("break", NAME).exit_code == 2, "it asks first"
    assert run("break", NAME, "--yes").exit_code == 0
    assert run("break", NAME, "--yes").exit_code == 14
    assert admin_api.instance.store.registry.locks == {}


def test_unknown_outcome_is_retried_with_the_same_idempotency_key(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with fake_admin() as fake:
        monkeypatch.setenv("LB_ADMIN", fake.address)
        unknown = (504, {"code": "unknown-outcome", "detail": "nobody knows"})
        fake.answers["PUT", f"/v1/locks/{NAME}"] = [unknown, (201, {"token": 9})]
        fake.respond(f"DELETE /v1/locks/{NAME}", {"revision": 10})

        assert run("run", NAME, "--", "true").exit_code == 0

        first, again, gone = fake.asked
        assert first.headers["Idempotency-Key"] == again.headers["Idempotency-Key"]
        assert gone.query == {"token": "9"}
