"""
A member's persistent identity and log directory in data_dir.

`member.json` holds the member ID that this instance has or has chosen. `raft/` holds the log and
votes recorded under that ID. An ID is stored before any peer learns it, and is reused for joining
only if no log was ever created under it. A member that lost its log may have forgotten a vote, so
it gets a new ID.
"""

from __future__ import annotations

import logging
import secrets
from contextlib import closing
from dataclasses import dataclass, field, replace
from enum import Enum
from pathlib import Path

from lb.cluster.state_machine import StateMachine, decode_state, encode_state
from lb.errors import AccordError, StartError, reason_of
from lb.raft.messages import NOBODY, ConfState, HardState, Persist, SnapMeta, Snapshot
from lb.registry import Registry
from lb.storage.atomic_file import DamagedError, Disk, UnsettledError, seal, unseal
from lb.storage.filesystem import FileSystem, RealFileSystem
from lb.storage.log_store import Sizes, Storage
from lb.storage.recovery import (
    CONDEMNED_FILE,
    LOG_DIRECTORY,
    Recovered,
    read_log,
    segment_files,
)
from lb.storage.snapshot_file import snapshot_position
from lb.storage.wal import DamagedLog, Identity

log = logging.getLogger(__name__)

SEAT_FILE = "member.json"
SEAT_FORMAT = 1
GROUP_BYTES = 16
MEMBERS_MAX = 1 << 53  # Keeps IDs exact in JSON parsers that use doubles.
SIZES = Sizes(segment=4 << 20, reserve=16 << 20)

FIRST = (1, 1)  # Index and term of a new cluster's initial snapshot.


class MemberStage(Enum):
    """An instance's progress towards membership."""

    JOINING = "joining"  # The ID is chosen, but no log exists yet.
    FOUNDING = "founding"  # The log is being created, and no peer knows of the cluster yet.
    MEMBER = "member"


@dataclass(frozen=True, slots=True)
class MemberIdentity:
    """
    A cluster ID and member ID. `group` is empty until the cluster is known.

    `stopped`, if set, explains why the member must not resume its log and how to fix that. It is
    ignored in comparisons.
    """

    group: str
    member: int
    standing: MemberStage
    stopped: str = field(default="", compare=False)


def new_group() -> str:
    """Return a random cluster ID."""
    return secrets.token_hex(GROUP_BYTES)


def new_member() -> int:
    """Return a random, non-zero member ID."""
    return secrets.randbelow(MEMBERS_MAX - 1) + 1


