"""Timeouts and size limits of the consensus core."""

from lb.model import ElectionAlgorithm
from lb.support.fast_dataclass import dataclass


@dataclass(frozen=True, slots=True)
class Config:
    """The settings of one member. Times are in ticks, whose length the driver chooses."""

    id: int
    election_ticks: int = 50  # the election timeout is random, between this and twice this
    heartbeat_ticks: int = 5
    pre_vote: bool = True  # run a pre-vote, so that a partitioned member does not raise its term
    # A leader without a majority steps down, and followers of a live leader ignore vote requests.
    check_quorum: bool = True
    forward: bool = True  # forward proposals and reads to the leader
    max_entry_bytes: int = 1 << 20
    max_append_bytes: int = 1 << 20  # Maximum bytes per AppendEntries; a larger entry is sent alone.
    inflight_max: int = 256  # unacknowledged AppendEntries per follower
    inflight_bytes_max: int = 8 << 20
    uncommitted_bytes_max: int = 16 << 20
    apply_bytes_max: int = 64 << 10  # Maximum bytes per batch of entries to apply: a few hundred entries.
    pinned_bytes_max: int = 32 << 20  # log retained for followers that are receiving a snapshot
    snapshot_chunk_bytes: int = 64 << 10
    snapshot_bytes_max: int = 64 << 20
    calls_max: int = 4096  # pending proposals and reads
    persists_max: int = 128  # writes that the driver has not yet acknowledged
    election: ElectionAlgorithm = "raft"  # the election algorithm; see the `election` module

    def __post_init__(self) -> None:
        assert self.id > 0, "internal error: Raft member ID 0 is reserved"
        assert 0 < self.heartbeat_ticks < self.election_ticks, (
            "internal error: the Raft heartbeat interval must be below the election timeout"
        )
