"""Which certificate a name keeps when an edit hands it to ACME."""

import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import trustme

from lb.certificates.stand_ins import StandIns, limit_to_own_name, read_pair, stand_in_name
from lb.config.files.certificates import CertKeyPair
from lb.support.host_shards import certificate_path, stand_in_path

NAME = "shop.example.org"


def issue(path: Path, *names: str, days_left: int = 30) -> CertKeyPair:
    """Write a key and its certificate into one file."""
    end = datetime.now(UTC) + timedelta(days=days_left)
    issued = trustme.CA().issue_cert(*names, not_before=end - timedelta(days=90), not_after=end)
    path.parent.mkdir(parents=True, exist_ok=True)
    issued.private_key_and_cert_chain_pem.write_to_path(path)
    return read_pair(str(path), str(path))


def provide(data_dir: Path, *dropped: CertKeyPair, name: str = NAME) -> CertKeyPair | None:
    files = str(data_dir / "acme/own.pem"), str(data_dir / "acme/own.key")
    StandIns(str(data_dir), dropped, time.time()).provide_for(name, files, read_pair(*files))
    return read_pair(*files)


@pytest.mark.parametrize(
    ("name", "certified", "days_left", "is_kept"),
    [
        (NAME, NAME, 30, True),
        (NAME, "*.example.org", 30, True),
        ("*.example.org", "*.example.org", 30, True),
        ("*.example.org", NAME, 30, False),
        ("a.b.example.org", "*.example.org", 30, False),
        (NAME, NAME, -1, False),
        (NAME, NAME, 91, False),
    ],
)
def test_only_a_valid_certificate_for_the_name_stands_in(
    tmp_path: Path, name: str, certified: str, days_left: int, is_kept: bool
) -> None:
    kept = provide(
        tmp_path, issue(tmp_path / "old", certified, "other.example", days_left=days_left), name=name
    )

    assert (kept and limit_to_own_name(kept).names) == ((name,) if is_kept else None)


def test_stand_in_gives_way_to_a_longer_one_but_an_issued_certificate_does_not(tmp_path: Path) -> None:
    short, long = (issue(tmp_path / "old", NAME, days_left=days) for days in (10, 80))
    assert [provide(tmp_path, each).not_after for each in (short, long, short)] == [
        each.not_after for each in (short, long, long)
    ]

    issued = issue(tmp_path / "acme/own.pem", NAME, days_left=5)
    (tmp_path / "acme/own.key").write_bytes(issued.pem)
    assert not stand_in_name(provide(tmp_path, long).pem)


def test_certificate_of_a_removed_runtime_name_stands_in(tmp_path: Path) -> None:
    own = issue(Path(certificate_path(str(tmp_path / "acme"), NAME) + ".removed"), NAME)

    assert provide(tmp_path).not_after == own.not_after


@pytest.mark.parametrize("certified", [NAME, "*.example.org"])
def test_stand_in_for_runtime_names_supersedes_an_expired_file_and_expires(
    tmp_path: Path, certified: str
) -> None:
    acme = str(tmp_path / "acme")
    expired, kept = Path(certificate_path(acme, NAME)), Path(stand_in_path(acme, certified))
    issue(expired, NAME, days_left=-1)
    dropped = issue(tmp_path / "old", certified, "still.example")

    StandIns(str(tmp_path), [dropped], time.time()).keep_for_runtime_names({"still.example": dropped})
    assert (list(kept.parent.iterdir()), expired.exists()) == ([kept], False)

    for now, exists in ((dropped.not_after - 1, True), (dropped.not_after, False)):
        StandIns(str(tmp_path), [], now).remove_expired()
        assert kept.exists() == exists
