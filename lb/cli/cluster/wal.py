"""`lb wal`: verify or print a member's write-ahead log, without modifying it."""

from typing import Any

import click

from lb.cli.toolkit.groups import SuggestingCommandGroup
from lb.cli.toolkit.options import output_option
from lb.cli.toolkit.output import echo, echo_err, print_json, print_result, wants_json
from lb.errors import OperatorError
from lb.raft.messages import ConfState, Entry, HardState
from lb.storage.filesystem import FileSystem, RealFileSystem
from lb.storage.recovery import (
    LOG_DIRECTORY,
    LogContents,
    NoLogError,
    filter_segment_names,
    read_file,
    read_log,
)
from lb.storage.snapshot_file import decode_snapshot, parse_snapshot_name
from lb.storage.wal import (
    CorruptLog,
    Frame,
    Record,
    Segment,
    SnapshotMark,
    decode_segment_header,
    read_frames,
)


@click.group("wal", cls=SuggestingCommandGroup)
def wal() -> None:
    """Verify or print a member's write-ahead log (WAL).

    These commands read the cluster log from disk and never modify it. DIR is a data_dir, or the log
    directory inside it.

    \b
    Examples:
      lb wal verify /var/lib/lb
    """


@wal.command()
@click.argument("directory", metavar="DIR")
@output_option
def verify(directory: str) -> None:
    """Check the write-ahead log and its snapshots for corruption.

    DIR is a data_dir, or the log directory inside it. The exit status is 1 if corruption is found.

    The command may report a "torn tail", which is an incomplete last write, for example after a power
    failure. That write was never acknowledged, so a torn tail does not count as corruption. While the
    instance is running, its latest write can look like a torn tail.

    \b
    Examples:
      lb wal verify /var/lib/lb
    """
    files, path = RealFileSystem(), _resolve_log_directory(directory)
    problems: list[CorruptLog] = []
    found: LogContents | None = None
    try:
        found = read_log(files, path)
    except NoLogError as error:
        raise OperatorError(error.message) from None
    except CorruptLog as error:
        problems.append(error)
    if found is not None:
        problems += _find_corrupt_snapshots(files, found)
    report, status = _build_verify_report(found, problems), 1 if problems else 0
    print_result(report, lambda: _print_verify_report(found, problems), status=status)


@wal.command()
@click.argument("directory", metavar="DIR")
@click.option("--data", is_flag=True, help="Also print the data of each entry, which may contain secrets.")
@output_option
@click.pass_context
def dump(ctx: click.Context, directory: str, data: bool) -> None:
    """Print the records of the write-ahead log in order.

    DIR is a data_dir, or the log directory inside it. If the log is corrupt, the output stops at
    that point and the exit status is 1.

    \b
    Examples:
      lb wal dump /var/lib/lb
    """
    files, path = RealFileSystem(), _resolve_log_directory(directory)
    segments, damage = _read_until_corruption(files, path)
    if wants_json():
        result: dict[str, Any] = {"segments": [_segment_to_dict(one, data) for one in segments]}
        if damage is not None:
            result["damage"] = _damage_to_dict(damage)
        print_json(result)
    else:
        for segment in segments:
            _print_segment(segment, data)
        if damage is not None:
            echo_err(f"lb: {damage.message}")
    ctx.exit(1 if damage else 0)


def _resolve_log_directory(given: str) -> str:
    inner = f"{given.rstrip('/')}/{LOG_DIRECTORY}"
    files = RealFileSystem()
    if files.exists(inner):
        return inner
    if not files.exists(given):
        raise OperatorError(f"{given} does not exist", "give the path of a data_dir")
    return given.rstrip("/") or "/"


# --- Verify -----------------------------------------------------------------------------------


def _find_corrupt_snapshots(files: FileSystem, found: LogContents) -> list[CorruptLog]:
    """Return the errors in all snapshots, including those that startup would not read."""
    bad = []
    for name in files.list_directory(found.path):
        file = f"{found.path}/{name}"
        if parse_snapshot_name(name) is not None:
            try:
                decode_snapshot(file, read_file(files, file), found.recovered.identity)
            except CorruptLog as error:
                bad.append(error)
    return bad


