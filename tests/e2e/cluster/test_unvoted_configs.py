"""A rollback or a restore activates a config only if every member can load it."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from e2e.conftest import Make
from harness.daemons.cluster import Cluster, running
from harness.daemons.daemon import TOKEN, Daemon, HttpResponse, until
from harness.daemons.programs import lb


def config(body: str, needs: str = "") -> str:
    """Return a config that responds with `body`, and is valid only while the file `needs` exists."""
    login = f'plugins = {{ use = "basic_auth", file = "{needs}" }}' if needs else ""
    return f"""
[listener.web]
address = "127.0.0.1:${{PORT}}"
[route.all]
respond = {{ status = 200, body = "{body}" }}
[route.private]
path = "/private/"
respond.status = 204
{login}
"""


def prepare(instance: Daemon, *files: str) -> Daemon:
    instance.environ = {"PORT": str(instance.port)}
    for name in files:
        (instance.directory / name).write_text(f"ann:$2y$05${'a' * 53}\n")
    return instance


def post(instance: Daemon, path: str, **body: Any) -> HttpResponse:
    return instance.admin(f"/v1/rollouts{path}", "POST", body=body, timeout=90.0)


def roll_out(instance: Daemon, text: str, **more: Any) -> int:
    response = post(instance, "", config=text, **more)
    assert response.status == 201, response.text
    return int(response.json()["id"])


def alarms(instance: Daemon) -> str:
    return str(instance.admin("/v1/status").json()["alarms"])


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    made = Cluster(tmp_path_factory.mktemp("pair"), config("file", "own"), "ab", learners="b", token=TOKEN)
    for instance in made:
        prepare(instance, "own", "users")
    with running(made):
        yield made


@pytest.mark.parametrize(("previous", "file"), [("file", "own"), ("first", "users")])
def test_a_rollback_is_refused_while_another_member_cannot_load_the_previous_config(
    pair: Cluster, previous: str, file: str
) -> None:
    a, b = pair
    if previous == "first":
        roll_out(a, config("first", "users"))
    active = roll_out(a, config("second"))
    (b.directory / file).unlink()

    refused = post(a, f"/{active}/rollback")

    assert (refused.status, "is invalid on b" in refused.text) == (422, True), refused.text
    assert "rollback-refused" in alarms(a)
    assert all('"second"' in (each.data_dir / "rollout.toml").read_text() for each in pair)

    prepare(b, file)
    assert post(a, f"/{active}/rollback").status == 200
    assert [each.ask().text.strip() for each in pair] == [previous, previous]
    assert "rollback-refused" not in alarms(a)


def test_an_unconfirmed_rollout_stays_until_the_previous_config_is_valid(pair: Cluster) -> None:
    a, b = pair
    roll_out(a, config("first", "users"))
    (b.directory / "users").unlink()

    roll_out(a, config("second"), confirm_timeout="1s")

    until(lambda: "rollback-refused" in alarms(a), "the alarm")
    assert a.admin("/v1/rollouts").json()["rollouts"][0]["state"] == "unconfirmed"
    prepare(b, "users")
    pair.wait_on_all(lambda each: each.ask().text.strip() == "first", "the rollback")
    assert "rollback-refused" not in alarms(a)


def test_a_backup_is_restored_only_with_a_valid_rollout(pair: Cluster, daemon: Make, tmp_path: Path) -> None:
    backup = str(tmp_path / "backup.json")
    roll_out(pair["a"], config("saved", "users"))
    assert lb(pair["a"], "backup", backup, config=False).status == 0
    new = prepare(daemon(config("file"), token=TOKEN, workers=1)).start()
    revision = new.admin("/v1/cluster/backup").json()["revision"]

    for options in (["--dry-run"], ["--dry-run", "--force"], ["--yes", "--force"]):
        refused = lb(new, "restore", backup, *options, config=False)
        assert (refused.status, "nothing was restored" in refused.err) == (3, True), refused.err
    assert new.admin("/v1/cluster/backup").json()["revision"] == revision

    prepare(new, "users")
    assert lb(new, "restore", backup, "--yes", config=False).status == 0
    until(lambda: new.ask("/private/").status == 401, "the backup's login")
