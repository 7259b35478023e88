"""`lb lock` runs a command on one contender, and stops it before another can get the lock."""

import errno
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from math import inf
from pathlib import Path
from textwrap import dedent
from typing import Any

import pytest
from click.testing import CliRunner, Result

from harness.admin_api import AdminHarness, admin_harness_in
from harness.daemons.daemon import is_alive, started
from harness.fake_admin import fake_admin
from harness.waiting import until
from lb.cli.cluster import job_processes, lock, lock_job
from lb.cli.root import lb
from lb.cluster.log.registry_store import NoQuorum
from lb.registry.locks import AcquireLock
from lb.registry.values import Actor

NAME = "nightly"
DEAF = "trap '' TERM; echo $$ > pid; exec sleep 60"  # A script that only SIGKILL ends.
CTRL_C = b"\x03"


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


@pytest.fixture
def disconnected(admin_api: AdminHarness, hurry: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the cluster lose its quorum as soon as the lock has been acquired."""
    acquire = lock.AutoRenewingLock.acquire

    def acquire_and_disconnect(self: lock.AutoRenewingLock, owner: str, wait: float) -> None:
        acquire(self, owner, wait)
        admin_api.instance.cluster.error = NoQuorum("the group has no leader")

    monkeypatch.setattr(lock.AutoRenewingLock, "acquire", acquire_and_disconnect)


def recorded_pid() -> int:
    return int(Path("pid").read_text())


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


@pytest.mark.usefixtures("disconnected")
def test_disconnected_holder_is_stopped_before_the_lock_expires() -> None:
    """SIGTERM comes first, then SIGKILL for the command if it ignores that."""
    began = time.monotonic()
    script = 'trap "echo TERM >> out" TERM; for _ in $(seq 60); do sleep 1; done'

    result = run("run", NAME, "--ttl", "20s", "--", "sh", "-c", script)

    assert result.exit_code == 128 + 9
    assert time.monotonic() < began + 20
    assert Path("out").read_text().split() == ["TERM"]
    assert "could not be renewed" in result.stderr


@pytest.mark.usefixtures("disconnected")
@pytest.mark.parametrize(
    "script",
    ["sh deaf.sh; true", "timeout 90 sh deaf.sh; true", "(setsid sh deaf.sh &); sleep 60"],
    ids=["child", "own group", "orphan in its own session"],
)
def test_no_process_of_the_job_outlives_the_lock(script: str) -> None:
    """This holds even if the command itself exits on SIGTERM."""
    Path("deaf.sh").write_text(DEAF)

    result = run("run", NAME, "--ttl", "20s", "--", "sh", "-c", script)

    assert result.exit_code == 128 + 15
    assert not is_alive(recorded_pid())


@pytest.mark.usefixtures("disconnected")
@pytest.mark.parametrize("fault", ["fails", "blocks"])
def test_job_is_killed_even_if_the_reason_cannot_be_printed(
    monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    """Stderr may be a file on a full disk, or a pipe that nobody reads."""

    def echo_err(line: str) -> None:
        if fault == "fails":
            Path("/dev/full").write_text(line)
        until(lambda: not is_alive(recorded_pid()), "the job's end")

    monkeypatch.setattr(lock, "echo_err", echo_err)

    assert run("run", NAME, "--ttl", "20s", "--", "sh", "-c", DEAF).exit_code == 128 + 9


@pytest.mark.parametrize(("end", "signum"), [("kill -TERM $PPID; wait", 15), ("kill -KILL $$", 9)])
def test_lock_is_held_until_all_of_a_terminated_job_has_exited(
    admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch, end: str, signum: int
) -> None:
    """A worker that takes a while to shut down must not overlap with the next holder."""
    monkeypatch.setattr(lock, "CLEANUP_TIME_S", 0.0)
    Path("worker.sh").write_text(f"""
        trap '{sys.executable} -m lb.cli lock list > out; exit' TERM
        touch ready
        for _ in $(seq 600); do sleep 0.1; done
    """)
    script = f"sh worker.sh & until [ -e ready ]; do sleep 0.01; done; {end}"

    result = run("run", NAME, "--", "sh", "-c", script)

    assert result.exit_code == 128 + signum
    assert NAME in Path("out").read_text()
    assert admin_api.instance.store.registry.locks == {}


def test_children_may_finish_their_cleanup_after_a_signal_has_killed_the_command(
    admin_api: AdminHarness,
) -> None:
    """Ctrl-C ends a shell script at once, while the program that it started is still cleaning up."""
    script = "(while kill -0 $$; do sleep 0.01; done; sleep 0.5; touch clean) & kill -INT $$"

    assert run("run", NAME, "--", "sh", "-c", script).exit_code == 128 + 2
    assert Path("clean").exists()


def test_sigterm_reaches_processes_that_are_forked_meanwhile_or_stopped(admin_api: AdminHarness) -> None:
    Path("fork.sh").write_text("""
        sleep 60 & kill -STOP $!
        kill -TERM $1
        for _ in $(seq 500); do sleep 60 & sleep 0.001; done
    """)
    began = time.monotonic()

    result = run("run", NAME, "--", "sh", "-c", "setsid sh fork.sh $PPID & wait")

    assert result.exit_code == 128 + 15
    assert time.monotonic() < began + 60, "a process missed the signal"


@pytest.mark.parametrize("obstacle", ["no subreaper", "foreign /proc"])
def test_command_is_not_started_if_its_processes_cannot_be_tracked(
    admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch, obstacle: str
) -> None:
    def refuse(enabled: bool) -> None:
        raise OSError(errno.EINVAL, "refused")

    readlink = os.readlink
    if obstacle == "no subreaper":
        monkeypatch.setattr(job_processes, "set_subreaper", refuse)
    else:
        monkeypatch.setattr(os, "readlink", lambda path: "0" if path == "/proc/self" else readlink(path))

    result = run("run", NAME, "--", "touch", "ran")

    assert result.exit_code == 1
    assert "cannot track its processes" in result.stderr
    assert not Path("ran").exists()
    assert admin_api.instance.store.registry.locks == {}


def test_error_that_could_hide_a_process_is_raised_and_does_not_prevent_the_kill(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def fail(path: Path) -> bytes:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    with closing(lock_job.Job(["sleep", "60"], {**os.environ}, lock_job.Deadlines(inf, inf))) as job:
        with monkeypatch.context() as patched:
            patched.setattr(Path, "read_bytes", fail)
            for action in (job.processes.exist, job.processes.kill):
                with pytest.raises(OSError, match="open files"):
                    action()

        assert job.wait(30) == lock_job.Ended(-signal.SIGKILL)


def test_command_that_exits_by_itself_may_leave_a_process_behind(admin_api: AdminHarness) -> None:
    result = run("run", NAME, "--", "sh", "-c", "sleep 60 & echo $! > pid")

    assert result.exit_code == 0
    assert os.waitpid(recorded_pid(), os.WNOHANG) == (0, 0), "this process has adopted it, and it still runs"
    os.kill(recorded_pid(), signal.SIGKILL)
    os.waitpid(recorded_pid(), 0)


def test_orphans_are_reaped_while_the_command_runs(admin_api: AdminHarness) -> None:
    script = """
        (true & echo $! > pid)
        for _ in $(seq 200); do [ -e /proc/$(cat pid) ] || exit 7; sleep 0.1; done
    """

    assert run("run", NAME, "--", "sh", "-c", script).exit_code == 7


def test_child_that_lb_inherited_is_not_part_of_the_job(admin_api: AdminHarness) -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as inherited:
        assert run("run", NAME, "--", "sh", "-c", "kill -KILL $$").exit_code == 128 + 9
        assert inherited.poll() is None


def test_group_that_the_job_does_not_lead_is_not_signalled(admin_api: AdminHarness) -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, process_group=0) as cat:
        script = dedent(f"""
            import os, subprocess
            subprocess.Popen(["sleep", "60"], process_group={cat.pid})
            os.kill(os.getppid(), 15)
            os.wait()
        """)

        run("run", NAME, "--", sys.executable, "-c", script)

        assert cat.communicate(b"alive")[0] == b"alive"


@pytest.mark.usefixtures("hurry")
def test_a_command_ends_when_its_lock_is_broken(admin_api: AdminHarness) -> None:
    breaks = f"{sys.executable} -m lb.cli lock break {NAME} --yes; sleep 60"

    result = run("run", NAME, "--ttl", "20s", "--", "sh", "-c", breaks)

    assert result.exit_code == 128 + 15
    assert "is not valid for lock nightly" in result.stderr


@contextmanager
def in_terminal(script: str) -> Iterator[tuple[subprocess.Popen[bytes], int]]:
    """Run a job with a controlling terminal, and yield `lb` and the descriptor for typing."""
    keyboard, terminal = os.openpty()
    # A session leader acquires the first terminal that it opens. Stdin need not be that terminal.
    command = ["sh", "-c", f'exec "$@" 3<{os.ttyname(terminal)}', "sh", sys.executable, "-m", "lb.cli"]
    with started([*command, "lock", "run", NAME, "--", "sh", "-c", script], Path.cwd(), {}) as process:
        try:
            yield process, keyboard
        finally:
            process.terminate()
            process.wait()
            os.close(terminal)
            os.close(keyboard)


@contextmanager
def in_background(script: str, ttl: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a job in another `lb`, and wait until it has recorded a process ID."""
    command = [sys.executable, "-m", "lb.cli", "lock", "run", NAME, "--ttl", ttl, "--", "sh", "-c", script]
    with subprocess.Popen(command, stderr=subprocess.PIPE, start_new_session=True) as process:
        try:
            until(lambda: Path("pid").read_text(), "the job's start")
            yield process
        finally:
            process.kill()


@pytest.mark.slow
@pytest.mark.parametrize("signum", [signal.SIGKILL, signal.SIGSTOP])
def test_job_does_not_outlive_the_lock_of_a_killed_or_suspended_lb(
    admin_api: AdminHarness, signum: signal.Signals
) -> None:
    """The signal goes to the whole group, as that of `timeout` does, and the job has a stubborn orphan."""
    Path("deaf.sh").write_text(DEAF)
    script = "trap 'touch terminated; exit' TERM; (setsid sh deaf.sh &); sleep 60 & wait"

    with in_background(script, "5s") as process:
        os.killpg(process.pid, signum)
        until(lambda: not is_alive(recorded_pid()), "the job's end")
        assert Path("terminated").exists(), "SIGTERM comes first"

        if signum == signal.SIGSTOP:
            process.send_signal(signal.SIGCONT)
            assert b"not renewed in time" in process.communicate()[1]


def test_service_of_a_finished_command_survives_the_end_of_lb(admin_api: AdminHarness) -> None:
    script = "sleep 60 2>&- & echo $PPID > guard; echo $! > pid; until [ -e go ]; do sleep 0.01; done"

    with in_background(script, "60s") as process:
        process.send_signal(signal.SIGSTOP)
        Path("go").touch()
        until(lambda: not is_alive(int(Path("guard").read_text())), "the guard's exit")

    assert is_alive(recorded_pid())
    os.kill(recorded_pid(), signal.SIGKILL)


def test_job_ends_with_its_guard(admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lock, "CLEANUP_TIME_S", 0.0)

    result = run("run", NAME, "--", "sh", "-c", "sleep 60 & echo $! > pid; sleep 1; kill -KILL $PPID; wait")

    assert result.exit_code == 128 + 9
    assert not is_alive(recorded_pid())


def test_job_in_a_terminal_receives_ctrl_c_once(admin_api: AdminHarness) -> None:
    """Many programs treat a second SIGINT as a forced exit."""
    script = """
        for name in HUP INT; do trap "echo $name >> out" $name; done
        trap 'echo TERM >> out; exit' TERM
        touch out
        for _ in $(seq 600); do sleep 0.1; done
    """

    def await_signals(*names: str) -> None:
        until(lambda: Path("out").read_text().split() == [*names], lambda: Path("out").read_text())

    with in_terminal(script) as (process, keyboard):
        await_signals()
        process.send_signal(signal.SIGHUP)  # Once this is forwarded, the start is over.
        await_signals("HUP")
        os.write(keyboard, CTRL_C)
        await_signals("HUP", "INT")
        process.terminate()
        await_signals("HUP", "INT", "TERM")


def test_ctrl_c_reaches_a_command_that_has_left_the_foreground(admin_api: AdminHarness) -> None:
    script = "trap 'touch started' HUP; touch ready; until [ -e started ]; do sleep 0.01; done"
    with in_terminal(f"{script}; exec timeout 90 sh -c 'touch moved; exec sleep 60'") as (process, keyboard):
        until(Path("ready").exists)
        process.send_signal(signal.SIGHUP)  # Once this is forwarded, the start is over.
        until(Path("moved").exists)
        os.write(keyboard, CTRL_C)

        assert process.wait() == 128 + 2


def test_job_in_a_terminal_is_terminated_as_a_whole_and_suspended_with_lb(admin_api: AdminHarness) -> None:
    with in_terminal("sh -c 'echo $$ > pid; exec sleep 60'; true") as (process, keyboard):
        until(lambda: Path("pid").read_text(), "the job's start")

        assert os.getpgid(recorded_pid()) == os.tcgetpgrp(keyboard) == process.pid, "Ctrl-Z stops this group"
        process.terminate()

        assert process.wait() == 128 + 15
        assert not is_alive(recorded_pid())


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
