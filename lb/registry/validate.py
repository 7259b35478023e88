"""
Stateless validation of commands: formats and limits.

The admin API and the config checker perform most of these checks earlier, with their own messages.
The checks here are authoritative and apply regardless of where a command came from.
Each `check_` function raises `RefusalError` if its argument is invalid.
"""

import re
from collections.abc import Iterable, Mapping
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_network

from lb.model import BACKENDS_MAX, State
from lb.registry.commands import (
    ApplyFile,
    BackendFields,
    Command,
    InvalidCommandError,
    PatchBackend,
    PatchUpstream,
    PutBackend,
    RefusalCode,
    RefusalError,
    RemoveBackend,
    RenewLease,
    SyncFile,
    UpstreamCommand,
)
from lb.registry.serialize import to_dict
from lb.registry.values import OVERRIDE_FIELDS, BackendEntry, ChangeStamp, FileBackend, Retirement
from lb.support.error_text import truncate_for_error
from lb.support.host_port import join_host_port, split_host_port

WEIGHT_MAX = 1_000
TTL_MIN = 5  # Seconds. A shorter lease could expire during a leader change.
TTL_MAX = 86_400
OVERRIDE_MIN_S = 1  # Shortest temporary override, in seconds.
OVERRIDE_MAX_S = 366 * 86_400
EDITS_MAX = 1_000  # Backends that one PATCH of an upstream may change.
TIME_MAX = 10**11  # Unix time. Much later times cannot be formatted.
LABELS_MAX = 32
LABEL_LENGTH_MAX = 256
NOTE_LENGTH_MAX = 1_000
NAME_LENGTH_MAX = 63
ADDRESS_LENGTH_MAX = 300
HOST_LENGTH_MAX = 253
UNIX_PATH_MAX = 107
KEY_LENGTH_MAX = 255  # Applies to idempotency keys.
ADDRESS_CACHE_SIZE = 1_000  # LRU cache size; the same backends are written repeatedly.

_NAME = re.compile(r"[A-Za-z0-9_.-]+", re.ASCII)
_HOST = re.compile(r"[A-Za-z0-9_](?:[A-Za-z0-9_-]*[A-Za-z0-9_])?(?:\.[A-Za-z0-9_-]+)*\.?", re.ASCII)
_PORT = re.compile(r"[1-9][0-9]{0,4}", re.ASCII)
_SERVICE = "srv://"
_KUBERNETES = re.compile(r"kubernetes://[a-z0-9-]{1,63}/[a-z0-9-]{1,63}(?::[a-z0-9-]{1,63})?")
_HTTPS = "https://"


def check_command(command: Command) -> None:
    """Validate the fields that all commands have, and the commands that change backends."""
    check_common_fields(command)
    match command:
        case PutBackend():
            _check_edit(command.key, command.fields)
            _check_put(command)
        case PatchBackend():
            _check_edit(command.key, command.fields)
            _check_temporary_patch(command)
        case RemoveBackend() | RenewLease():
            _check_edit(command.key, None)
        case PatchUpstream():
            _check_edits(command.edits)
        case ApplyFile() | SyncFile():
            check_file_backends(command.declared or ())
        case _:
            pass  # Every other command is validated when it is applied.


def check_address(address: str) -> None:
    """Validate a backend address."""
    valid = is_valid_text(address, ADDRESS_LENGTH_MAX)
    if not valid or not (
        _is_unix(address) or _is_discovery_address(address) or _is_host_port(address.removeprefix(_HTTPS))
    ):
        raise InvalidCommandError(
            f'"{truncate_for_error(address)}" is not a valid backend address',
            'write "host:port", "[ipv6]:port", "https://host:port" or "unix:/path"',
        )


def check_backend_entry(entry: BackendEntry) -> None:
    """Validate a complete backend entry from outside, such as a backup."""
    if entry.name is not None and not is_valid_name(entry.name):
        raise InvalidCommandError(f'"{truncate_for_error(entry.name)}" is not a valid backend name')
    if (
        type(entry.backup) is not bool
        or None in entry.labels.values()
        or entry.ttl == 0
        or not are_valid_networks(entry.networks or ())
    ):
        raise InvalidCommandError(f"{truncate_for_error(entry.key)} has a field of the wrong type")
    fields = BackendFields(address=entry.address, weight=entry.weight, labels=entry.labels, ttl=entry.ttl)
    _check_fields(fields)
    _check_override(entry)


