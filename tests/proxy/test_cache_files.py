"""The disk cache's files stay within their limit, whichever worker writes, reads or loses them."""

import os
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

import pytest

from lb.http.caching.fetch_allowance import (
    DEBT_BYTES_MAX,
    DEBTORS_MAX,
    FETCHED_PER_FORWARDED_BYTE,
    FetchAllowance,
)
from lb.proxy.cache.disk_files import BLOCK_BYTES, CacheDirectory, NewFile, new_file_name

LIMIT = 100 * BLOCK_BYTES


@pytest.fixture
def workers(tmp_path: Path) -> Iterator[list[CacheDirectory]]:
    made = [CacheDirectory(str(tmp_path / "a-1"), str(tmp_path / "ledger")) for _ in range(3)]
    for each in made:
        each.bytes_max = LIMIT
    yield made
    for each in made:
        each.close_unused()


def write(files: CacheDirectory, blocks: int) -> str:
    """Write a whole body, and return its name, or "" if there is no room."""
    new = NewFile(new_file_name(bytes(16)))
    files._next_scan_at = 0.0
    is_stored = files.append(new, [bytes(blocks * BLOCK_BYTES)], 0)
    new.file = None
    files.close_unused()
    return new.name if is_stored else ""


@pytest.mark.parametrize("seed", range(5))
def test_limit_counts_unfinished_open_and_deleted_files(workers: list[CacheDirectory], seed: int) -> None:
    rng, directory = Random(seed), Path(workers[0].path)
    held: list[NewFile] = []
    for _ in range(300):
        files, action = rng.choice(workers), rng.randrange(10)
        if action < 3:
            write(files, rng.randint(1, 40))
        elif action < 6:
            if action == 3 or not held:
                held.append(NewFile(new_file_name(bytes(16))))
            files.append(rng.choice(held), [bytes(rng.randint(1, 60_000))], rng.randint(1, 30_000))
        elif action == 6 and held:
            held.pop(0)
        elif action == 7:
            shutil.rmtree(directory, ignore_errors=True)
        else:
            files.scan()
        sizes = {each.name: each.stat().st_size for each in directory.glob("*")}
        sizes |= {each.name: each.allocated for each in held}
        assert sum(sizes.values()) <= files.used_bytes() <= LIMIT
    held.clear()
    for each in workers:
        each.close_unused()
    assert write(workers[0], 100)


def test_scans_during_writes_never_leave_the_count_too_low(workers: list[CacheDirectory]) -> None:
    def work(files: CacheDirectory) -> None:
        for blocks in (3, 30, 11):
            files.scan()
            write(files, blocks)

    with ThreadPoolExecutor(len(workers)) as pool:
        for _ in range(30):
            list(pool.map(work, workers))
            used = sum(each.stat().st_size for each in Path(workers[0].path).iterdir())
            assert used <= min(LIMIT, workers[0].used_bytes())


def test_large_body_evicts_many_small_ones_but_none_that_is_open(workers: list[CacheDirectory]) -> None:
    one, other, _ = workers
    names = [write(one, 1) for _ in range(100)]
    reader = one.open_body(names[0], BLOCK_BYTES)
    assert not write(other, 100)
    assert len(other.scan()) == 100
    large = write(other, 99)
    other.remove(names)
    assert set(other.scan()) == {names[0], large}
    assert reader is not None


def test_least_recently_used_file_is_evicted(workers: list[CacheDirectory]) -> None:
    files = workers[0]
    names = [write(files, 30) for _ in range(3)]
    for age, name in enumerate(names):
        os.utime(f"{files.path}/{name}", (age, age))
    files.scan()
    files.open_body(names[0], 30 * BLOCK_BYTES)
    write(files, 30)
    assert list(files.evicted) == [names[1]]


@pytest.mark.parametrize(("name", "is_removed"), [("moved/a-1", True), ("a-2", False)])
def test_former_directory_is_removed_unless_it_is_another_instances(
    workers: list[CacheDirectory], tmp_path: Path, name: str, is_removed: bool
) -> None:
    write(workers[0], 1)
    CacheDirectory(str(tmp_path / name), str(tmp_path / "ledger")).scan()
    assert Path(workers[0].path).exists() is not is_removed


def test_symlink_in_place_of_the_directory_is_refused(workers: list[CacheDirectory], tmp_path: Path) -> None:
    Path(workers[0].path).symlink_to(tmp_path)
    with pytest.raises(PermissionError):
        write(workers[0], 1)


@pytest.mark.parametrize("clients", [1, 200])
def test_fetched_bytes_are_bounded_by_the_forwarded_ones(clients: int) -> None:
    rng, allowance, largest = Random(1), FetchAllowance(), 10**9
    forwarded = fetched = 0
    debts_max = min(clients, DEBTORS_MAX) * (DEBT_BYTES_MAX + largest)
    for _ in range(5000):
        client, part, size = (
            f"10.0.0.{rng.randrange(clients)}",
            rng.choice([1, 10**7]),
            rng.randrange(largest),
        )
        allowance.earn(client, part)
        forwarded += part
        if allowance.allows(client):
            allowance.spend(client, size)
            fetched += size
        assert fetched <= FETCHED_PER_FORWARDED_BYTE * forwarded + debts_max
    assert fetched > forwarded


def test_debt_holds_back_only_its_own_network() -> None:
    allowance = FetchAllowance()
    allowance.spend("2001:db8:1:1::1", 10**12)
    assert (allowance.allows("2001:db8:1:2::1"), allowance.allows("2001:db8:2::1")) == (False, True)


def test_readers_share_one_lock_until_the_last_has_finished(workers: list[CacheDirectory]) -> None:
    one, other, _ = workers
    name = write(one, 1)
    readers = [one.open_body(name, BLOCK_BYTES) for _ in range(3)]
    assert one.open_body(new_file_name(bytes(16)), BLOCK_BYTES) is None
    while readers:
        assert (list(one.locks), other.find_closed([name])) == ([name], [])
        readers.pop()
        one.close_unused()
    assert (one.locks, other.find_closed([name])) == ({}, [name])


def test_body_that_is_too_large_for_the_file_system_evicts_nothing(workers: list[CacheDirectory]) -> None:
    files = workers[0]
    names = [write(files, 100)]
    files.scan()
    new = NewFile(new_file_name(bytes(16)), shutil.disk_usage(files.path).total)
    assert not files.append(new, [bytes(BLOCK_BYTES)], BLOCK_BYTES)
    assert files.scan() == names
