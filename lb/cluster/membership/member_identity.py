"""
A member's persistent identity and log directory in data_dir.

`member.json` holds the member ID that this instance has or has chosen. `raft/` holds the log and
votes recorded under that ID. An ID is stored before any peer learns it, and is reused for joining
only if no log was ever created under it. A member that lost its log may have forgotten a vote, so
it gets a new ID.
"""

import logging
import secrets
from contextlib import closing, suppress
from dataclasses import field, replace
from enum import Enum
from pathlib import Path

from lb.cluster.conversion.election import ConvertedLog
from lb.cluster.log.state_machine import StateMachine, decode_state, encode_state
from lb.errors import AccordError, StartError, error_reason
from lb.raft.messages import NO_MEMBER, ConfState, HardState, PersistRequest, SnapMeta, Snapshot
from lb.registry.serialize import from_dict, to_dict
from lb.registry.state import Registry
from lb.storage.atomic_file import AtomicFileIo, CorruptFileError, NotDurableError, encode_checksummed
from lb.storage.data_dir import CONVERTED_LOG_FILE, IDENTITY_FILE
from lb.storage.data_format import DATA_FORMAT
from lb.storage.filesystem import FileSystem, RealFileSystem
from lb.storage.log_store import LogStore, PreallocSizes
from lb.storage.recovery import (
    LOG_DIRECTORY,
    SYNC_FAILURE_FILE,
    RecoveredState,
    filter_segment_names,
    read_log,
)
from lb.storage.snapshot_file import parse_snapshot_name
from lb.storage.wal import CorruptLog, LogIdentity
from lb.support.fast_dataclass import dataclass

log = logging.getLogger(__name__)

CLUSTER_ID_BYTES = 16
MEMBER_ID_MAX = 1 << 53  # Keeps IDs exact in JSON parsers that use doubles.
SIZES = PreallocSizes(segment=4 << 20, reserve=16 << 20)

INITIAL_POSITION = (1, 1)  # Index and term of a new cluster's initial snapshot.


class MemberStage(Enum):
    """An instance's progress towards membership."""

    JOINING = "joining"  # The ID is chosen, but no log exists yet.
    BOOTSTRAPPING = "bootstrapping"  # The log is being created, and no peer knows of the cluster yet.
    MEMBER = "member"


@dataclass(frozen=True, slots=True)
class MemberIdentity:
    """
    A cluster ID and member ID. `cluster` is empty until the cluster is known.

    `halt_reason`, if set, explains why the member must not resume its log and how to fix that. It
    is ignored in comparisons.
    """

    cluster: str
    member: int
    stage: MemberStage
    halt_reason: str = field(default="", compare=False)


def new_cluster_id() -> str:
    """Return a random cluster ID."""
    return secrets.token_hex(CLUSTER_ID_BYTES)


def new_member_id() -> int:
    """
    Return a random, non-zero member ID.

    A member that has lost its log needs a new ID, because with the old one it could vote twice in a term.
    """
    return secrets.randbelow(MEMBER_ID_MAX - 1) + 1