def _check_override(entry: BackendEntry) -> None:
    """Validate a temporary override now, since all members will later apply its expiry."""
    previous, until = entry.revert_to, entry.until
    valid = (
        (type(until) in (int, float) or (until is None and not previous))
        and set(entry.other_ends) <= set(previous) <= {*OVERRIDE_FIELDS}
        and previous.get("state", State.ACTIVE) in {*State}
        and type(previous.get("backup", False)) is bool
    )
    if not valid:
        raise InvalidCommandError(
            f"{truncate_for_error(entry.key)} has an invalid expiry time or previous state"
        )
    _check_weight(previous.get("weight", 1))


def check_retirement(retirement: Retirement | None) -> None:
    """Validate the retired and deployed addresses in a backup."""
    for addresses in (retirement.retired, retirement.deployed) if retirement else ():
        if len(addresses) > BACKENDS_MAX:
            raise InvalidCommandError(f"a deploy has more than {BACKENDS_MAX} retired or deployed addresses")
        for address in addresses:
            check_address(address)
    for deploy in retirement.deploys if retirement else ():
        check_saved_stamp(deploy.started)


def check_saved_stamp(stamp: ChangeStamp) -> None:
    """Validate a stamp that a restore copies from a backup, so that messages can show it."""
    texts = stamp.by.token, stamp.by.member, stamp.by.source, stamp.by.note
    is_time = type(stamp.at) in (int, float) and 0 <= stamp.at < TIME_MAX
    if not is_time or type(stamp.revision) is not int or any(type(each) is not str for each in texts):
        raise InvalidCommandError("the record of who started a deploy is invalid")


def check_file_backends(backends: Iterable[FileBackend]) -> None:
    """Validate the backend list of a config file."""
    seen: set[str] = set()
    for backend in backends:
        if backend.name is not None and not is_valid_name(backend.name):
            raise InvalidCommandError(f'"{truncate_for_error(backend.name)}" is not a valid backend name')
        check_address(backend.address)
        _check_weight(backend.weight)
        if backend.key in seen:
            raise InvalidCommandError(f"{backend.key} is listed twice")
        seen.add(backend.key)
    if len(seen) > BACKENDS_MAX:
        raise RefusalError(RefusalCode.TOO_MANY, f"an upstream can have at most {BACKENDS_MAX} backends")


def _is_unix(address: str) -> bool:
    path = address.removeprefix("unix:")
    return (
        path != address and path.startswith("/") and "\0" not in path and len(path.encode()) <= UNIX_PATH_MAX
    )


def _is_discovery_address(address: str) -> bool:
    if _KUBERNETES.fullmatch(address):
        return True
    name = address.removeprefix(_SERVICE)
    return name != address and name.startswith("_") and _HOST.fullmatch(name) is not None


@lru_cache(maxsize=ADDRESS_CACHE_SIZE)
def _is_host_port(address: str) -> bool:
    host, port = split_host_port(address)
    if join_host_port(host, port) != address or not _PORT.fullmatch(port) or int(port) > 65_535:
        return False
    try:
        if ":" in host:
            IPv6Address(host)
        elif host.rstrip(".").rpartition(".")[2].isdigit():
            IPv4Address(host)  # A DNS name never ends in a numeric label.
        else:
            return len(host) <= HOST_LENGTH_MAX and _HOST.fullmatch(host) is not None
    except ValueError:
        return False
    return True


def check_common_fields(command: Command) -> None:
    """Raise InvalidCommandError if a field that all commands have is malformed, such as the note."""
    key = command.idempotency_key
    if not isinstance(command, UpstreamCommand) and not command.edits_row_of_upstream:
        if command.upstream:
            raise InvalidCommandError(f"{command.kind} does not apply to a single upstream")
    elif not is_valid_name(command.upstream):
        raise InvalidCommandError(f'"{truncate_for_error(command.upstream)}" is not a valid upstream name')
    if not is_valid_text(command.by.note, NOTE_LENGTH_MAX):
        raise InvalidCommandError(f"a note must be a string of at most {NOTE_LENGTH_MAX} characters")
    if key is not None and not (key and key.isascii() and is_valid_text(key, KEY_LENGTH_MAX)):
        raise InvalidCommandError(f"an idempotency key must have 1 to {KEY_LENGTH_MAX} ASCII characters")
    if not 0 <= command.active_min <= 1:
        raise InvalidCommandError("active_min must be a fraction from 0 to 1")


