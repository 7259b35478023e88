"""When the garbage collector runs, and on which generations."""

import gc
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from lb.support import gc_control
from lb.support.gc_control import YOUNG_OBJECTS, gc_paused, gc_young_only


@pytest.fixture
def seen() -> Iterator[list[int]]:
    """Record the generations that are collected."""
    generations: list[int] = []

    def note(phase: str, info: dict[str, int]) -> None:
        if phase == "start":
            generations.append(info["generation"])

    gc.callbacks.append(note)
    yield generations
    gc.callbacks.remove(note)


def work() -> list[list[int]]:
    return [[number] for number in range(30 * YOUNG_OBJECTS)]


def test_only_the_young_generation_is_collected(seen: list[int]) -> None:
    usual = gc.get_threshold()
    with gc_young_only():
        with gc_young_only():
            work()
        assert set(seen) == {0}
        work()
        assert set(seen) == {0}
    assert gc.get_threshold() == usual


def test_continuously_overlapping_blocks_still_collect_garbage(
    seen: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Many watchers of thousands of backends cause such overlaps, and each probe leaves garbage."""
    monkeypatch.setattr(gc_control, "YOUNG_COLLECTIONS_MAX", 20)
    with ExitStack() as last:
        last.enter_context(gc_young_only())
        for _ in range(3):
            work()
            with last.pop_all():
                last.enter_context(gc_young_only())
    assert seen.count(1) == 3


def test_collection_is_disabled_until_the_last_block_exits(seen: list[int]) -> None:
    first, second = gc_paused(), gc_paused()
    with first:
        second.__enter__()
        work()
    assert not gc.isenabled()
    assert seen == []
    second.__exit__(None, None, None)
    assert gc.isenabled()