def _build_verify_report(found: LogContents | None, problems: list[CorruptLog]) -> dict[str, Any]:
    result: dict[str, Any] = {"ok": not problems, "damage": [_damage_to_dict(p) for p in problems]}
    if found is not None:
        recovered = found.recovered
        result |= {
            "cluster": recovered.identity.cluster.hex(),
            "member": recovered.identity.member,
            "term": recovered.hard.term,
            "vote": recovered.hard.vote,
            "commit": recovered.hard.commit,
            "first": recovered.base_index + 1,
            "last": recovered.base_index + len(recovered.entries),
            "snapshot": found.mark.index,
            "segments": len(found.segments),
            "frames": sum(len(segment.frames) for segment in found.segments),
            "notes": list(recovered.notes),
        }
    return result


def _print_verify_report(found: LogContents | None, problems: list[CorruptLog]) -> None:
    result = _build_verify_report(found, problems)
    if found is not None:
        echo(f"cluster {result['cluster']}, member {result['member']}")
        echo(f"term {result['term']}, vote {result['vote']}, commit {result['commit']}")
        echo(
            f"entries {result['first']} to {result['last']}, snapshot {result['snapshot']},"
            f" {result['segments']} segments, {result['frames']} frames"
        )
        for note in found.recovered.notes:
            echo_err(f"note: {note}")
    for problem in problems:
        echo_err(f"lb: damaged: {problem.message}")
    if not problems:
        echo("no damage found")


def _damage_to_dict(error: CorruptLog) -> dict[str, Any]:
    return {"file": error.file, "offset": error.offset, "reason": error.reason}


# --- Dump -------------------------------------------------------------------------------------


def _read_until_corruption(files: FileSystem, path: str) -> tuple[list[Segment], CorruptLog | None]:
    names = filter_segment_names(files.list_directory(path))
    if not names:
        raise OperatorError(f"there is no cluster log in {path}")
    segments: list[Segment] = []
    for name in names:
        file = f"{path}/{name}"
        try:
            data = read_file(files, file)
            segments.append(decode_segment_header(file, data, segments[-1] if segments else None))
            read_frames(segments[-1], data, last=name == names[-1])
        except CorruptLog as error:
            return segments, error
    return segments, None


def _print_segment(segment: Segment, data: bool) -> None:
    header = segment.header
    echo(
        f"{segment.name} cluster={header.identity.cluster.hex()} member={header.identity.member}"
        f" size={header.size} first={header.first_index}"
    )
    for frame in segment.frames:
        echo(f"  frame {frame.seq} at={frame.offset} crc={frame.crc:08x}")
        for record in frame.records:
            fields = " ".join(f"{key}={value}" for key, value in _record_to_dict(record, data).items())
            echo(f"    {fields}")
    if segment.torn is not None:
        echo(f"  torn at={segment.torn.offset}: {segment.torn.reason}")


def _segment_to_dict(segment: Segment, data: bool) -> dict[str, Any]:
    header = segment.header
    return {
        "file": segment.name,
        "cluster": header.identity.cluster.hex(),
        "member": header.identity.member,
        "size": header.size,
        "first": header.first_index,
        "frames": [_frame_to_dict(frame, data) for frame in segment.frames],
        "torn": None
        if segment.torn is None
        else {"offset": segment.torn.offset, "reason": segment.torn.reason},
    }


def _frame_to_dict(frame: Frame, data: bool) -> dict[str, Any]:
    return {
        "seq": frame.seq,
        "offset": frame.offset,
        "crc": f"{frame.crc:08x}",
        "records": [_record_to_dict(record, data) for record in frame.records],
    }


def _record_to_dict(record: Record, data: bool) -> dict[str, Any]:
    match record:
        case HardState(term=term, vote=vote, commit=commit):
            return {"record": "hard-state", "term": term, "vote": vote, "commit": commit}
        case Entry(index=index, term=term, kind=kind, data=body):
            result = {"record": "entry", "index": index, "term": term, "kind": kind.name.lower()}
            return result | (
                {"data": body.decode(errors="backslashreplace")} if data else {"bytes": len(body)}
            )
        case SnapshotMark(meta=meta, restart=restart):
            result = {"record": "snapshot", "index": meta.index, "term": meta.term}
            return result | _conf_to_dict(meta.conf) | {"restart": restart}


def _conf_to_dict(conf: ConfState) -> dict[str, Any]:
    return {"voters": sorted(conf.voters), "learners": sorted(conf.learners)}
