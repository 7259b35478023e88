"""Client blocks: temporary bans of an IP address or network. Every block has an expiry time."""

import re
from collections.abc import Mapping
from typing import ClassVar

from lb.registry.commands import (
    InvalidCommandError,
    RefusalCode,
    RefusalError,
    RegistryView,
    Reply,
    command_type,
)
from lb.registry.describe import format_time
from lb.registry.table import Row, Table, TableCommand
from lb.registry.values import ChangeStamp
from lb.support.error_text import truncate_for_error
from lb.support.fast_dataclass import dataclass

BLOCKS_MAX = 10_000
BLOCK_MAX_S = 30 * 86_400.0
# The proposer must normalise the address. Library parsing can change between versions, so the state
# machine only checks this pattern.
_NETWORK = re.compile(r"[0-9a-f.:]{2,39}(/[0-9]{1,3})?")


@dataclass(frozen=True, slots=True)
class Block(Row):
    """A block that rejects a client's requests until the wall-clock time `until`."""

    until: float


def is_block_table_full(blocks: Mapping[str, Block], now: float) -> bool:
    """Whether a block of another client would be refused at the Unix time `now`."""
    return len(blocks) >= BLOCKS_MAX and all(block.until > now for block in blocks.values())


def _check_block(client: str, block: Block) -> None:
    if _NETWORK.fullmatch(client) is None:
        raise InvalidCommandError("a client must be an IP address or a CIDR network")
    if not block.changed.at <= block.until <= block.changed.at + BLOCK_MAX_S:
        raise InvalidCommandError(
            f"a block must not last longer than {BLOCK_MAX_S / 86_400:.0f} days",
            "to block a client permanently, use the ip_filter plugin in the config file",
        )


def _merge_blocks(current: Mapping[str, Block], saved: Mapping[str, Block], at: float) -> dict[str, Block]:
    """Add a backup's unexpired blocks, so that a restore never unblocks a client."""
    blocks = dict(current)
    for client, block in saved.items():
        if block.until > at and (client not in blocks or blocks[client].until < block.until):
            blocks[client] = block
    return blocks


BLOCKS = Table(
    name="blocks",
    row_name="client block",
    row_type=Block,
    rows_max=BLOCKS_MAX,
    check_row=_check_block,
    describe_row=lambda client, block: f"client {client} is blocked until {format_time(int(block.until))}",
    restore=_merge_blocks,
)


@command_type("block-client")
class BlockClient(TableCommand):
    """
    Block an IP address or network for `duration_s` seconds. A duration of 0 removes the block.

    An existing block that expires later stays as it is.
    """

    table: ClassVar[Table[Block]] = BLOCKS

    client: str
    duration_s: float = 0.0

    def edits(self, registry: RegistryView, stamp: ChangeStamp) -> Mapping[str, Block | None]:
        """Write or remove the block, and discard expired ones."""
        blocks = BLOCKS.rows(registry)
        expired = dict.fromkeys(client for client, block in blocks.items() if block.until <= self.at)
        if self.duration_s:
            block, current = Block(self.at + self.duration_s, changed=stamp), blocks.get(self.client)
            if current is not None and self.at < block.until <= current.until:
                return {self.client: current}  # Without other edits, the registry is unchanged.
            return {**expired, self.client: block}
        if self.client not in blocks or self.client in expired:
            raise RefusalError(
                RefusalCode.NOT_FOUND,
                f"no block exists for exactly {truncate_for_error(self.client)}",
                "run `lb client list` to see the blocked addresses and networks",
            )
        return {**expired, self.client: None}

    def describe(self, reply: Reply, registry: RegistryView) -> str:
        block = BLOCKS.rows(registry).get(self.client)
        if block is None:  # The block of a network may still apply to the client.
            return f"the block of client {self.client} was removed"
        return BLOCKS.describe_row(self.client, block)
