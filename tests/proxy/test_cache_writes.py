"""Workers learn of write requests that other workers forwarded."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from lb.ipc.shared_table import SharedTables, create
from lb.proxy.cache.cache import Writes


@pytest.fixture
def workers() -> Iterator[tuple[Writes, Writes]]:
    memory = create(64)
    tables = [SharedTables(memory), SharedTables(memory)]
    yield Writes(tables[0].table("lb.cache")), Writes(tables[1].table("lb.cache"))
    for each in tables:
        each.close()
    os.close(memory)


def test_a_write_through_one_worker_is_known_to_the_other(workers: tuple[Writes, Writes]) -> None:
    one, other = workers
    before = other.last

    one.note(b"Shop.example", b"/cart", 10.0)

    assert other.last != before
    assert other.since(9.0, b"shop.example", b"/cart")
    assert not other.since(11.0, b"shop.example", b"/cart")
    assert not other.since(9.0, b"shop.example", b"/else")
