"""The conversion of a data directory: its result, and its interruption at every step."""

import errno
import os
import re
import shutil
import subprocess
from itertools import count
from pathlib import Path

import pytest

from harness.daemons.daemon import ROOT
from lb.certificates.holds import HOLDS_FILE
from lb.cluster.conversion.directory import REMOVED_TO_GO_BACK, convert_data_dir, plan_conversion
from lb.cluster.log.last_known_good import LastGoodFile
from lb.errors import StartError
from lb.storage.atomic_file import AtomicFileIo, decode_checksummed, encode_checksummed
from lb.storage.data_dir import CONVERTED_LOG_FILE, oldest_format, read_stored_name
from lb.storage.data_format import DATA_FORMAT
from versions.record import EARLY_LAST_GOOD, Release, data_of, release_with, releases

each_release = pytest.mark.parametrize("release", releases(converted=True))
OTHER_FILES = (
    "acme/account.secret",
    "acme/shop.example.com.pem",
    "self-signed/shop.localhost.key",
    "cookie.secret",
    "deny-lists/a",
    "trusted-proxies/a",
)


class Killed(BaseException):
    """The process has ended."""


class FailingDisk(AtomicFileIo):
    """Fails before the operation with the number `step`. It does not sync, which is slow."""

    def __init__(self, step: int = -1, error: BaseException | None = None) -> None:
        self._steps, self._step, self._error = count(), step, error

    def _next(self) -> None:
        if next(self._steps) == self._step and self._error:
            raise self._error

    def sync(self, fd: int) -> None:
        self._next()

    def rename(self, source: Path, target: Path) -> None:
        self._next()
        super().rename(source, target)

    def remove(self, path: Path) -> None:
        self._next()
        super().remove(path)


def contents(directory: Path) -> dict[str, bytes]:
    files = (each for each in directory.rglob("*") if each.is_file())
    return {str(each.relative_to(directory)): each.read_bytes() for each in files}


