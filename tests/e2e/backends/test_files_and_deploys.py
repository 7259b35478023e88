"""What config files and backups do to a deploy, with real instances and traffic."""

import shutil
from pathlib import Path

import pytest

from e2e.conftest import Make, MakeGroup, config_of
from harness.daemons.daemon import Backend, until
from harness.daemons.programs import lb
from lb.errors import ExitCode

HEALTH = 'health = { path = "/healthz", interval = "200ms" }'


def site(name: str, backends: str) -> str:
    listener = '[listener.web]\naddress = "127.0.0.1:{port}"\n'
    return f'{listener}[site.{name}]\nhost = "*"\ntls = false\n{backends}\n{HEALTH}\n'


def listing(*backends: Backend) -> str:
    return f"backends = {[each.address for each in backends]}"


def test_a_late_commit_keeps_the_deployed_backends_until_the_file_has_caught_up(
    backends: list[Backend], daemon: Make
) -> None:
    blue, green = backends
    one = daemon(site("shop", listing(blue)), workers=1).start()
    assert lb(one, "deploy", "shop", green.address, "--now").status == 0
    late = lb(one, "upstream", "export", "shop").out
    assert lb(one, "deploy", "shop", blue.address, "--now").status == 0

    one.write(site("shop", late))
    skipped = lb(one, "reload")

    assert (skipped.status, one.ask().text) == (ExitCode.SKIPPED, blue.name)
    assert f"would bring back {green.address}, which deploy " in skipped.out
    assert "`lb reload --reapply`" in skipped.out
    for listed in (blue, green):
        one.write(site("shop", listing(listed)))
        assert lb(one, "reload").status == 0
    until(lambda: one.ask().text == green.name)


@pytest.mark.parametrize("commits", [False, True])
def test_an_empty_data_directory_uses_the_deployed_backends_only_if_the_file_lists_them(
    backends: list[Backend], daemon: Make, commits: bool
) -> None:
    blue, green = backends
    one = daemon(site("shop", listing(blue)), workers=1).start()
    assert lb(one, "deploy", "shop", green.address, "--now").status == 0
    if commits:
        one.write(site("shop", listing(green)))
        assert lb(one, "reload").status == 0

    one.end()
    shutil.rmtree(one.data_dir)
    one.start()

    assert one.ask().text == (green if commits else blue).name


def test_a_member_that_missed_a_file_has_the_current_backends_but_its_old_access_rules(
    backends: list[Backend], group: MakeGroup
) -> None:
    blue, green = backends
    cluster = group(site("shop", listing(blue)), "ab")
    current, behind = cluster.start()
    edited = site("shop", f'{listing(green)}\ndeny = "/private"')

    current.configure(edited, cluster.members)
    assert lb(current, "reload").status == 0
    behind.end()
    behind.start()

    until(lambda: behind.ask().text == green.name)
    assert current.ask("/private").status != 200
    assert behind.ask("/private").status == 200
    behind.configure(edited, cluster.members)
    assert lb(behind, "reload").status == 0
    assert behind.ask("/private").status == current.ask("/private").status


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_a_restore_names_the_backends_that_it_replaces_and_needs_one_that_works(
    backends: list[Backend], daemon: Make, tmp_path: Path, host: str
) -> None:
    old, new = backends
    address, file = old.address.replace("127.0.0.1", host), str(tmp_path / "backup.json")
    one = daemon(config_of([old], HEALTH).replace(old.address, address), workers=1).start()
    assert lb(one, "backup", file, local=True).status == 0
    one.write(config_of([new], HEALTH))
    assert lb(one, "reload").status == 0
    preview = lb(one, "restore", file, "--dry-run", local=True)
    assert preview.status == 0
    assert f"warning: app will use {address}, and no longer {new.address}" in preview.err
    old.healthy = False

    for option in ("--dry-run", "--yes"):
        refused = lb(one, "restore", file, option, local=True)
        assert refused.status == ExitCode.REFUSED
        assert "would take app down, because none of the resulting backends works" in refused.err

    assert one.ask().text == new.name
    assert lb(one, "restore", file, "--yes", "--force", local=True).status == 0
    assert [each["address"] for each in one.admin("/v1/upstreams/app").json()["backends"]] == [address]


@pytest.mark.parametrize("method", ["reload", "rollout"])
def test_an_edit_replaces_the_deployed_backends_on_every_member_until_it_is_rolled_back(
    backends: list[Backend], group: MakeGroup, method: str
) -> None:
    deployed, edited = backends
    cluster = group(site("shop", 'backends = "127.0.0.1:1"'), "ab")
    for each in cluster:
        each.environ = {"PORT": str(each.port)}
    members = first, second = cluster.start()
    assert lb(first, "deploy", "shop", deployed.address, "--now").status == 0

    def serving() -> set[str]:
        return {each.ask().text for each in members for _ in range(6)}

    if method == "reload":
        second.configure(site("shop", listing(edited)), cluster.members)
        apply, undo = ["reload"], ["reload", "--rollback"]
    else:
        file = second.path.with_name("new.toml")
        file.write_text(site("shop", listing(edited)).replace("{port}", "${PORT}"))
        apply, undo = ["rollout", "apply", str(file)], ["rollout", "rollback"]
    for words, expected in ((apply, edited), (undo, deployed)):
        result = lb(second, *words, local=True)
        assert result.status == 0, result.err
        until(lambda: serving() == {expected.name})  # noqa: B023
