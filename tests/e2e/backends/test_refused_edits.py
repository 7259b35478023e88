"""Edits that would undo a command, with real instances and traffic."""

from pathlib import Path
from typing import Any

import pytest

from e2e.backends.test_files_and_deploys import listing, site
from e2e.conftest import Make, MakeGroup
from harness.daemons.daemon import Backend, until
from harness.daemons.programs import lb
from lb.errors import ExitCode


def test_a_rename_after_a_drain_is_refused_everywhere_except_at_a_start(
    backends: list[Backend], daemon: Make
) -> None:
    drained, active = backends
    one = daemon(site("shop", listing(*backends)), workers=1).start()
    assert lb(one, "backend", "drain", "shop", drained.address).status == 0
    one.write(site("store", listing(*backends)))
    command = f"`lb backend drain shop {drained.address}` (by "

    for words in (["config", "diff"], ["reload"], ["rollout", "apply", str(one.path)]):
        result = lb(one, *words)
        assert result.status == ExitCode.REFUSED
        assert command in result.out + result.err
    assert not lb(one, "reload", "-o", "json").out  # The example playbook then restores the file.
    assert {one.ask().text for _ in range(10)} == {active.name}

    one.end()
    one.start()
    until(lambda: f"despite {command}" in lb(one, "status").out)


def test_a_drain_warns_if_another_site_uses_the_address(backends: list[Backend], daemon: Make) -> None:
    blog = f'[site.blog]\nhost = "blog.test"\ntls = false\n{listing(*backends)}\n'
    one = daemon(site("shop", listing(*backends)) + blog, workers=1).start()

    result = lb(one, "backend", "drain", "shop", backends[0].address, "--wait", "30s")

    assert (result.status, "upstream blog uses the same address" in result.err) == (0, True)


def test_a_forced_rollout_and_its_rollback_warn(
    backends: list[Backend], daemon: Make, tmp_path: Path
) -> None:
    first, second = backends
    one = daemon(site("shop", listing(*backends)), workers=1).start()
    assert lb(one, "backend", "drain", "shop", first.address).status == 0
    (renamed := tmp_path / "renamed.toml").write_text(one.path.read_text().replace("site.shop", "site.store"))

    assert "undoes `lb backend drain shop" in lb(one, "rollout", "apply", "--force", str(renamed)).err
    assert lb(one, "backend", "drain", "store", second.address).status == 0
    assert "undoes `lb backend drain store" in lb(one, "rollout", "rollback").err


def test_a_drain_is_not_confirmed_while_a_member_uses_the_old_name(
    backends: list[Backend], group: MakeGroup
) -> None:
    cluster = group(site("shop", listing(*backends)), "ab")
    current, behind = cluster.start()
    drain = ["backend", "drain", "store", backends[0].address, "--wait"]
    current.configure(site("store", listing(*backends)), cluster.members)
    assert lb(current, "reload").status == 0

    unconfirmed = lb(current, *drain, "1s")
    assert unconfirmed.status == ExitCode.UNCONFIRMED
    assert "through upstream shop" in unconfirmed.err

    behind.configure(site("store", listing(*backends)), cluster.members)
    assert lb(behind, "reload").status == 0
    assert lb(current, *drain, "30s").status == 0


@pytest.mark.slow
def test_a_watched_file_that_was_refused_is_applied_once_the_command_has_ended(
    backends: list[Backend], daemon: Make
) -> None:
    one = daemon(site("shop", listing(*backends)), workers=1, node="watch = true").start()
    assert lb(one, "backend", "drain", "shop", backends[0].address).status == 0

    def config() -> dict[str, Any]:
        return dict(one.admin("/v1/status").json()["config"])

    one.write(site("store", listing(*backends)))
    until(lambda: "`lb backend drain shop" in (config()["error"] or ""), "the file is refused")
    assert (config()["on_disk"], config()["generation"]) == ("changed", 1)

    assert lb(one, "backend", "enable", "shop", backends[0].address).status == 0

    until(lambda: config()["generation"] == 2, "the unchanged file is applied on a retry")
    until(lambda: not config()["error"], "the end of that reload")


@pytest.mark.parametrize("name", ["shop", "store"])
def test_a_rename_at_a_start_keeps_maintenance_mode_until_either_name_ends_it(
    backends: list[Backend], group: MakeGroup, name: str
) -> None:
    cluster = group(site("shop", listing(*backends)), "ab")
    members = renamed, _ = cluster.start()
    assert lb(renamed, "maintenance", "on", "shop", "--wait", "30s").status == 0

    renamed.end()
    renamed.configure(site("store", listing(*backends)), cluster.members)
    renamed.start()

    assert renamed.ask().status == 503
    until(lambda: "site store is in maintenance mode" in lb(renamed, "status").out)
    assert lb(renamed, "maintenance", "off", name).status == 0
    until(lambda: [each.ask().status for each in members] == [200, 200])
