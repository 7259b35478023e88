"""
Converts a data directory of an earlier format, so that a crash at any point loses nothing.

`plan_conversion` only reads. The old files are then copied to `format-N/`, with their replacements in its
subdirectory `new/`. That directory appears by one rename, and replacing `node.json` then commits the
conversion. What follows only renames and deletes files, and the next start repeats it while `new/` exists.
"""

import logging
import shlex
import shutil
from contextlib import suppress
from dataclasses import field
from itertools import count
from pathlib import Path
from typing import Any, Final

from lb.cluster.conversion.election import Ballot, Candidate, ConvertedLog
from lb.cluster.conversion.replay import LastGood, replay_log
from lb.cluster.conversion.steps import MALFORMED, Conversion
from lb.cluster.log.last_known_good import NO_POSITION
from lb.config.source.rollout import ROLLOUT_FILE
from lb.errors import AccordError, StartError, error_reason
from lb.registry.serialize import to_dict
from lb.registry.state import Registry, registry_from_dict
from lb.storage.atomic_file import (
    AtomicFileIo,
    CorruptFileError,
    decode_checksummed,
    encode_checksummed,
    read_state_file,
)
from lb.storage.data_dir import (
    CONVERTED_LOG_FILE,
    DIRECTORY_MODE,
    IDENTITY_FILE,
    LAST_APPLIED_FILE,
    LAST_GOOD_FILE,
    NODE_FILE,
    log_formats,
    oldest_format,
)
from lb.storage.data_format import DATA_FORMAT
from lb.storage.filesystem import RealFileSystem
from lb.storage.recovery import LOG_DIRECTORY, RESERVE_FILE, NoLogError, RecoveredState, read_log
from lb.storage.wal import CorruptLog
from lb.support.fast_dataclass import dataclass

log = logging.getLogger(__name__)

KEPT_PREFIX: Final = "format-"
STAGING_DIRECTORY: Final = "conversion.tmp"
NEW_DIRECTORY: Final = "new"
# Only the format number of these files has changed.
UNCHANGED_FILES: Final = (NODE_FILE, "quic-reset-key.json", "stopped-members.json", "pending-restore.json")
OLD_LAST_APPLIED_FILE: Final = "file-memory.json"
OLD_DNS_CACHE_FILE: Final = "names.json"
DNS_CACHE_FILE: Final = "dns-cache.json"
VERSIONED_FILES: Final = (
    *UNCHANGED_FILES,
    IDENTITY_FILE,
    LAST_GOOD_FILE,
    LAST_APPLIED_FILE,
    OLD_LAST_APPLIED_FILE,
)
# Going back removes these files, which may have a later format. The directory may also have the operator's.
REMOVED_TO_GO_BACK: Final = (
    *UNCHANGED_FILES,
    IDENTITY_FILE,
    LAST_GOOD_FILE,
    LAST_APPLIED_FILE,
    DNS_CACHE_FILE,
    "last-config.json",
    "listener-certificates.json",
    "notifications.json",
    ROLLOUT_FILE,
)

Files = dict[str, tuple[int, Any]]  # The format and the body, by name.


@dataclass(slots=True)
class Plan:
    """
    The changes to a data directory.

    Attributes:
        kept: The old files, by name. A JSON file without a replacement in `new` leaves the directory.
        new: The new files, by their path in the directory.
        replaces_log: The old log is moved aside.
    """

    kept: dict[str, bytes] = field(default_factory=dict)
    new: dict[str, bytes] = field(default_factory=dict)
    replaces_log: bool = False

    def write(self, name: str, body: Any) -> None:
        """Add a file in the current format."""
        self.new[name] = encode_checksummed(DATA_FORMAT, body)


def convert_data_dir(directory: Path, disk: AtomicFileIo | None = None) -> None:
    """Convert a locked data directory if it needs that, or finish an interrupted conversion."""
    disk = disk or AtomicFileIo()
    try:
        for unfinished in sorted(directory.glob(f"{KEPT_PREFIX}*/{NEW_DIRECTORY}")):
            if (unfinished / NODE_FILE).exists():
                # Nothing was replaced yet, so the old version may have run since, and the plan is made again.
                disk.rename(unfinished.parent, directory / STAGING_DIRECTORY)
            else:
                _install(unfinished.parent, disk)
        if (version := oldest_format(directory)) < DATA_FORMAT:
            _install(_stage(directory, version, plan_conversion(directory), disk), disk)
    except OSError as error:
        raise StartError(
            f"cannot convert data_dir {directory} to format {DATA_FORMAT}: {error_reason(error)}; "
            "no data is lost",
            "free disk space or repair the disk, and start this instance again",
        ) from error