@each_release
def test_other_files_stay_and_the_logged_command_undoes_the_conversion(
    release: Release, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    data = data_of(release, tmp_path / "an old one") / "data"
    for name in OTHER_FILES:
        (data / name).parent.mkdir(exist_ok=True)
        (data / name).write_text(name)
    before = contents(data)

    convert_data_dir(data)

    after = contents(data)
    assert oldest_format(data) == DATA_FORMAT
    assert all(after[name] == before[name] for name in (*OTHER_FILES, "changes.jsonl", "rollout.toml"))
    assert not any(each.stat().st_mode & 0o077 for each in [*data.glob("*.json"), *data.glob("format-*")])

    [command] = re.findall(r"run `(.*?)`", caplog.text)
    (data / "rollout.toml").write_text("a later rollout")
    subprocess.run(["sh", "-c", command], cwd=tmp_path, check=True)
    assert contents(data) == before

    assert subprocess.run(["sh", "-c", command], cwd=data, check=False).returncode != 0
    assert contents(data) == before


def test_the_documented_command_is_the_logged_one(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    data = data_of(release_with(4), tmp_path / "old") / "data"
    (data / "rollout.toml").unlink()
    (data / "backup.json").write_text("the operator's file")
    before = contents(data)
    convert_data_dir(data)
    (data / "rollout.toml").write_text("the first rollout")

    [logged] = re.findall(r"run `(.*?)`", caplog.text)
    command = logged.replace(f"{data}/", "")
    subprocess.run(["sh", "-c", command], cwd=data, check=True)

    assert command in (ROOT / "docs/guides/upgrading.md").read_text().replace("\\\n  ", "")
    assert contents(data) == before


def test_going_back_removes_every_json_file_that_this_version_writes() -> None:
    sources = (each.read_text() for each in (ROOT / "lb").rglob("*.py"))
    names = {
        name for text in sources for name in re.findall(r'(?m)^(?!OLD_)\w+_FILE\b.*= "(.+\.json)"', text)
    }

    assert names - set(REMOVED_TO_GO_BACK) == {CONVERTED_LOG_FILE, HOLDS_FILE}  # Both are in subdirectories.


def test_the_files_of_an_earlier_conversion_stay(tmp_path: Path) -> None:
    data = data_of(release_with(4), tmp_path / "old") / "data"
    (data / "format-4").mkdir()
    (data / "format-4/node.json").write_text("earlier")
    node = (data / "node.json").read_bytes()

    convert_data_dir(data)

    assert contents(data / "format-4") == {"node.json": b"earlier"}
    assert (data / "format-4.2/node.json").read_bytes() == node


@each_release
@pytest.mark.parametrize("last_good", ["early", "missing", "damaged"])
def test_the_log_supplies_what_the_last_good_registry_lacks(
    release: Release, last_good: str, tmp_path: Path
) -> None:
    data = data_of(release, tmp_path / "old") / "data"
    expected = decode_checksummed(plan_conversion(data).new["last-good.json"])[1]["registry"]
    (data / "last-good.json").unlink()
    if last_good != "missing":
        early = (data.parent / EARLY_LAST_GOOD).read_bytes()
        (data / "last-good.json").write_bytes(early if last_good == "early" else early[:-9])

    convert_data_dir(data, FailingDisk())

    found = decode_checksummed((data / "last-good.json").read_bytes())[1]["registry"]
    registry = LastGoodFile(data).read()
    assert registry is not None
    assert {name: summary(each) for name, each in found.pop("upstreams").items()} == {
        name: summary(each) for name, each in expected.pop("upstreams").items()
    }
    for name in ("revision", "locks", "splits", "blocks", "hosts", "maintenance", "members"):
        assert found.get(name) == expected.get(name), name
    assert [each.path for each in registry.purges.values()] == ["/news"]
    assert "203.0.113.7" in str(list(registry.blocks))
    assert registry.active_rollout is not None


def summary(upstream: dict) -> list:
    return [(each["address"], each.get("state"), each.get("until")) for each in upstream["backends"]]


@pytest.mark.parametrize("release", [release_with(1), release_with(4)], ids=lambda each: each.name)
@pytest.mark.parametrize("error", [Killed(), OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))], ids=repr)
def test_the_next_start_finishes_an_interrupted_conversion(
    release: Release, error: BaseException, tmp_path: Path
) -> None:
    original = data_of(release, tmp_path / "old") / "data"

    def fresh_copy() -> Path:
        shutil.rmtree(tmp_path / "data", ignore_errors=True)
        return shutil.copytree(original, tmp_path / "data", copy_function=os.link)

    convert_data_dir(data := fresh_copy(), FailingDisk())
    expected = contents(data)

    for step in count():
        try:
            convert_data_dir(data := fresh_copy(), FailingDisk(step, error))
        except Killed, StartError:
            convert_data_dir(data, FailingDisk())
            assert contents(data) == expected, step
        else:
            break
    assert step > 20


def test_changes_of_the_old_version_after_an_early_interruption_are_kept(tmp_path: Path) -> None:
    class KilledBeforeTheFirstReplacement(FailingDisk):
        def rename(self, source: Path, target: Path) -> None:
            if target.name == "node.json":
                raise Killed
            super().rename(source, target)

    data = data_of(release_with(4), tmp_path / "old") / "data"
    with pytest.raises(Killed):
        convert_data_dir(data, KilledBeforeTheFirstReplacement())
    (data / "node.json").write_bytes(encode_checksummed(4, {"name": "later"}))

    convert_data_dir(data, FailingDisk())

    assert read_stored_name(data) == "later"


@pytest.mark.parametrize("damage", ["log", "registry"])
def test_data_that_cannot_be_converted_is_left_unchanged(damage: str, tmp_path: Path) -> None:
    data = data_of(release_with(4), tmp_path / "old") / "data"
    if damage == "log":
        next((data / "raft").glob("snap-*")).write_bytes(b"damaged")
    else:
        body = {"registry": {"id": "a", "unknown": 1}, "position": ["", 0, 0]}
        (data / "last-good.json").write_bytes(encode_checksummed(4, body))
    before = contents(data)

    with pytest.raises(StartError, match="nothing was changed"):
        convert_data_dir(data)

    assert contents(data) == before
