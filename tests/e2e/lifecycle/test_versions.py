"""This version opens the data and the backup of every release."""

import json
import shutil
import signal
import time
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from e2e.conftest import Make
from harness.daemons.daemon import TOKEN, Daemon
from harness.daemons.programs import lb
from lb.cli.root import lb as cli
from lb.storage.data_format import DATA_FORMAT
from versions.record import RELEASES, Release, data_of, record_data, releases, seen_by

each_release = pytest.mark.parametrize("release", releases())


def instance_for(daemon: Make, old: Path) -> Daemon:
    one = daemon((old / "lb.toml").read_text(), name="a", token=TOKEN, workers=1)
    one.environ = {"PORT": str(one.port)}  # For the rollout.
    return one


def renew_history(path: Path) -> set[str]:
    """Keep an archive's change history from expiring, and return its texts."""
    changes = [json.loads(line) | {"at": time.time()} for line in path.read_text().splitlines()]
    path.write_text("".join(json.dumps(each) + "\n" for each in changes))
    return {each["text"] for each in changes}


@each_release
def test_old_data_directory_and_config_are_loaded(daemon: Make, tmp_path: Path, release: Release) -> None:
    old = data_of(release, tmp_path / "old")
    seen = json.loads((old / "seen.json").read_text())
    one = instance_for(daemon, old)
    shutil.move(old / "data", one.data_dir)
    history = renew_history(one.data_dir / "changes.jsonl")
    checked = CliRunner(env=one.environ).invoke(cli, ["check", str(one.path)])
    assert checked.exit_code == 0, checked.output
    assert ("the next start converts it" in checked.output) == (release.format < DATA_FORMAT)

    for _ in range(2):
        one.start()
        assert seen_by(one, release.format) == seen
        assert "(new.toml)" in one.admin("/v1/status").text
        changes = one.admin("/v1/changes?limit=1000").json()["changes"]
        assert history <= {each["text"] for each in changes}
        if release.format > 1:
            assert one.admin("/v1/deploys/checked").json()["stage"] == "aborted"
        token = one.admin("/v1/locks/other", "PUT", body={"owner": "me", "ttl": "1h"}).json()["token"]
        assert token > seen["/v1/locks"][0]["token"]
        assert one.admin(f"/v1/locks/other?token={token}", "DELETE").status < 300
        one.send(signal.SIGTERM)
        assert one.wait() == 0

    assert one.log().count("to go back") == (release.format < DATA_FORMAT)
    assert "cannot load" not in one.log()


@each_release
def test_old_backup_is_restored(daemon: Make, tmp_path: Path, release: Release) -> None:
    old = data_of(release, tmp_path / "old")
    one = instance_for(daemon, old).start()
    backup = json.loads((old / "backup").read_text())

    dry_run = one.admin("/v1/cluster/restore?dry_run=true&force=true", "POST", body=backup)
    result = lb(one, "restore", str(old / "backup"), "--yes", "--force")

    assert dry_run.status == 200, dry_run.text
    assert result.status == 0, result.err
    # Lock holders are identified by fencing tokens, which only increase.
    assert seen_by(one, release.format) == json.loads((old / "seen.json").read_text()) | {"/v1/locks": []}


def test_files_are_stored_as_the_newest_release_stores_them(tmp_path: Path) -> None:
    """`versions/test_record.py` compares the types inside the registry and the log."""

    def fields(value: Any) -> Any:
        return sorted(value) if isinstance(value, dict) else type(value)

    def layout(directory: Path) -> dict[str, Any]:
        # Every release reads the feature level, which a backup omits while it is 1.
        backup = {"feature_level": 1} | json.loads((directory / "backup").read_text())
        found = {"backup": fields(backup)}
        for path in (directory / "data").glob("*.json"):
            content = json.loads(path.read_text())
            found[path.name] = (content["format"], fields(content["body"]))
        header = (directory / "data/rollout.toml").read_text().partition("\n")[0]
        found["rollout.toml"] = fields(json.loads(header[header.index("{") :]))
        for path in (directory / "data/raft").glob("*-*"):
            found[path.name.partition("-")[0]] = path.read_bytes()[:10]  # The magic string and the version.
        return found

    record_data(tmp_path / "new")
    old, new = layout(data_of(RELEASES[-1], tmp_path / "old")), layout(tmp_path / "new")

    # A new file needs no conversion, because older versions ignore it.
    assert RELEASES[-1].format < DATA_FORMAT or {name: new.get(name) for name in old} == old
