"""Workers learn of write requests that other workers forwarded."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from lb.ipc.shared_table import SharedTableMemory, create_table_memory
from lb.proxy.cache.cache import UrlWriteTimes


@pytest.fixture
def workers() -> Iterator[tuple[UrlWriteTimes, UrlWriteTimes]]:
    memory = create_table_memory(64)
    tables = [SharedTableMemory(memory), SharedTableMemory(memory)]
    yield UrlWriteTimes(tables[0].table("lb.cache")), UrlWriteTimes(tables[1].table("lb.cache"))
    for each in tables:
        each.close()
    os.close(memory)


def test_a_write_through_one_worker_is_known_to_the_other(
    workers: tuple[UrlWriteTimes, UrlWriteTimes],
) -> None:
    one, other = workers
    before = other.last

    one.record_write(b"Shop.example", b"/cart", 10.0)

    assert other.last != before
    assert other.written_since(9.0, b"shop.example", b"/cart")
    assert not other.written_since(11.0, b"shop.example", b"/cart")
    assert not other.written_since(9.0, b"shop.example", b"/else")
