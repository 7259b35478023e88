"""Data of a later format, which this version cannot read, causes a clear error and is left untouched."""

import json
from pathlib import Path

from click.testing import CliRunner

from e2e.conftest import Make
from harness.daemons.daemon import TOKEN
from harness.daemons.programs import lb
from lb.cli.root import lb as cli
from lb.storage.atomic_file import encode_checksummed
from lb.storage.data_format import DATA_FORMAT
from versions.record import seen_by

LATER = DATA_FORMAT + 1
MESSAGE = f"has format {LATER}, but this version of Accord reads only formats 1 to {DATA_FORMAT}"


def test_data_directory_is_refused(daemon: Make, plain: str) -> None:
    instance = daemon(plain, workers=1)
    instance.data_dir.mkdir()
    files = {
        "node.json": encode_checksummed(1, {"name": "one"}),
        "member.json": encode_checksummed(LATER, {}),
    }
    for name, content in files.items():
        (instance.data_dir / name).write_bytes(content)

    checked = lb(instance, "check", str(instance.path))
    preflight = CliRunner().invoke(cli, ["upgrade-preflight", str(instance.path)])
    instance.launch()

    assert 0 not in (checked.status, preflight.exit_code, instance.wait())
    for text in (checked.err, preflight.output, instance.log()):
        assert MESSAGE in text
    assert {each.name: each.read_bytes() for each in instance.data_dir.iterdir()} == files


def test_backup_is_refused_by_the_cli_and_the_api(daemon: Make, plain: str, tmp_path: Path) -> None:
    instance = daemon(plain, token=TOKEN, workers=1).start()
    before, backup = seen_by(instance), {"format": LATER, "id": "a", "revision": 1, "upstreams": {}}
    (tmp_path / "backup").write_text(json.dumps(backup))

    result = lb(instance, "restore", str(tmp_path / "backup"), "--yes")
    response = instance.admin("/v1/cluster/restore", "POST", body=backup)

    assert result.status != 0
    assert MESSAGE in result.err
    assert response.status == 400
    assert MESSAGE in response.json()["detail"]
    assert seen_by(instance) == before