def plan_conversion(directory: Path) -> Plan:
    """Decide all changes without making any. Raise StartError if the old data cannot be converted."""
    try:
        return _plan(directory)
    except CorruptLog as error:
        raise StartError(
            f"cannot convert data_dir {directory}, so nothing was changed: {error.message}",
            "move raft/ out of the data_dir and start again; the instance then continues with "
            "last-good.json, or with the registry of the other members",
        ) from error
    except (AccordError, *MALFORMED) as error:
        reason = error.message if isinstance(error, AccordError) else repr(error)
        raise StartError(
            f"cannot convert data_dir {directory}, so nothing was changed: {reason}",
            "run `lb backup` with the version that wrote it, and restore the backup into an empty data_dir",
        ) from error


def _plan(directory: Path) -> Plan:
    plan, files = Plan(), Files()
    for name in VERSIONED_FILES:
        with suppress(FileNotFoundError, CorruptFileError):  # A damaged file's owner reports it.
            content = read_state_file(directory / name)
            files[name] = decode_checksummed(content)
            if files[name][0] < DATA_FORMAT:
                plan.kept[name] = content
    with suppress(FileNotFoundError):
        cache = read_state_file(directory / OLD_DNS_CACHE_FILE)
        plan.kept[OLD_DNS_CACHE_FILE] = plan.new[DNS_CACHE_FILE] = cache
    with suppress(FileNotFoundError):  # The old version may be unable to start with a later rollout.
        plan.kept[ROLLOUT_FILE] = read_state_file(directory / ROLLOUT_FILE)
    for name in plan.kept.keys() & UNCHANGED_FILES:
        plan.write(name, files[name][1])
    registry = _plan_registry(directory, files, plan)
    for name in sorted(plan.kept.keys() & {OLD_LAST_APPLIED_FILE, LAST_APPLIED_FILE}):
        conversion, records = Conversion(files[name][0]), files[name][1].items()
        body = {key: conversion.applied_record(each, registry.applied_list(key)) for key, each in records}
        plan.write(LAST_APPLIED_FILE, body)
    return plan


def _plan_registry(directory: Path, files: Files, plan: Plan) -> Registry:
    """Plan `last-good.json`, `member.json` and the log, and return the converted registry."""
    last_good, identity = None, {}
    if LAST_GOOD_FILE in files:
        version, body = files[LAST_GOOD_FILE]
        body = Conversion(version).last_good(body)
        last_good = LastGood(registry_from_dict(body["registry"]), tuple(body["position"]))
        if LAST_GOOD_FILE in plan.kept:
            plan.write(LAST_GOOD_FILE, body)
    if IDENTITY_FILE in files:
        identity = Conversion(files[IDENTITY_FILE][0]).identity(files[IDENTITY_FILE][1])
    formats = list(log_formats(directory))
    plan.replaces_log = min(formats) < DATA_FORMAT if formats else IDENTITY_FILE in plan.kept
    recovered = None
    if plan.replaces_log and identity.get("stage", "member") == "member":  # Otherwise the log is unfinished.
        with suppress(NoLogError):
            path = str(directory / LOG_DIRECTORY)
            recovered = read_log(RealFileSystem(), path, ignore_sync_failure=True).recovered
    if recovered is None or recovered.data is None:
        if IDENTITY_FILE in plan.kept:  # The member of a cluster in an external store keeps its ID.
            plan.write(IDENTITY_FILE, identity)
        return last_good.registry if last_good else Registry(id="")
    later = (each for each in recovered.entries if each.index > recovered.snapshot.index)
    committed, registry = replay_log(recovered.data, later, last_good, recovered.hard.commit)
    plan.write(LAST_GOOD_FILE, {"registry": to_dict(registry), "position": NO_POSITION})
    name = files[NODE_FILE][1]["name"] if NODE_FILE in files else ""
    is_intact = not identity.get("halt_reason") and not _has_lost_entries(recovered, last_good)
    converted = _describe_log(recovered, committed, registry, name, is_intact=is_intact)
    plan.write(f"{LOG_DIRECTORY}/{CONVERTED_LOG_FILE}", to_dict(converted))
    return registry


