"""
Decides what may enter the log. Both kinds of replica check their own and forwarded proposals here.

The rules of `lb.registry.apply` can never become stricter, because an entry that is already in a log
must have the same effect on every version. The rules here apply only to new entries, so they can.
"""

import asyncio
import json
import logging
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Final

from lb.cluster.log.registry_store import RefusedError
from lb.config.values.addresses import BadAddressError, parse_backend_address
from lb.net.cidr import is_network
from lb.registry.client_blocks import BlockClient
from lb.registry.codec import UnknownCommandError, decode_command, decode_plain_command, is_compressed
from lb.registry.commands import (
    COMMANDS,
    Command,
    InvalidCommandError,
    Outcome,
    Refusal,
    RefusalCode,
    RefusalError,
    Reply,
    Restore,
)
from lb.registry.host_commands import RecordHostOrders, RestoreHosts, iter_saved_hosts
from lb.registry.members import MemberContext
from lb.registry.restore import invalid_backup_error
from lb.registry.revision_bump import BumpRevision
from lb.registry.rollouts import CONFIRM_MAX
from lb.registry.serialize import from_dict
from lb.registry.state import Registry, registry_from_dict
from lb.registry.state_machine import apply
from lb.registry.type_check import FLOAT_MAX, WrongValueError, check_types
from lb.registry.validate import check_backend_entry, check_file_backends, check_retirement
from lb.registry.values import BackendEntry, FileBackend, Rollout, RolloutState
from lb.support.error_text import truncate_for_error

log = logging.getLogger(__name__)

# The highest value to which a command may raise a counter. It leaves room for centuries of revision
# bumps below 2**53, above which JavaScript and many JSON parsers lose precision.
COUNTER_MAX: Final = 10**15
TIME_MAX: Final = 253_402_300_799  # The end of the year 9999, which certificates use (RFC 5280, 4.1.2.5).
CHECKS_MAX: Final = 64  # Large forwarded proposals that may wait for their check.


async def refuse_invalid_command(data: bytes, registry: Registry) -> Reply | None:
    """Return the reply that refuses an encoded command, or None if it may enter the log."""
    if is_compressed(data):  # Checking a large command would delay heartbeats.
        refusal = await asyncio.to_thread(find_refusal, data, registry)
    else:
        refusal = find_refusal(data, registry)
    return None if refusal is None else Reply(Outcome.REFUSED, registry.revision, refusal)


def find_refusal(data: bytes, registry: Registry, *, is_forwarded: bool = False) -> Refusal | None:
    """
    Return the reason why an encoded command must not enter the log, or None.

    `registry` is the latest known state, and is not changed. A command that passes can still be refused
    when it is applied, because only then is its place in the log known.

    A restore is not tried again if it `is_forwarded`, because a large one would time out at its sender.
    """
    try:
        plain = decode_plain_command(data)
        cls = COMMANDS[plain.pop("kind")]
        check_types(cls, plain)
        command = from_dict(cls, plain)
        _check_values(command, registry)
        if isinstance(command, Restore) and not is_forwarded:
            _try_restore(command, registry)
    except RefusalError as error:
        return error.refusal
    except WrongValueError as error:
        return _specific_refusal(data, registry) or _invalid(str(error))
    except (UnknownCommandError, KeyError, TypeError, ValueError) as error:
        return _invalid(f"this version cannot read it ({truncate_for_error(str(error))})")
    return None


def check_member_context(context: bytes) -> None:
    """Raise `RefusedError` unless a membership change with this context may enter the log."""
    try:
        check_types(MemberContext, json.loads(context))
    except (ValueError, RecursionError) as error:
        raise RefusedError(RefusalCode.INVALID, f"the membership change is not valid: {error}") from None


class ForwardedProposals:
    """
    Checks the commands that other members forward, which may run a version that does not check them.

    An invalid proposal is dropped, and its sender times out.
    """

    def __init__(self) -> None:
        self._checks: set[asyncio.Future[Refusal | None]] = set()

    def check(self, frm: int, commands: list[bytes], registry: Registry, accept: Callable[[], None]) -> None:
        """Call `accept`, now or later, if all the encoded commands from the member `frm` are valid."""

        def find_first() -> Refusal | None:
            return next(
                filter(None, (find_refusal(each, registry, is_forwarded=True) for each in commands)), None
            )

        def finish(refusal: Refusal | None) -> None:
            if refusal is None:
                accept()
            else:
                log.warning("dropped a write from cluster member %d: %s", frm, refusal.detail)

        if not any(map(is_compressed, commands)):
            finish(find_first())
        elif len(self._checks) < CHECKS_MAX:
            future = asyncio.get_running_loop().run_in_executor(None, find_first)
            self._checks.add(future)
            future.add_done_callback(self._checks.discard)
            future.add_done_callback(lambda done: finish(done.result()))


def _invalid(problem: str) -> Refusal:
    return Refusal(RefusalCode.INVALID, f"the change is not valid, so nothing was changed: {problem}")