class IdentityFiles:
    """Manages `member.json` and `raft/`. Calls block, so use a thread except at startup."""

    def __init__(
        self, data_dir: str | Path, files: FileSystem | None = None, disk: Disk | None = None
    ) -> None:
        self._folder = Path(data_dir).absolute()
        self._path = self._folder / SEAT_FILE
        self.log_path = str(self._folder / LOG_DIRECTORY)
        self._files = files or RealFileSystem()
        self._disk = disk or Disk()

    @property
    def has_log(self) -> bool:
        """Whether any log data exists. Reserved space and copies do not count."""
        names = self._files.list_directory(self.log_path)
        return bool(segment_files(names)) or any(
            name == CONDEMNED_FILE or snapshot_position(name) for name in names
        )

    def read(self) -> MemberIdentity | None:
        """Return the stored identity, or None if there is none. Raise StartError if unreadable."""
        try:
            data = self._disk.read(self._path)
            if data is None:
                return None
            _, body = unseal(data)
            standing, stopped = MemberStage(body["standing"]), str(body["stopped"])
            return MemberIdentity(body["group"], body["member"], standing, stopped)
        except (OSError, DamagedError, KeyError, TypeError, ValueError) as error:
            raise StartError(
                f"cannot load {self._path}: {reason_of(error)}",
                f"remove that file and {self.log_path}; this instance then rejoins with a new "
                "member ID",
            ) from error

    def write(self, identity: MemberIdentity) -> None:
        """Store the identity durably, or raise StartError."""
        body = {
            "group": identity.group,
            "member": identity.member,
            "standing": identity.standing.value,
            "stopped": identity.stopped,
        }
        try:
            self._disk.replace(self._path, seal(SEAT_FORMAT, body))
        except (OSError, UnsettledError) as error:
            raise StartError(
                f"cannot write {self._path}: {reason_of(error)}",
                "check that node.data_dir is writable and on a working disk with free space",
            ) from error

    def stop(self, identity: MemberIdentity, why: str) -> MemberIdentity:
        """Record that this member must not resume. A write error is only logged."""
        identity = replace(identity, stopped=why)
        try:
            self.write(identity)
        except StartError as error:
            log.error(
                "cannot record on disk that this member has halted, so after a restart it"
                " will try to take part in the cluster again: %s",
                error.brief,
            )
        return identity

    def of_log(self) -> MemberIdentity:
        """Recreate a missing `member.json` from the identity stored in the log."""
        identity = _identity_of(read_log(self._files, self.log_path).recovered.identity)
        self.write(identity)
        return identity

    def open(self, identity: MemberIdentity) -> tuple[Storage, Recovered]:
        """
        Open the member's existing log.

        Raises:
            NoLogError, StartError: See `Storage.open`.
            DamagedLog: The log is damaged, or was copied from another member.
        """
        storage, recovered = Storage.open(self._files, self.log_path, SIZES)
        ours = _identity_of(recovered.identity)
        if ours != identity:
            storage.close()
            raise DamagedLog(
                self.log_path,
                0,
                f"the Raft log belongs to member {ours.member:x} of cluster {ours.group}, but "
                f"{self._path} identifies this instance as member {identity.member:x} of cluster "
                f"{identity.group}",
            )
        return storage, recovered

    def salvage(self) -> Registry | None:
        """
        Rebuild the registry from a log that must not be resumed. Return None if it is unreadable.

        Data synced before a failed fsync is durable. All committed entries are applied. If this
        member is the only voter, later entries are applied too, whether acknowledged or not.
        """
        try:
            recovered = read_log(self._files, self.log_path, condemned=True).recovered
            if recovered.data is None:
                return None
            machine = StateMachine(decode_state(recovered.data))
            own = recovered.identity.member
            for entry in recovered.entries:
                voters = {id_ for id_, each in machine.registry.members.items() if each.voter}
                if entry.index > recovered.snapshot.index and (
                    entry.index <= recovered.hard.commit or voters == {own}
                ):
                    machine.apply(entry)
        except (OSError, AccordError) as error:
            log.warning("cannot recover any data from %s: %s", self.log_path, reason_of(error))
            return None
        return machine.registry

    def found(self, group: str, registry: Registry, member: int) -> MemberIdentity:
        """
        Create the log of a new single-member cluster whose state is `registry`.

        The log starts with a snapshot, so that every member that joins later receives a snapshot
        that includes the membership.
        """
        identity = MemberIdentity(group, member, MemberStage.FOUNDING)
        self.write(identity)
        index, term = FIRST
        meta = SnapMeta(index, term, ConfState(frozenset({member})))
        hard = HardState(term, NOBODY, index)
        with closing(self._create(identity, ConfState(frozenset({member})))) as storage:
            storage.put_snapshot(Snapshot(meta, encode_state(registry)))
            storage.write([Persist(1, hard, (), meta, True, ())])
        identity = replace(identity, standing=MemberStage.MEMBER)
        self.write(identity)
        return identity

    def join(self, identity: MemberIdentity) -> MemberIdentity:
        """Create the empty log of a newly added member. The leader replicates the contents."""
        self._create(identity, ConfState()).close()
        identity = replace(identity, standing=MemberStage.MEMBER)
        self.write(identity)
        return identity

    def settle(self, identity: MemberIdentity) -> None:
        """Store the identity for an external store, and move any embedded log aside."""
        self.write(identity)
        if self.has_log:
            log.info(
                "the cluster state is now in an external store, so this instance's Raft log was "
                "moved to %s",
                self.set_aside("moved"),
            )

    def set_aside(self, why: str) -> str:
        """Rename the log directory with the suffix `.{why}-N`, and return its new path."""
        for number in range(1, 1000):
            aside = f"{self.log_path}.{why}-{number}"
            if not self._files.exists(aside):
                self._files.rename(self.log_path, aside)
                self._files.sync_directory(str(self._folder))
                return aside
        raise StartError(
            f"there are too many old Raft log directories next to {self.log_path}",
            "remove the old directories",
        )

    def put_back(self, aside: str, identity: MemberIdentity) -> None:
        """Undo `set_aside`, discarding any log that was created since."""
        self.discard_unfinished()
        self._files.rename(aside, self.log_path)
        self._files.sync_directory(str(self._folder))
        self.write(identity)

    def discard_unfinished(self) -> None:
        """Delete a log whose creation was interrupted. Nothing in it was ever acknowledged."""
        for name in self._files.list_directory(self.log_path):
            self._files.unlink(f"{self.log_path}/{name}")

    def _create(self, identity: MemberIdentity, conf: ConfState) -> Storage:
        of_log = Identity(bytes.fromhex(identity.group), identity.member)
        return Storage.create(self._files, self.log_path, of_log, conf, SIZES)


def _identity_of(identity: Identity) -> MemberIdentity:
    return MemberIdentity(identity.group.hex(), identity.member, MemberStage.MEMBER)
