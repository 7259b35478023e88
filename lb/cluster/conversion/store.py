"""
Converts a registry of an earlier format in an external store, in place.

The converter appends a fence, which is an entry at which every old member halts, so no old member can
acknowledge a change beyond it. It then replaces the snapshot, by compare-and-swap, with the converted state
at the first fence. A conversion that is interrupted, or that runs twice, therefore has the same result.
"""

import asyncio
from collections.abc import Sequence
from contextlib import aclosing
from dataclasses import replace
from itertools import takewhile
from typing import Final

import orjson

from lb.cluster.conversion.replay import LastGood, OldStateMachine
from lb.cluster.conversion.steps import MALFORMED, Conversion
from lb.cluster.log.state_machine import encode_state
from lb.cluster.stores.journal import EntriesCompacted, Journal, StoredSnapshot, StoreError
from lb.cluster.stores.journal_replay import Batch, BatchItem, ItemKind, JournalState, decode_entry_batches
from lb.raft.messages import NO_MEMBER
from lb.registry.codec import JSON
from lb.registry.revision_bump import revision_above_any_issued
from lb.registry.state import Registry
from lb.storage.data_format import DATA_FORMAT

FENCE_WRITER: Final = DATA_FORMAT  # A writer ID for each conversion. Those of members are random.
FENCE_ITEM: Final = BatchItem(ItemKind.COMMAND, bytes([JSON]) + b'{"kind":"convert-to-a-newer-format"}')
BATCH_NUMBER_MAX: Final = 1 << 53  # Once a writer is recorded with this number, its batches are ignored.
PAGE_TIMEOUT_S: Final = 30.0

Batches = Sequence[tuple[int, Batch]]  # Each with the position of its entry.


def has_earlier_format(snapshot: StoredSnapshot) -> bool:
    """Return whether a store's snapshot needs a conversion."""
    state = snapshot.data.partition(b"\n")[2]
    return bool(state) and 0 < state[0] < DATA_FORMAT


async def read_old_registry(journal: Journal, snapshot: StoredSnapshot, own: LastGood | None) -> Registry:
    """Return the converted registry without changing the store. Raise StoreError if that is impossible."""
    batches = await _read_batches(journal, snapshot)
    return (await asyncio.to_thread(_replay, snapshot, batches, own)).registry


async def convert_store(journal: Journal, snapshot: StoredSnapshot, own: LastGood | None, at: float) -> bool:
    """Convert the store, and return False if its snapshot has changed meanwhile. Raises StoreError."""
    batches = await _read_batches(journal, snapshot)
    if not any(batch.writer == FENCE_WRITER for _, batch in batches):
        fence = Batch(FENCE_WRITER, 1, (FENCE_ITEM,))
        await journal.append(fence.name, fence.encode())
        batches = await _read_batches(journal, snapshot)
    position, data = await asyncio.to_thread(converted_snapshot, snapshot, batches, own, at)
    return await journal.save(data, position, snapshot.version)


def converted_snapshot(
    snapshot: StoredSnapshot, batches: Batches, own: LastGood | None, at: float
) -> tuple[int, bytes]:
    """Return the position and the data of the snapshot that replaces `snapshot` and its `batches`."""
    state = _replay(snapshot, batches, own)
    position, last = batches[-1]
    old = state.snapshot().header
    # An old member may still append a batch before it reads the fence, and so may a second converter.
    writers = {*state.writers, *(batch.writer for _, batch in batches)}
    header = old | {
        "last_batch": (last.writer, last.number),
        "leader": NO_MEMBER,
        "probe_pending": False,
        "writers": [(writer, BATCH_NUMBER_MAX) for writer in sorted(writers, reverse=True)],
    }
    # Today's rules may have counted fewer revisions than the old members have issued.
    registry = replace(state.registry, revision=revision_above_any_issued(state.registry, at))
    return position, orjson.dumps(header) + b"\n" + encode_state(registry)


def _replay(snapshot: StoredSnapshot, batches: Batches, own: LastGood | None) -> JournalState:
    """Return the state before the first fence."""
    try:
        line, old = snapshot.data.split(b"\n", 1)
        machine, header = OldStateMachine(old), Conversion(old[0]).store_header(orjson.loads(line))
        state = JournalState.from_header(machine.registry, snapshot.position, header)
        state.machine = machine
        accepted = list(takewhile(lambda each: each[1].writer != FENCE_WRITER, batches))
        positions = [("store", batch.writer, batch.number) for _, batch in accepted]
        resume_at = -1
        if own is not None and own.registry.id == machine.registry.id and own.position in positions:
            resume_at = positions.index(own.position)
            machine.skip_commands()
        for number, (position, batch) in enumerate(accepted):
            state.apply_batch(position, batch)
            if own is not None and number == resume_at:
                machine.continue_from(own.registry)
    except MALFORMED as error:
        raise StoreError(
            f"cannot convert the registry in the external store: {error!r}",
            "to continue with this instance's copy, set cluster.store to a new path in the store",
        ) from error
    return state


async def _read_batches(journal: Journal, snapshot: StoredSnapshot) -> Batches:
    """Return the batches after `snapshot`, at least up to the store's current end."""
    end, batches = await journal.last_position(), list[tuple[int, Batch]]()
    position = snapshot.position
    try:
        async with aclosing(journal.entries(position)) as pages:
            while position < end:
                for entry in await asyncio.wait_for(anext(pages), PAGE_TIMEOUT_S):
                    if entry.position > position:
                        position = entry.position
                        batches += [(position, each) for each in decode_entry_batches(entry.data)]
    except EntriesCompacted, TimeoutError:
        raise StoreError(
            "cannot read the entries of the external store in order to convert them", "check the store's log"
        ) from None
    return batches
