"""The checks of the features in the cluster soak test and in the day can fail."""

from dataclasses import replace
from typing import Any

import pytest

from e2e.faults.test_joint_faults import content
from soak.cluster_features import DISK_BYTES, PATHS, Tally, check_download, check_tallies

GOOD = Tally(downloads=300, hits=200, zoned=300, local=280, polite=50, disk_bytes=DISK_BYTES)


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ({"downloads": 3}, "too few requests"),
        ({"zoned": 0, "local": 0}, "too few requests"),
        ({"polite": 0}, "too few requests"),
        ({"hits": 0}, "no file from its cache"),
        ({"disk_bytes": 0}, "in a disk cache"),
        ({"disk_bytes": DISK_BYTES + 1}, "in a disk cache"),
        ({"local": 100}, "only 100 of 300 requests in its zone"),
    ],
)
def test_one_members_bad_figure_is_a_problem(change: dict[str, Any], problem: str) -> None:
    [found] = check_tallies({"a": GOOD, "b": replace(GOOD, **change)})

    assert found.startswith("b ")
    assert problem in found


def test_a_download_must_have_the_bytes_of_a_version_that_is_not_purged() -> None:
    path = PATHS[0]

    assert check_download(path, '"2"', content(path, 2), oldest=2) == ""
    assert "purged version 1" in check_download(path, '"1"', content(path, 1), oldest=2)
    assert "wrong bytes" in check_download(path, '"2"', content(path, 1), oldest=0)


def test_the_files_do_not_fit_on_the_disk() -> None:
    assert sum(len(content(each, 0)) for each in PATHS) > DISK_BYTES