def try_on_copy(command: Command, registry: Registry) -> Reply:
    """Return the reply that a command would get, without changing `registry`."""
    # Recording an idempotency key would write to a list that all versions of the registry share.
    return apply(registry, replace(command, idempotency_key=None))[1]


def _specific_refusal(data: bytes, registry: Registry) -> Refusal | None:
    """Return the state machine's own refusal, if it has one, because it knows each field's exact range."""
    try:
        reply = try_on_copy(decode_command(data), registry)
    except UnknownCommandError:
        return None
    return None if reply.failed else reply.refusal


def _check_values(command: Command, registry: Registry) -> None:
    """Check the values that the state machine accepts, but that would cause a failure later."""
    match command:
        case Restore():
            _check_restore(command, registry)
        case BumpRevision():
            _check_counter("the revision", command.highest_known, registry.revision)
        case BlockClient() if command.duration_s:
            _check_clients([command.client])
        case RestoreHosts():
            _check_times(each.added_at for each in command.saved)
        case RecordHostOrders():
            for order in command.orders:
                if issued := order.certificate:
                    _check_times((issued.not_before, issued.not_after, issued.obtained_at), TIME_MAX)
                if failure := order.failure:
                    _check_times((failure.at, failure.retry_at), TIME_MAX)
        case _:
            pass


def _check_restore(command: Restore, registry: Registry) -> None:
    try:
        check_types(Registry, command.content)
        _check_backup(registry_from_dict({**command.content, "upstreams": {}}), registry)
    except RefusalError as error:
        raise invalid_backup_error(error.refusal.detail) from None
    except ValueError as error:
        raise invalid_backup_error(str(error)) from None


def check_backup_backends(saved: Registry) -> None:
    """Raise `RefusalError` if a backend in the backup `saved` is invalid."""
    for upstream in saved.upstreams.values():
        _check_addresses(upstream.backends.values())
        _check_addresses(upstream.last_applied.declared.values() if upstream.last_applied else ())
        for entry in upstream.backends.values():
            check_backend_entry(entry)


def _try_restore(command: Restore, registry: Registry) -> None:
    check_backup_backends(registry_from_dict(command.content))
    # The guards depend on the latest state, so they must not end the trial early.
    refusal = try_on_copy(replace(command, force=True), registry).refusal
    if refusal is not None and refusal.code in (RefusalCode.INVALID, RefusalCode.TOO_MANY):
        raise RefusalError(refusal.code, refusal.detail, refusal.hint)


def _check_backup(saved: Registry, current: Registry) -> None:
    _check_counter("the revision", saved.revision, current.revision)
    _check_counter("lease_generation", saved.lease_generation, current.lease_generation)
    _check_clients(saved.blocks)
    _check_times(saved.temporary_hosts.values())
    _check_times(host.added_at for _, host in iter_saved_hosts(saved.hosts))
    ids = {each.id for each in saved.rollouts} - {0}  # 0 stands for the instances' own files.
    if len(ids) < len(saved.rollouts) or sum(each.is_active for each in saved.rollouts) > 1:
        raise InvalidCommandError("each rollout must have its own ID above 0, and only one can be active")
    for rollout in saved.rollouts:
        _check_rollout(rollout)


def _check_rollout(rollout: Rollout) -> None:
    if rollout.is_active and not rollout.config:
        raise InvalidCommandError(f"rollout {rollout.id} is active, but has no config")
    if rollout.confirm_within > CONFIRM_MAX or (
        rollout.state is RolloutState.UNCONFIRMED and not rollout.confirm_within
    ):
        raise InvalidCommandError(f"rollout {rollout.id} has an invalid confirm_within")
    for undo in rollout.rollback_data.values():  # A rollback installs these backends without a check.
        check_file_backends(undo.declared or ())
        check_retirement(undo.retirement)
        for entry in undo.entries:
            check_backend_entry(entry)
        _check_addresses((*(undo.declared or ()), *undo.entries))


def _check_counter(name: str, value: int, current: int) -> None:
    if value > max(COUNTER_MAX, current):
        raise InvalidCommandError(f"{name} must not exceed {COUNTER_MAX:,}")


def _check_times(times: Iterable[float], limit: int = FLOAT_MAX) -> None:
    if not all(0 <= each <= limit for each in times):
        raise InvalidCommandError("a time of a host name is out of range")


def _check_clients(clients: Iterable[str]) -> None:
    for client in clients:
        if not is_network(client):
            raise InvalidCommandError(
                f'the client "{truncate_for_error(client)}" is not an IP address or a CIDR network'
            )


def _check_addresses(backends: Iterable[BackendEntry | FileBackend]) -> None:
    """Apply the rules that addresses pass in a config file and in the admin API."""
    for backend in backends:
        try:
            parse_backend_address(backend.address)
        except BadAddressError as error:
            raise InvalidCommandError(f"the backup has an invalid address: {error}", error.hint) from None
