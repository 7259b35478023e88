"""Checksummed atomic files, and the data_dir's lock and node name."""

import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from harness.registries import new_registry
from lb.errors import OperatorError, StartError
from lb.registry.serialize import to_dict
from lb.storage.atomic_file import (
    AtomicFileIo,
    CorruptFileError,
    decode_checksummed,
    encode_checksummed,
    write_atomically,
)
from lb.storage.data_dir import LOCK_FILE, load_or_store_name, lock_data_dir, store_name


class WatchedDisk(AtomicFileIo):
    """Records system calls and their targets, in order."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, str]] = []

    def sync(self, fd: int) -> None:
        self.calls.append(("sync", Path(os.readlink(f"/proc/self/fd/{fd}")).name))
        super().sync(fd)

    def rename(self, source: Path, target: Path) -> None:
        self.calls.append(("rename", target.name))
        super().rename(source, target)


def test_data_is_synced_before_the_rename(tmp_path: Path) -> None:
    disk = WatchedDisk()

    disk.replace(tmp_path / "x", b"data")

    assert disk.calls == [("sync", "x.new"), ("rename", "x"), ("sync", tmp_path.name)]
    assert (tmp_path / "x").read_bytes() == b"data"
    assert (tmp_path / "x").stat().st_mode & 0o777 == 0o600


# --- Damage -----------------------------------------------------------------------------------


WHOLE = encode_checksummed(1, to_dict(new_registry("g", revision=7)))


def test_file_truncated_anywhere_is_rejected() -> None:
    assert decode_checksummed(WHOLE)[0] == 1
    for length in range(len(WHOLE)):
        with pytest.raises(CorruptFileError, match=r"truncated|empty|not written by"):
            decode_checksummed(WHOLE[:length])


def test_file_corrupted_anywhere_is_rejected() -> None:
    for place in range(len(WHOLE)):
        for flip in (1, 0x20):
            changed = bytearray(WHOLE)
            changed[place] ^= flip
            with pytest.raises(CorruptFileError):
                decode_checksummed(bytes(changed))


@pytest.mark.parametrize(
    ("data", "reason"),
    [(b"", "the file is empty"), (b"\0" * 512, "not written by Accord"), (b"{}", "not written by Accord")],
)
def test_damage_reason_is_reported(data: bytes, reason: str) -> None:
    with pytest.raises(CorruptFileError, match=reason):
        decode_checksummed(data)


def test_sealed_data_round_trips_and_detects_changes() -> None:
    body = {"text": 'ends in "}\n', "n": [1, 2.5, None]}
    data = encode_checksummed(3, body)

    assert decode_checksummed(data) == (3, body)
    with pytest.raises(CorruptFileError, match="extra data"):
        decode_checksummed(data + b"\n")
    with pytest.raises(CorruptFileError, match="checksum"):
        decode_checksummed(data.replace(b'"format":3', b'"format":4'))


# --- The data_dir -----------------------------------------------------------------------------


def test_data_dir_is_created_and_locked(tmp_path: Path) -> None:
    path = tmp_path / "var" / "lib"
    with lock_data_dir(path):
        assert path.stat().st_mode & 0o777 == 0o700
        with pytest.raises(StartError, match=f"in use by process {os.getpid()}") as caught:
            lock_data_dir(path, wait=0)
        assert caught.value.exit_status == 7
        assert "instance.data_dir" in caught.value.hint

    lock_data_dir(path, wait=0).release()


def test_files_of_another_user_are_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As after one start as root: the service user can write the directory but not this file."""
    (tmp_path / "raft").mkdir()
    may = os.access  # The tests may run as root, which passes every access check.
    monkeypatch.setattr(os, "access", lambda path, mode: path.name != "raft" and may(path, mode))

    with pytest.raises(StartError, match="raft belongs to another user") as caught:
        lock_data_dir(tmp_path)

    assert caught.value.hint == f"run: chown -R {os.geteuid()} {tmp_path}"


def test_startup_waits_for_an_exiting_process(tmp_path: Path) -> None:
    first = lock_data_dir(tmp_path)
    got: list[bool] = []

    def wait() -> None:
        lock_data_dir(tmp_path, wait=60).release()
        got.append(True)

    waiter = threading.Thread(target=wait)
    waiter.start()
    first.release()
    waiter.join(60)

    assert got


def test_lock_is_released_when_its_process_exits(tmp_path: Path) -> None:
    code = (
        "import sys\n"
        "from lb.storage.data_dir import lock_data_dir\n"
        "lock = lock_data_dir(sys.argv[1])\n"
        "print('held', flush=True)\n"
        "sys.stdin.read()\n"
    )
    command = [sys.executable, "-c", code, str(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout
        assert process.stdout.readline() == b"held\n"
        with pytest.raises(StartError, match=f"process {process.pid}"):
            lock_data_dir(tmp_path, wait=0)
        process.kill()

    lock_data_dir(tmp_path, wait=0).release()
    assert (tmp_path / LOCK_FILE).exists()


@pytest.mark.parametrize("place", ["file", "file/below", "/proc/nowhere"])
def test_unusable_data_dir_is_reported(tmp_path: Path, place: str) -> None:
    (tmp_path / "file").touch()

    with pytest.raises(StartError, match=r"data_dir .* cannot be used: ") as caught:
        lock_data_dir(tmp_path / place, wait=0)

    assert "instance.data_dir" in caught.value.hint


def test_read_only_data_dir_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "access", lambda *_: False)  # Root may write anywhere.

    with pytest.raises(StartError, match="is not writable"):
        lock_data_dir(tmp_path, wait=0)


def test_the_name_in_the_data_dir_wins(tmp_path: Path) -> None:
    assert load_or_store_name(tmp_path, "a") == "a"
    assert load_or_store_name(tmp_path, "b") == "a"

    store_name(tmp_path, "b")

    assert load_or_store_name(tmp_path, "a") == "b"


def test_damaged_name_is_reported(tmp_path: Path) -> None:
    load_or_store_name(tmp_path, "a")
    (tmp_path / "node.json").write_bytes(b"{")

    with pytest.raises(StartError, match=r"cannot load .*node\.json"):
        load_or_store_name(tmp_path, "a")


def test_writing_outside_the_data_dir_sets_the_mode_and_touches_no_other_file(tmp_path: Path) -> None:
    (tmp_path / "x.new").write_text("unrelated")
    (tmp_path / "directory").mkdir()

    write_atomically(tmp_path / "x", b"data", 0o666)
    with pytest.raises(OperatorError, match=r"cannot write .*directory: Is a directory"):
        write_atomically(tmp_path / "directory", b"data")

    assert sorted(path.name for path in tmp_path.iterdir()) == ["directory", "x", "x.new"]
    assert (tmp_path / "x").read_bytes() == b"data"
    assert (tmp_path / "x").stat().st_mode & 0o777 == 0o666
