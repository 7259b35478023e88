"""Client blocks: temporary bans of an IP address or network. Every block has an expiry time."""

from __future__ import annotations

import re
from typing import ClassVar

from lb.registry.commands import Command, Outcome, Refusal, RefusalCode, Reply
from lb.registry.state import Registry
from lb.registry.values import Block, ChangeStamp
from lb.support.fast_dataclass import dataclass, replace

BLOCKS_MAX = 10_000
BLOCK_MAX_S = 30 * 86_400.0
# The proposer must normalise the address. Library parsing can change between versions, so the state
# machine only checks this pattern.
_NETWORK = re.compile(r"[0-9a-f.:]{2,39}(/[0-9]{1,3})?")


@dataclass(frozen=True, slots=True, kw_only=True)
class BlockClient(Command):
    """Block an IP address or network for `duration_s` seconds. A duration of 0 removes the block."""

    kind: ClassVar[str] = "block-client"
    targets_upstream: ClassVar[bool] = False

    upstream: str = ""
    client: str
    duration_s: float = 0.0


def block_client(registry: Registry, command: BlockClient) -> tuple[Registry, Reply]:
    """Apply a `BlockClient` command and discard expired blocks."""
    client, duration = command.client, command.duration_s
    active = {name: each for name, each in registry.blocks.items() if each.until > command.at}
    if refusal := check_block(client, duration) or _check_against_active_blocks(active, client, duration):
        return registry, Reply(Outcome.REFUSED, registry.revision, refusal)
    revision = registry.revision + 1
    active.pop(client, None)
    if duration:
        stamp = ChangeStamp(command.by, revision, command.at)
        active[client] = Block(command.at + duration, stamp)
    after = replace(registry, revision=revision, blocks=active)
    return after, Reply(Outcome.CHANGED, revision, etag=revision)


def check_block(client: str, duration: float) -> Refusal | None:
    """Validate a block's client and duration in seconds. Return a refusal, or None if valid."""
    if _NETWORK.fullmatch(client) is None:
        return Refusal(RefusalCode.INVALID, "a client must be an IP address or a CIDR network")
    if not 0 <= duration <= BLOCK_MAX_S:
        days = f"{BLOCK_MAX_S / 86_400:.0f} days"
        hint = "to block a client permanently, use the ip_filter plugin in the config file"
        return Refusal(RefusalCode.INVALID, f"a block must not last longer than {days}", hint)
    return None


def _check_against_active_blocks(active: dict[str, Block], client: str, duration: float) -> Refusal | None:
    if not duration and client not in active:
        return Refusal(
            RefusalCode.NOT_FOUND,
            f"no block exists for exactly {client}",
            "run `lb client list` to see the blocked addresses and networks",
        )
    if len(active) >= BLOCKS_MAX and client not in active:
        return Refusal(RefusalCode.TOO_MANY, f"the limit of {BLOCKS_MAX:,} blocked clients has been reached")
    return None
