"""The key for stateless resets survives a restart, but is never the same for two instances."""

import shutil
import stat
from pathlib import Path

import pytest

from lb.storage import quic_reset_key
from lb.storage.atomic_file import encode_checksummed
from lb.storage.data_format import DATA_FORMAT
from lb.storage.quic_reset_key import KEY_FILE, load_reset_key


def test_key_is_kept_in_a_private_file(tmp_path: Path) -> None:
    key = load_reset_key(tmp_path)
    assert (len(key), load_reset_key(tmp_path)) == (64, key)
    assert stat.S_IMODE((tmp_path / KEY_FILE).stat().st_mode) == 0o600


def test_copied_directory_and_cloned_machine_have_other_keys(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    original, machine_id = tmp_path / "original", tmp_path / "machine-id"
    monkeypatch.setattr(quic_reset_key, "MACHINE_ID_FILE", machine_id)
    original.mkdir()
    keys = {load_reset_key(original), load_reset_key(shutil.copytree(original, tmp_path / "copy"))}
    machine_id.write_text("another machine")
    assert len({*keys, load_reset_key(original)} - {""}) == 3


@pytest.mark.parametrize("data", [b"", bytes(100), b"{", encode_checksummed(DATA_FORMAT, 1)])
def test_damaged_file_is_replaced(tmp_path: Path, data: bytes) -> None:
    (tmp_path / KEY_FILE).write_bytes(data)
    assert load_reset_key(tmp_path) == load_reset_key(tmp_path) != ""
    assert (tmp_path / KEY_FILE).read_bytes() != data


def test_disk_error_is_only_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / KEY_FILE).mkdir()
    assert load_reset_key(tmp_path) == ""
    assert "HTTP/3 clients will wait" in caplog.text
