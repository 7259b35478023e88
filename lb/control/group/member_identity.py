"""A member's place in its group, as its data_dir has it: who it is, and its log.

`member.json` says which id this instance has, or has chosen. The log under `raft/` says what it
has promised under that id. An id is written down before anybody is told of it, and used again
only while no log has ever been begun under it: whoever lost its log may have lost a vote, and
gets another id.
"""

from __future__ import annotations

import logging
import secrets
from contextlib import closing
from dataclasses import dataclass, field, replace
from enum import Enum
from pathlib import Path

from lb.control.group.state_machine import StateMachine, decode_state, encode_state
from lb.control.storage.atomic_file import DamagedError, Disk, UnsettledError, seal, unseal
from lb.control.storage.filesystem import FileSystem, RealFileSystem
from lb.control.storage.recovery import (
    CONDEMNED_FILE,
    LOG_DIRECTORY,
    Recovered,
    read_log,
    segment_files,
)
from lb.control.storage.snapshot_file import snapshot_position
from lb.control.storage.storage import Sizes, Storage
from lb.control.storage.wal import DamagedLog, Identity
from lb.errors import AccordError, StartError, reason_of
from lb.raft.messages import NOBODY, ConfState, HardState, Persist, SnapMeta, Snapshot
from lb.registry import Registry

log = logging.getLogger(__name__)

SEAT_FILE = "member.json"
SEAT_FORMAT = 1
GROUP_BYTES = 16
MEMBERS_MAX = 1 << 53  # Ids stay whole numbers in every JSON reader.
SIZES = Sizes(segment=4 << 20, reserve=16 << 20)

FIRST = (1, 1)  # Index and term of the snapshot that every group begins with.


class MemberStage(Enum):
    """How far a member has come."""

    JOINING = "joining"  # The id is chosen; no log has been begun.
    FOUNDING = "founding"  # The log is being begun, and nobody knows of the group.
    MEMBER = "member"


@dataclass(frozen=True, slots=True)
class MemberIdentity:
    """
    Which member of which group; `group` is empty while that is not known.

    `stopped` says why it must not go on with its log, and what to do; it is no part of who it is.
    """

    group: str
    member: int
    standing: MemberStage
    stopped: str = field(default="", compare=False)


def new_group() -> str:
    """Return a fresh id for a group."""
    return secrets.token_hex(GROUP_BYTES)


def new_member() -> int:
    """Return a fresh id for a member."""
    return secrets.randbelow(MEMBERS_MAX - 1) + 1


class IdentityFiles:
    """What of a data_dir is a member's. Blocks; not for the loop but at a start."""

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
        """Whether there is anything of a log; room that was kept for one, or a copy, is nothing."""
        names = self._files.list_directory(self.log_path)
        return bool(segment_files(names)) or any(
            name == CONDEMNED_FILE or snapshot_position(name) for name in names
        )

    def read(self) -> MemberIdentity | None:
        """Return it; None if there has been none. StartError: it can't be told."""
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
        """Keep it, for sure."""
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
        """Keep that this member must not go on, as far as the disk lets us."""
        identity = replace(identity, stopped=why)
        try:
            self.write(identity)
        except StartError as error:
            log.error(
                "cannot record that this member has stopped, so a restart will not detect it: %s",
                error.brief,
            )
        return identity

    def of_log(self) -> MemberIdentity:
        """Return whose the log is, and write that down: the file that said so is gone."""
        identity = _identity_of(read_log(self._files, self.log_path).recovered.identity)
        self.write(identity)
        return identity

    def open(self, identity: MemberIdentity) -> tuple[Storage, Recovered]:
        """
        Go on with the log of a member. NoLogError, StartError as `Storage.open`.

        DamagedLog: as there; or it is another's, brought here from another box.
        """
        storage, recovered = Storage.open(self._files, self.log_path, SIZES)
        ours = _identity_of(recovered.identity)
        if ours != identity:
            storage.close()
            raise DamagedLog(
                self.log_path,
                0,
                f"the log belongs to member {ours.member:x} of cluster {ours.group}, but "
                f"{self._path} identifies this instance as member {identity.member:x} of cluster "
                f"{identity.group}",
            )
        return storage, recovered

    def salvage(self) -> Registry | None:
        """
        Return what a log says that nobody may go on with; None if it can't be read.

        What was synced before a sync failed is sure. That is all that was committed; and for
        whoever is its whole group also what follows, answered or not.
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
        Begin a group of which this instance is the only member, with what `registry` holds.

        It begins with a snapshot, so that whoever joins later is sent one, members and all.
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
        """Begin the log of a member that a group has taken in; the leader sends it the rest."""
        self._create(identity, ConfState()).close()
        identity = replace(identity, standing=MemberStage.MEMBER)
        self.write(identity)
        return identity

    def settle(self, identity: MemberIdentity) -> None:
        """Be this member by way of a store. A log of our own is of no more use."""
        self.write(identity)
        if self.has_log:
            log.info(
                "the embedded log is no longer used and was moved to %s", self.set_aside("moved")
            )

    def set_aside(self, why: str) -> str:
        """Move a log out of the way, that is not to be used again; return its new name."""
        for number in range(1, 1000):
            aside = f"{self.log_path}.{why}-{number}"
            if not self._files.exists(aside):
                self._files.rename(self.log_path, aside)
                self._files.sync_directory(str(self._folder))
                return aside
        raise StartError(
            f"there are too many old log directories next to {self.log_path}",
            "remove the old directories",
        )

    def put_back(self, aside: str, identity: MemberIdentity) -> None:
        """Undo `set_aside`, and whatever was begun in its place."""
        self.discard_unfinished()
        self._files.rename(aside, self.log_path)
        self._files.sync_directory(str(self._folder))
        self.write(identity)

    def discard_unfinished(self) -> None:
        """Remove a log whose beginning was cut short: nothing was promised by it."""
        for name in self._files.list_directory(self.log_path):
            self._files.unlink(f"{self.log_path}/{name}")

    def _create(self, identity: MemberIdentity, conf: ConfState) -> Storage:
        of_log = Identity(bytes.fromhex(identity.group), identity.member)
        return Storage.create(self._files, self.log_path, of_log, conf, SIZES)


def _identity_of(identity: Identity) -> MemberIdentity:
    return MemberIdentity(identity.group.hex(), identity.member, MemberStage.MEMBER)