class IdentityAndLogFiles:
    """Manages `member.json` and `raft/`. Calls block, so use a thread except at startup."""

    def __init__(
        self, data_dir: str | Path, files: FileSystem | None = None, disk: AtomicFileIo | None = None
    ) -> None:
        self._directory = Path(data_dir).absolute()
        self._path = self._directory / IDENTITY_FILE
        self.log_path = str(self._directory / LOG_DIRECTORY)
        self._converted_path = Path(self.log_path, CONVERTED_LOG_FILE)
        self._files = files or RealFileSystem()
        self._disk = disk or AtomicFileIo()

    @property
    def has_log(self) -> bool:
        """Whether any log data exists. Reserved space and copies do not count."""
        names = self._files.list_directory(self.log_path)
        return bool(filter_segment_names(names)) or any(
            name == SYNC_FAILURE_FILE or parse_snapshot_name(name) for name in names
        )

    def read(self) -> MemberIdentity | None:
        """Return the stored identity, or None if there is none. Raise StartError if unreadable."""
        try:
            body = self._disk.read_checksummed(self._path, DATA_FORMAT)
            if body is None:
                return None
            stage, halt_reason = MemberStage(body["stage"]), str(body["halt_reason"])
            return MemberIdentity(body["cluster"], body["member"], stage, halt_reason)
        except (OSError, CorruptFileError, KeyError, TypeError, ValueError) as error:
            raise StartError(
                f"cannot load {self._path}: {error_reason(error)}",
                f"remove that file and {self.log_path}; this instance then rejoins with a new member ID",
            ) from error

    def write(self, identity: MemberIdentity) -> None:
        """Store the identity durably, or raise StartError."""
        self._write(self._path, identity)
        if identity.stage is MemberStage.MEMBER:
            with suppress(OSError):  # It is not read while there is a log.
                self._disk.remove(self._converted_path)

    def read_converted_log(self) -> ConvertedLog | None:
        """Return what remains of a converted log, if this instance has not joined a cluster since."""
        try:
            body = self._disk.read_checksummed(self._converted_path, DATA_FORMAT)
            return None if body is None else from_dict(ConvertedLog, body)
        except (OSError, CorruptFileError, KeyError, TypeError, ValueError) as error:
            raise StartError(
                f"cannot load {self._converted_path}: {error_reason(error)}",
                "remove that file once the other members have formed the cluster again",
            ) from error

    def write_converted_log(self, converted: ConvertedLog) -> None:
        """Store it durably, or raise StartError."""
        self._write(self._converted_path, to_dict(converted))

    def _write(self, path: Path, body: object) -> None:
        try:
            self._disk.replace(path, encode_checksummed(DATA_FORMAT, body))
        except (OSError, NotDurableError) as error:
            raise StartError(
                f"cannot write {path}: {error_reason(error)}",
                "check that instance.data_dir is writable and on a working disk with free space",
            ) from error

    def record_halt(self, identity: MemberIdentity, reason: str) -> MemberIdentity:
        """Record that this member must not resume. A write error is only logged."""
        identity = replace(identity, halt_reason=reason)
        try:
            self.write(identity)
        except StartError as error:
            log.error(
                "cannot record on disk that this member has halted, so after a restart it"
                " will try to take part in the cluster again: %s",
                error.summary,
            )
        return identity

    def recover_identity_from_log(self) -> MemberIdentity:
        """Recreate a missing `member.json` from the identity stored in the log."""
        identity = _to_member_identity(read_log(self._files, self.log_path).recovered.identity)
        self.write(identity)
        return identity

    def open_log(self, identity: MemberIdentity) -> tuple[LogStore, RecoveredState]:
        """
        Open the member's existing log.

        Raises:
            NoLogError, StartError: See `LogStore.open`.
            CorruptLog: The log is damaged, or was copied from another member.
        """
        storage, recovered = LogStore.open(self._files, self.log_path, SIZES)
        stored = _to_member_identity(recovered.identity)
        if stored != identity:
            storage.close()
            raise CorruptLog(
                self.log_path,
                0,
                f"the cluster log belongs to member {stored.member:x} of cluster {stored.cluster}, but "
                f"{self._path} identifies this instance as member {identity.member:x} of cluster "
                f"{identity.cluster}",
            )
        return storage, recovered

    def salvage_registry(self) -> Registry | None:
        """
        Rebuild the registry from a log that must not be resumed. Return None if it is unreadable.

        Data synced before a failed fsync is durable. All committed entries are applied. If this
        member is the only voter, later entries are applied too, whether acknowledged or not.
        """
        try:
            recovered = read_log(self._files, self.log_path, ignore_sync_failure=True).recovered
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
            log.warning("cannot recover any data from %s: %s", self.log_path, error_reason(error))
            return None
        return machine.registry

    def create_bootstrap_log(self, cluster: str, registry: Registry, member: int) -> MemberIdentity:
        """
        Create the log of a new single-member cluster whose state is `registry`.

        The log starts with a snapshot, so that every member that joins later receives a snapshot
        that includes the membership.
        """
        identity = MemberIdentity(cluster, member, MemberStage.BOOTSTRAPPING)
        self.write(identity)
        index, term = INITIAL_POSITION
        meta = SnapMeta(index, term, ConfState(frozenset({member})))
        hard = HardState(term, NO_MEMBER, index)
        with closing(self._create_storage(identity, ConfState(frozenset({member})))) as storage:
            storage.put_snapshot(Snapshot(meta, encode_state(registry)))
            storage.write([PersistRequest(1, hard, (), meta, True, ())])
        identity = replace(identity, stage=MemberStage.MEMBER)
        self.write(identity)
        return identity

    def create_empty_log(self, identity: MemberIdentity) -> MemberIdentity:
        """Create the empty log of a newly added member. The leader replicates the contents."""
        self._create_storage(identity, ConfState()).close()
        identity = replace(identity, stage=MemberStage.MEMBER)
        self.write(identity)
        return identity

    def switch_to_store(self, identity: MemberIdentity) -> None:
        """Store the identity for an external store, and move any embedded log aside."""
        self.write(identity)
        if self.has_log:
            log.info(
                "the registry is now in an external store, so this instance's cluster log was moved to %s",
                self.move_log_aside("migrated"),
            )

    def move_log_aside(self, suffix: str) -> str:
        """Rename the log directory with the suffix `.{suffix}-N`, and return its new path."""
        for number in range(1, 1000):
            backup_path = f"{self.log_path}.{suffix}-{number}"
            if not self._files.exists(backup_path):
                self._files.rename(self.log_path, backup_path)
                self._files.sync_directory(str(self._directory))
                return backup_path
        raise StartError(
            f"there are too many old cluster log directories next to {self.log_path}",
            "remove the old directories",
        )

    def restore_moved_log(self, backup_path: str, identity: MemberIdentity) -> None:
        """Undo `move_log_aside`, discarding any log that was created since."""
        self.discard_unfinished_log()
        self._files.rename(backup_path, self.log_path)
        self._files.sync_directory(str(self._directory))
        self.write(identity)

    def discard_unfinished_log(self) -> None:
        """Delete a log whose creation was interrupted. Nothing in it was ever acknowledged."""
        for name in self._files.list_directory(self.log_path):
            if name != CONVERTED_LOG_FILE:
                self._files.unlink(f"{self.log_path}/{name}")

    def _create_storage(self, identity: MemberIdentity, conf: ConfState) -> LogStore:
        log_identity = LogIdentity(bytes.fromhex(identity.cluster), identity.member)
        return LogStore.create(self._files, self.log_path, log_identity, conf, SIZES)


def _to_member_identity(identity: LogIdentity) -> MemberIdentity:
    return MemberIdentity(identity.cluster.hex(), identity.member, MemberStage.MEMBER)
