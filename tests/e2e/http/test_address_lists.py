"""The files of `ip_filter` in a running instance."""

import os
import signal
from pathlib import Path

import pytest

from e2e.conftest import NO_BACKENDS, Make
from harness.daemons.daemon import TOKEN, Backend, Daemon
from harness.daemons.programs import lb
from harness.waiting import until

FIRST, SECOND, EXEMPT = "203.0.113.1", "203.0.113.2", "10.0.0.1"
# These include the trusted proxy. They are so many that a helper packs them, and that workers map them.
OTHERS = "127.0.0.0/8\n" + "".join(f"10.{n // 256}.{n % 256}.1\n" for n in range(10_000))


def config_for(file: Path, backend: Backend) -> str:
    return f"""
        [listener.web]
        address = "127.0.0.1:{{port}}"
        trusted_proxies = "127.0.0.1"
        [route.public]
        upstream = "app"
        cache = {{ default_ttl = "1h" }}
        plugins = {{ use = "ip_filter", deny_file = "{file}", exempt = "{EXEMPT}" }}
        [route.members]
        path = "/members"
        respond = {{ status = 200 }}
        plugins = [{{ use = "ip_filter", allow_file = "{file}" }}, {{ use = "ip_filter", deny = "{EXEMPT}" }}]
        [upstream.app]
        backends = "{backend.address}"
    """


def denied(instance: Daemon, path: str = "/") -> set[str]:
    statuses = {
        each: instance.ask(path, fields={"X-Forwarded-For": each}).status for each in (FIRST, SECOND, EXEMPT)
    }
    assert set(statuses.values()) <= {200, 403}
    return {each for each, status in statuses.items() if status == 403}


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "list.txt").write_text(f"{OTHERS}{FIRST}\n")
    return tmp_path / "list.txt"


def test_a_changed_file_applies_without_a_reload(daemon: Make, backends: list[Backend], file: Path) -> None:
    instance = daemon(config_for(file, backends[0])).start()
    assert denied(instance) == {FIRST}
    assert denied(instance, "/members") == {SECOND, EXEMPT}
    assert "private" in instance.ask("/members", fields={"X-Forwarded-For": FIRST}).headers["cache-control"]

    file.write_text(f"{OTHERS}{SECOND}\n")

    until(lambda: all(denied(instance) == {SECOND} for _ in range(8)), "the new list, despite the cache")
    for pid in instance.workers():
        assert Path(f"/proc/{pid}/maps").read_text().count("/deny-lists/") == 1
    assert f"deny_file {file}: 10,002 entries, " in lb(instance, "status").out
    for path, reason in (("/", "returns 403: the client is in deny_file"), ("/members", "is in allow_file")):
        url = f"http://127.0.0.1:{instance.port}{path}"
        assert f"{reason} {file}" in lb(instance, "explain", url, "--client", SECOND).out
    instance.admin(f"/v1/clients/{EXEMPT}/block?wait=all", "PUT")
    assert denied(instance) == {SECOND, EXEMPT}


def test_the_last_valid_list_survives_every_kind_of_restart(
    daemon: Make, backends: list[Backend], file: Path
) -> None:
    instance = daemon(config_for(file, backends[0]), workers=1).start()

    def check() -> None:
        assert denied(instance) == {FIRST}
        until(lambda: "# comment); its last valid list" in instance.admin("/v1/overview").text, "the alarm")
        assert denied(instance) == {FIRST}
        until(lambda: "blank, so it admits nobody" in instance.admin("/v1/overview").text, "the alarm")
        until(lambda: denied(instance, "/members") == {FIRST, SECOND, EXEMPT}, "the empty allow_file")

    file.write_text("")
    check()
    assert instance.admin("/v1/config/reload", "POST").status == 200
    check()
    for pid in (instance.controller(), *instance.workers()):
        os.kill(pid, signal.SIGKILL)
    check()
    instance.send(signal.SIGUSR2)
    instance.wait_upgraded()
    check()
    instance.end()
    instance.start()
    check()

    file.write_text("# Nobody is banned.\n")
    until(lambda: not denied(instance), "the empty list")
    until(lambda: "address-list" not in instance.admin("/v1/overview").text, "the end of the alarm")


def test_an_invalid_allow_file_fails_a_reload_but_not_a_restart(
    daemon: Make, backends: list[Backend], file: Path
) -> None:
    instance = daemon(config_for(file, backends[0]), workers=1).start()

    def check() -> None:
        until(lambda: "has no line break" in instance.admin("/v1/overview").text, "the alarm")
        assert denied(instance, "/members") == {SECOND, EXEMPT}

    file.write_text(f"{OTHERS}{FIRST}\n{SECOND}")
    check()
    refused = lb(instance, "reload")
    assert refused.status != 0
    assert f"{file}: the last line has no line break" in refused.err
    assert lb(instance, "upgrade").status == 0
    check()
    instance.end()
    instance.start()
    check()


def test_an_upgrade_that_cannot_load_a_list_is_rolled_back(
    daemon: Make, backends: list[Backend], file: Path
) -> None:
    instance = daemon(config_for(file, backends[0]), workers=1).start()
    copies = instance.data_dir / "deny-lists"
    copies.rename(copies.with_name("lost"))
    copies.touch()  # As on a full disk, no copy can be written.

    result = lb(instance, "upgrade")

    assert result.status != 0
    assert f"deny_file {file} cannot be loaded" in result.err
    assert denied(instance) == {FIRST}


def test_a_rollout_adds_a_list_but_cannot_read_a_protected_file(
    daemon: Make, backends: list[Backend], file: Path
) -> None:
    instance = daemon(NO_BACKENDS, workers=1, token=TOKEN).start()
    config = config_for(file, backends[0]).replace("{port}", str(instance.port))
    assert instance.admin("/v1/rollouts", "POST", body={"config": config}).status == 201
    until(lambda: instance.ask(fields={"X-Forwarded-For": FIRST}).status == 403, instance.log)

    (instance.data_dir / "private").write_text(SECOND)
    file.unlink()
    file.symlink_to(instance.data_dir / "private")

    until(lambda: "a rollout must not use" in instance.admin("/v1/overview").text, "the alarm")
    assert denied(instance) == {FIRST}


@pytest.mark.expects_crash("SIGBUS", "Bus error")  # The worker reads beyond the end of the mapped file.
def test_a_copy_that_is_truncated_while_in_use_admits_nobody_and_is_rebuilt(
    daemon: Make, backends: list[Backend], file: Path
) -> None:
    instance = daemon(config_for(file, backends[0]), workers=1).start()
    [copy] = (instance.data_dir / "deny-lists").iterdir()
    copy.chmod(0o600)
    copy.write_bytes(b"")

    def status_once_loaded() -> int | None:
        status = instance.ask(fields={"X-Forwarded-For": FIRST}).status
        return None if status == 503 else status

    assert until(status_once_loaded, instance.log) == 403
    assert denied(instance) == {FIRST}