def _last_entry(recovered: RecoveredState) -> tuple[int, int]:
    """Return the term and the index of a log's last entry."""
    positions = ((each.term, each.index) for each in recovered.entries[-1:])
    return max([(recovered.snapshot.term, recovered.snapshot.index), *positions])


def _has_lost_entries(recovered: RecoveredState, last_good: LastGood | None) -> bool:
    if last_good is None or recovered.identity.member not in last_good.registry.members:
        return False
    kind, index, term = last_good.position
    return kind == "log" and (term, index) > _last_entry(recovered)


def _describe_log(
    recovered: RecoveredState, committed: Registry, registry: Registry, name: str, *, is_intact: bool
) -> ConvertedLog:
    member, members = recovered.identity.member, registry.members
    record = members.get(member) or committed.members.get(member)
    name, address = (record.name, record.address) if record else (name, "")
    own = Candidate(member, name, address, *_last_entry(recovered))
    return ConvertedLog(
        Ballot(registry.id, own, own, is_intact),
        voters={each.name: each.id for each in members.values() if each.voter},
        addresses={each.name: each.address for each in members.values() if each.id != member},
        is_removed=member in committed.removed_members,
    )


def _stage(directory: Path, version: int, plan: Plan, disk: AtomicFileIo) -> Path:
    """Write the directory that keeps the old files, and return its path."""
    staging = directory / STAGING_DIRECTORY
    new = staging / NEW_DIRECTORY
    if staging.exists():
        shutil.rmtree(staging)
    directories = [staging, new, *[new / LOG_DIRECTORY] * plan.replaces_log]
    for each in directories:
        each.mkdir(DIRECTORY_MODE)
    for parent, files in ((staging, plan.kept), (new, plan.new)):
        for name, content in files.items():
            disk.write(parent / name, content)
    for each in directories:
        disk.sync_directory(each)
    # An operator who went back in another way may have left the directory of an earlier conversion.
    names = (f"{KEPT_PREFIX}{version}" + (f".{number}" if number > 1 else "") for number in count(1))
    kept = next(directory / name for name in names if not (directory / name).exists())
    disk.rename(staging, kept)
    disk.sync_directory(directory)
    return kept


def _install(kept: Path, disk: AtomicFileIo) -> None:
    """Replace the old files with those in `kept/new/`. Each step can be repeated."""
    directory, new = kept.parent, kept / NEW_DIRECTORY
    # An old version that is started after a crash must refuse the directory, and it reads this file first.
    if (new / NODE_FILE).exists():
        disk.rename(new / NODE_FILE, directory / NODE_FILE)
        disk.sync_directory(directory)
    if (new / LOG_DIRECTORY).exists() and (directory / LOG_DIRECTORY).exists():
        disk.rename(directory / LOG_DIRECTORY, kept / LOG_DIRECTORY)
        disk.sync_directory(kept)
    for each in sorted(new.iterdir()):
        disk.rename(each, directory / each.name)
    for each in sorted(kept.glob("*.json")):
        if disk.read(directory / each.name) == disk.read(each):  # It has no replacement.
            disk.remove(directory / each.name)
    disk.remove(kept / LOG_DIRECTORY / RESERVE_FILE)  # The new log needs this space, and it holds no data.
    disk.sync_directory(directory)
    new.rmdir()
    disk.sync_directory(kept)
    log.warning(
        "converted data_dir to format %d, and kept the old files in %s; to go back, which loses later "
        "changes, stop this instance and every other converted member, run `%s`, and start the old version; "
        "for a cluster, see docs/guides/upgrading.md#go-back-to-the-older-release",
        DATA_FORMAT,
        kept,
        _command_to_go_back(kept),
    )


def _command_to_go_back(kept: Path) -> str:
    """
    Return a shell command that puts the old files back.

    It deletes nothing unless `kept` exists, and uses it up, so that it cannot undo later changes by accident.
    """
    return (
        f"cd {shlex.quote(str(kept))} && cd .. && rm -rf {LOG_DIRECTORY} {' '.join(REMOVED_TO_GO_BACK)} "
        f"&& mv {kept.name}/* . && rmdir {kept.name}"
    )
