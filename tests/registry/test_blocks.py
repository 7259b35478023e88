"""Blocked clients: expiry and address normalization."""

from dataclasses import replace
from itertools import permutations

import pytest

from harness.registries import new_registry
from lb.registry.client_blocks import BLOCK_MAX_S, BLOCKS_MAX, BlockClient, is_block_table_full
from lb.registry.commands import RefusalCode
from lb.registry.state import Registry
from lb.registry.values import Actor
from registry.harness import apply_accepted, refusal_code, refusal_code_fast

BY = Actor(token="ops", member="a", note="scraper")


def block(client: str, lasts: float, at: float = 1000.0) -> BlockClient:
    return BlockClient(client=client, duration_s=lasts, by=BY, at=at)


def expiry_times(registry: Registry) -> dict[str, float]:
    return {client: each.until for client, each in registry.blocks.items()}


def test_expired_blocks_are_dropped() -> None:
    registry = apply_accepted(new_registry("g"), block("192.0.2.1", 60), block("2001:db8::/64", 30))
    assert expiry_times(registry) == {"192.0.2.1": 1060, "2001:db8::/64": 1030}
    assert registry.blocks["192.0.2.1"].changed.by == BY

    registry = apply_accepted(registry, block("192.0.2.2", 60, at=1060.0))
    assert expiry_times(registry) == {"192.0.2.2": 1120}

    assert expiry_times(apply_accepted(registry, block("192.0.2.2", 0, at=1061.0))) == {}


@pytest.mark.parametrize(
    ("client", "lasts", "code"),
    [
        ("192.0.2.1", 0, RefusalCode.NOT_FOUND),
        ("192.0.2.1", -1, RefusalCode.INVALID),
        ("192.0.2.1", float("nan"), RefusalCode.INVALID),
        ("192.0.2.1", BLOCK_MAX_S + 1, RefusalCode.INVALID),
        ("example.com", 60, RefusalCode.INVALID),
        ("", 60, RefusalCode.INVALID),
        ("1" * 10_000, 60, RefusalCode.INVALID),
    ],
)
def test_invalid_block_is_refused(client: str, lasts: float, code: RefusalCode) -> None:
    assert refusal_code(new_registry("g"), block(client, lasts)) is code


def test_number_of_blocks_is_limited() -> None:
    first = apply_accepted(new_registry("g"), block("10.0.0.1", 60)).blocks["10.0.0.1"]
    full = new_registry("g", blocks={f"10.0.{n >> 8}.{n & 255}": first for n in range(BLOCKS_MAX)})

    assert is_block_table_full(full.blocks, 1059.0)
    assert not is_block_table_full(full.blocks, 1060.0)
    assert refusal_code_fast(full, block("192.0.2.1", 60)) is RefusalCode.TOO_MANY
    apply_accepted(full, block("10.0.0.1", 90))


@pytest.mark.parametrize("durations", list(permutations([1, 60, 3600])))
def test_later_expiry_wins_in_any_order(durations: tuple[int, ...]) -> None:
    commands = [replace(block("192.0.2.1", each), by=replace(BY, note=str(each))) for each in durations]

    kept = apply_accepted(new_registry("g"), *commands).blocks["192.0.2.1"]

    assert (kept.until, kept.changed.by.note) == (4600, "3600")