def is_valid_name(text: str) -> bool:
    """Whether `text` is a valid name. "." and ".." are not: clients strip them from URL paths."""
    fits = len(text) <= NAME_LENGTH_MAX and _NAME.fullmatch(text) is not None
    return fits and text not in {".", ".."}


def are_valid_networks(texts: Iterable[object]) -> bool:
    """Whether every item is an IP network or "unix". Members match endpoints against these."""
    try:
        return all(isinstance(text, str) and (text == "unix" or ip_network(text)) for text in texts)
    except ValueError:
        return False


def is_valid_text(text: str, length_max: int) -> bool:
    """Whether `text` has at most `length_max` characters and can be encoded as UTF-8."""
    if len(text) > length_max:
        return False
    try:
        text.encode()
    except UnicodeEncodeError:  # A lone surrogate, decoded from invalid UTF-8.
        return False
    return True


def _check_edit(key: str, fields: BackendFields | None) -> None:
    if not is_valid_name(key):
        check_address(key)
    if fields is not None:
        _check_fields(fields)


def _check_put(command: PutBackend) -> None:
    if None in (command.fields.labels or {}).values():
        raise InvalidCommandError("a label value must be a string")
    if not are_valid_networks(command.networks or ()):
        raise InvalidCommandError("each network must be a CIDR range such as 10.0.0.0/8, or the word unix")


def _check_fields(fields: BackendFields) -> None:
    if fields.ttl is not None:
        _check_ttl(fields.ttl)
    if fields.address is not None:
        check_address(fields.address)
    if fields.weight is not None:
        _check_weight(fields.weight)
    if fields.labels is not None:
        _check_labels(fields.labels)


def check_duration(duration: float | None) -> None:
    """Validate the seconds for which a change lasts. None stands for a permanent change."""
    if duration is None:
        return
    if type(duration) not in (int, float) or not OVERRIDE_MIN_S <= duration <= OVERRIDE_MAX_S:
        raise InvalidCommandError(
            f"a temporary change must last from {OVERRIDE_MIN_S} s to {OVERRIDE_MAX_S // 86400} days"
        )


def _check_temporary_patch(command: PatchBackend) -> None:
    check_duration(command.duration_s)
    if command.duration_s is not None and not set(to_dict(command.fields)) <= {*OVERRIDE_FIELDS}:
        raise InvalidCommandError("only state, weight and backup can be changed temporarily")


def _check_ttl(ttl: float) -> None:
    valid = type(ttl) in (int, float) and (ttl == 0 or TTL_MIN <= ttl <= TTL_MAX)
    if not valid:
        raise InvalidCommandError(
            f"ttl must be from {TTL_MIN} to {TTL_MAX} seconds, or 0 for no lease (the backend never expires)",
            "renew the backend's registration at intervals of one third of the ttl",
        )


def _check_weight(weight: int) -> None:
    if type(weight) is not int or not 0 <= weight <= WEIGHT_MAX:  # `type` also rejects bool.
        raise InvalidCommandError(f"weight must be an integer from 0 to {WEIGHT_MAX}")


def _check_labels(labels: Mapping[str, str | None]) -> None:
    if len(labels) > LABELS_MAX:
        raise InvalidCommandError(f"a backend can have at most {LABELS_MAX} labels")
    for name, value in labels.items():
        if not is_valid_name(name) or not is_valid_text(value or "", LABEL_LENGTH_MAX):
            raise InvalidCommandError(
                f"a label must have a valid name and a string value of at most {LABEL_LENGTH_MAX} characters"
            )


def _check_edits(edits: tuple[tuple[str, BackendFields | None], ...]) -> None:
    if len(edits) > EDITS_MAX:
        raise RefusalError(RefusalCode.TOO_MANY, f"one PATCH request can change at most {EDITS_MAX} backends")
    if len({key for key, _ in edits}) < len(edits):
        raise InvalidCommandError("a backend is listed twice")
    for key, fields in edits:
        _check_edit(key, fields)
