"""Which certificates a backup contains, and which of them a restore stores."""

import stat
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import trustme
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from lb.net.x509_builder import key_to_pem
from lb.storage import certificate_backup
from lb.storage.certificate_backup import ACCOUNT_SECRET, read_entries, restore_entries

NOW = datetime(2030, 1, 1, tzinfo=UTC)
CA = trustme.CA()
SITE, HOST, SELF_SIGNED = "acme/_.a.example.pem", "acme/hosts/0f/b.example.pem", "self-signed/localhost.pem"


def entry(age_days: int) -> str:
    """Return a certificate for 90 days that was issued `age_days` ago, followed by its key."""
    start = NOW - timedelta(days=age_days)
    leaf = CA.issue_cert("a.example", not_before=start, not_after=start + timedelta(days=90))
    key = key_to_pem(load_pem_private_key(leaf.private_key_pem.bytes(), None))  # type: ignore[arg-type]
    return (leaf.cert_chain_pems[0].bytes() + key).decode()


def restore(directory: Path, entries: dict[str, str], *, dry_run: bool = False) -> list[str]:
    return list(restore_entries(directory, entries, NOW.timestamp(), dry_run=dry_run).values())


def test_restored_entries_are_backed_up_again_in_pages(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    entries = {SITE: entry(1), ACCOUNT_SECRET: "ab" * 32, HOST: entry(1), SELF_SIGNED: entry(1)}

    assert restore(tmp_path, entries, dry_run=True) == ["restored"] * 4
    assert not list(tmp_path.iterdir())
    assert restore(tmp_path, entries) == ["restored"] * 4
    assert restore(tmp_path, entries) == ["kept"] * 4

    assert "PRIVATE KEY" not in (tmp_path / SITE).read_text()
    assert {stat.S_IMODE(each.stat().st_mode) for each in tmp_path.rglob("*")} == {0o600, 0o700}
    monkeypatch.setattr(certificate_backup, "PAGE_ENTRIES_MAX", 3)
    first = read_entries(tmp_path, "")
    assert (len(first), first | read_entries(tmp_path, max(first))) == (3, entries)


@pytest.mark.parametrize(
    ("name", "own_age", "saved_age", "outcome"),
    [
        (SITE, 1, 20, "kept"),
        (HOST, 1, 20, "kept"),
        (SITE, 20, 1, "restored"),
        (SITE, 1, 91, "expired"),
        (SELF_SIGNED, 1, 20, "restored"),
        (SELF_SIGNED, 1, 80, "kept"),
    ],
)
def test_the_better_certificate_stays(
    tmp_path: Path, name: str, own_age: int, saved_age: int, outcome: str
) -> None:
    own, saved = entry(own_age), entry(saved_age)
    restore(tmp_path, {name: own})

    assert restore(tmp_path, {name: saved}) == [outcome]
    assert read_entries(tmp_path, "") == {name: saved if outcome == "restored" else own}


def test_replaced_account_secret_is_kept(tmp_path: Path) -> None:
    for secret in ("a" * 64, "b" * 64):
        restore(tmp_path, {ACCOUNT_SECRET: secret})

    assert (tmp_path / f"{ACCOUNT_SECRET}.replaced").read_text() == "a" * 64


def test_invalid_entries_write_nothing(tmp_path: Path) -> None:
    good, marker = entry(1), certificate_backup.KEY_MARKER
    mismatched = good.partition(marker)[0] + marker + entry(1).partition(marker)[2]
    entries = dict.fromkeys(("../a.pem", "acme/../a.pem", f"{tmp_path}/a.pem", "rollout.toml"), good)
    entries |= {SITE: mismatched, HOST: "text", ACCOUNT_SECRET: "short"}

    assert set(restore(tmp_path / "data", entries)) == {"invalid"}
    assert not list(tmp_path.iterdir())


def test_backups_need_no_file_of_the_package_once_the_endpoints_are_loaded() -> None:
    """Operators take a backup after they have installed a new version, and before `lb upgrade`."""
    script = """
import sys
import lb.admin.endpoints.certificate_backup
assert "cryptography" not in sys.modules
assert "lb.storage.certificate_backup" in sys.modules
"""
    subprocess.run([sys.executable, "-c", script], check=True)
