"""
The commands that change runtime host names, and the rules for who may change a name.

A name belongs to one site and to the token that added it. Rules that depend on the config, such as
`runtime_hosts.allow`, are checked by the instance that proposes the command.
"""

import dataclasses
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from hashlib import sha256
from itertools import islice
from typing import Any, Final

from lb.model import HOSTS_MAX
from lb.registry.commands import (
    Command,
    InvalidCommandError,
    Outcome,
    RefusalCode,
    RefusalError,
    RegistryView,
    Reply,
    command_type,
)
from lb.registry.describe import CHANGES_LISTED_MAX, format_time, summarize_changes
from lb.registry.hosts import SHARD_HOSTS_MAX, Host, HostCertificate, HostFailure, HostState, HostTable
from lb.registry.state import Registry
from lb.registry.validate import HOST_LENGTH_MAX, is_valid_name
from lb.support.error_text import truncate_for_error
from lb.support.fast_dataclass import dataclass, replace
from lb.support.host_shards import shard_of

HOSTS_PER_COMMAND_MAX: Final = 1_000
REASON_LENGTH_MAX: Final = 400
_AFTER_ALL_POSITIONS: Final = "~"

_LABELS: Final = re.compile(r"(?:(?!-)[a-z0-9-]{1,63}(?<!-)\.)+(?!-)[a-z0-9-]{1,63}(?<!-)")
# A browser reads a name that ends in a number as an IPv4 address (WHATWG URL, "ends in a number").
_IP_ADDRESS: Final = re.compile(r"(?:.*\.)?(?:[0-9]+|0x[0-9a-f]*)|\[.*|[0-9a-f]*:[0-9a-f]*:[0-9a-f:.]*")
_PRINTABLE: Final = re.compile(r"[ -~]*")
_CONTROL_CHARACTER: Final = re.compile(r"[\x00-\x1f]")


def canonical_host_name(text: str) -> str:
    """Return a name as it is stored: in lowercase and without a final dot. It may still be invalid."""
    return text.lower().removesuffix(".") if text.isascii() else text  # The Kelvin sign would become "k".


def check_host_name(name: str) -> None:
    """Raise `RefusalError` unless `name` is a lowercase DNS name that can have its own certificate."""
    if len(name) > HOST_LENGTH_MAX:
        problem, hint = f"it is longer than {HOST_LENGTH_MAX} characters", ""
    elif _IP_ADDRESS.fullmatch(name):
        problem, hint = "it is an IP address", "use a DNS name"
    elif _LABELS.fullmatch(name):
        return
    elif not name.isascii():
        problem, hint = "it has non-ASCII characters", _punycode_hint(name)
    elif "*" in name:
        problem, hint = "it is a wildcard", "add each name separately, or put the wildcard in the config file"
    elif ":" in name or "/" in name:
        problem, hint = "it has a scheme, a port or a path", "use only the name, as in shop.example.org"
    elif "." not in name:
        problem, hint = "it has no domain", "use the full name, as in shop.example.org"
    else:
        problem = "each part between dots must have 1 to 63 lowercase letters, digits or inner hyphens"
        hint = ""
    raise InvalidCommandError(f'"{truncate_for_error(name)}" is not a valid host name: {problem}', hint)


def _punycode_hint(name: str) -> str:
    # Python's `idna` codec maps "ß" to "ss", and so would suggest another domain than browsers use.
    labels = name.lower().split(".")
    encoded = ".".join(
        each if each.isascii() else "xn--" + each.encode("punycode").decode() for each in labels
    )
    is_valid = all(each.isalnum() for each in name if each not in ".-") and _LABELS.fullmatch(encoded)
    return f"use its Punycode form, such as {encoded}" if is_valid else "use its Punycode (xn--) form"


def storable_reason(text: str) -> str:
    """Return a failure's reason as one line of ASCII that is short enough for `HostFailure.reason`."""
    line = " ".join(text.split()).encode("ascii", "replace").decode()
    line = "".join(each if each.isprintable() else "?" for each in line)
    return line if len(line) <= REASON_LENGTH_MAX else line[: REASON_LENGTH_MAX - 3] + "..."


@dataclass(frozen=True, slots=True, kw_only=True)
class HostCommand(Command):
    """Base class of the commands that write host names, atomically and in one revision."""

    def edits(self, hosts: HostTable) -> Mapping[str, Host | None]:
        """Return the rows to write, where None removes a name. Raise `RefusalError` to write nothing."""
        raise NotImplementedError


@dataclass(frozen=True, slots=True, kw_only=True)
class SiteHostCommand(HostCommand):
    """
    Base class of the commands that a client sends for names of one site.

    `own_only` restricts the command to the names that its token added, as for a `register` token.
    `hosts_max` is the most names that the token may have, or 0 if it has no limit of its own.
    """

    site: str
    names: tuple[str, ...]
    own_only: bool = False
    hosts_max: int = 0

    def existing_hosts(self, hosts: HostTable) -> dict[str, Host]:
        """Return the listed names that the site has. Refuse if it has none, or if one is foreign."""
        check_site_and_names(self.site, self.names)
        found = {name: host for name in self.names if (host := hosts.get(name)) and host.site == self.site}
        if not found:
            raise RefusalError(
                RefusalCode.NOT_FOUND,
                f"site {self.site} has no runtime host {self.names[0]}",
                f"run `lb host list {self.site}` to list its names",
            )
        for name, host in found.items():
            if self.own_only and host.owner != self.token_name:
                raise _owned_by_another_token(name)
        return found

    def describe_names(self, action: str) -> str:
        """Describe the command, given what it did to each name."""
        return f"site {self.site}: " + summarize_changes([f"{name} {action}" for name in self.names])


@command_type("put-hosts")
class PutHosts(SiteHostCommand):
    """Add names to a site. With `force`, names of another site move to it and keep their certificates."""

    def edits(self, hosts: HostTable) -> Mapping[str, Host]:
        """Add the new names. A name that the site already has keeps its owner."""
        check_site_and_names(self.site, self.names)
        if _CONTROL_CHARACTER.search(self.by.token):
            raise InvalidCommandError("a token whose name has control characters cannot own a host name")
        edits = {}
        for name in self.names:
            host = hosts.get(name)
            if host is None:
                edits[name] = Host(self.site, self.token_name, self.at)
            elif self.own_only and host.owner != self.token_name:
                raise _owned_by_another_token(name)
            elif host.site != self.site:
                # The token may no longer be allowed to change the other site.
                if self.own_only or not self.force:
                    raise RefusalError(
                        RefusalCode.HOST_TAKEN,
                        f"{name} already belongs to site {host.site}",
                        f"remove it first with `lb host remove {host.site} {name}`",
                    )
                edits[name] = replace(host, site=self.site)
        return edits

    def describe(self, reply: Reply, registry: RegistryView) -> str:
        return self.describe_names("added")


@command_type("remove-hosts")
class RemoveHosts(SiteHostCommand):
    """Remove names from a site. Names that it does not have are skipped, unless that applies to all."""

    def edits(self, hosts: HostTable) -> Mapping[str, None]:
        return dict.fromkeys(self.existing_hosts(hosts))

    def describe(self, reply: Reply, registry: RegistryView) -> str:
        return self.describe_names("removed")


@command_type("retry-hosts")
class RetryHosts(SiteHostCommand):
    """End the backoff of names whose order has failed. With `force`, DNS is not checked first."""

    def edits(self, hosts: HostTable) -> Mapping[str, Host]:
        """Make the next order due. The count remains, so another failure extends the backoff."""
        now = int(self.at)
        return {
            name: replace(
                host, failure=HostFailure(HostState.PENDING, host.failure.count, now, now, "", self.force)
            )
            for name, host in self.existing_hosts(hosts).items()
            if host.failure is not None
        }

    def describe(self, reply: Reply, registry: RegistryView) -> str:
        return self.describe_names("is retried")


@dataclass(frozen=True, slots=True)
class HostOrder:
    """The outcome of an attempt to obtain a certificate. `lost` means that no member has the recorded one."""

    name: str
    certificate: HostCertificate | None = None
    failure: HostFailure | None = None
    lost: bool = False

    def apply_to(self, host: Host) -> Host:
        """Return the name's row after this outcome. An older certificate never replaces a newer one."""
        known = filter(None, (self.certificate, None if self.lost else host.certificate))
        newest = max(known, key=lambda each: each.obtained_at, default=None)
        return replace(host, certificate=newest, failure=self.failure)

    def describe(self) -> str:
        """Describe the outcome as a clause that can stand alone."""
        if self.failure is not None:
            return f"{self.name} is in the state {self.failure.state}: {self.failure.reason}"
        if self.certificate is not None:
            return f"{self.name} has a certificate until {format_time(self.certificate.not_after)}"
        return f"{self.name} needs a new certificate"


@command_type("record-host-orders")
class RecordHostOrders(HostCommand):
    """Record the outcomes of certificate orders. Names that were removed in the meantime are skipped."""

    orders: tuple[HostOrder, ...]

    def edits(self, hosts: HostTable) -> Mapping[str, Host]:
        _check_count(self.orders)
        edits = {}
        for order in self.orders:
            issued, failure = order.certificate, order.failure
            texts = issued.issuer if issued else "", failure.reason if failure else ""
            if not all(len(text) <= REASON_LENGTH_MAX and _PRINTABLE.fullmatch(text) for text in texts):
                raise InvalidCommandError("the outcome of a certificate order has invalid text")
            if host := hosts.get(order.name):
                edits[order.name] = order.apply_to(host)
        return edits

    def describe(self, reply: Reply, registry: RegistryView) -> str:
        return summarize_changes([order.describe() for order in self.orders])


@dataclass(frozen=True, slots=True)
class SavedHost:
    """The part of a name's row that a restore brings back."""

    name: str
    site: str
    owner: str
    added_at: float


@command_type("restore-hosts")
class RestoreHosts(HostCommand):
    """
    Replace the names in one range with those of a backup, as `restored_hosts` does for all names.

    The range includes `start` and excludes `end`, which are values of `_position`. A name that is both
    in the table and in the backup is therefore served throughout the restore.
    """

    start: str
    end: str
    saved: tuple[SavedHost, ...]

    def names_in_range(self, hosts: HostTable) -> Iterator[str]:
        """Yield the names that the command replaces or removes."""
        for index, shard in enumerate(hosts.shards):
            if self.start[:2] <= f"{index:02x}" <= self.end[:2]:
                yield from (name for name in shard if self.start <= _position(name) < self.end)

    def edits(self, hosts: HostTable) -> Mapping[str, Host | None]:
        _check_count(self.saved)
        edits: dict[str, Host | None] = dict.fromkeys(self.names_in_range(hosts))
        for each in self.saved:
            _check_saved_host(each.name, each.site, each.owner)
            edits[each.name] = _restored_host(hosts.get(each.name), each)
        return edits

    def describe(self, reply: Reply, registry: RegistryView) -> str:
        return f"restored from a backup: a batch of {len(self.saved):,} host names"


def host_batches(saved: HostTable, restore: Command) -> Iterator[RestoreHosts]:
    """Yield the commands that restore a backup's names, on behalf of the author of `restore`."""
    names = (SavedHost(name, host.site, host.owner, host.added_at) for name, host in iter_saved_hosts(saved))
    everything = RestoreHosts(start="", end=_AFTER_ALL_POSITIONS, saved=(), by=restore.by, at=restore.at)
    key = restore.idempotency_key and sha256(restore.idempotency_key.encode(errors="replace")).hexdigest()
    for index, batch in enumerate(_split_range(everything, names)):
        yield dataclasses.replace(batch, idempotency_key=key and f"{key}-{index * HOSTS_PER_COMMAND_MAX}")


def keep_newer_hosts(batch: RestoreHosts, before: HostTable, hosts: HostTable) -> list[RestoreHosts]:
    """
    Return commands that apply a batch, but keep the changes that were made after its restore began.

    `before` is the table when the restore began, and `hosts` is the current one. A name that has been
    added, moved or removed in between stays as it is.

    Only the last command has the batch's idempotency key, because that key marks the batch as complete.
    """
    wanted, present = {each.name: each for each in batch.saved}, set(batch.names_in_range(hosts))
    for name in present.union(batch.names_in_range(before)):
        if name not in present:
            wanted.pop(name, None)
        elif name not in before or _saved_host(name, before) != _saved_host(name, hosts):
            wanted[name] = _saved_host(name, hosts)
    # A command cannot be empty, so one that only removes names repeats a name from another range.
    unchanged = (_saved_host(name, hosts) for name in hosts if name not in present)
    commands = list(_split_range(batch, wanted.values() or islice(unchanged, 1)))
    return [*(dataclasses.replace(each, idempotency_key=None) for each in commands[:-1]), *commands[-1:]]


def _saved_host(name: str, hosts: HostTable) -> SavedHost:
    host = hosts[name]
    return SavedHost(name, host.site, host.owner, host.added_at)


def _split_range(whole: RestoreHosts, names: Iterable[SavedHost]) -> Iterator[RestoreHosts]:
    """Yield commands that together replace the range of `whole` with `names`."""
    by_position = {_position(each.name): each for each in names}
    positions = sorted(by_position)
    for first in range(0, len(positions), HOSTS_PER_COMMAND_MAX):
        following = first + HOSTS_PER_COMMAND_MAX
        yield dataclasses.replace(
            whole,
            start=positions[first] if first else whole.start,
            end=positions[following] if following < len(positions) else whole.end,
            saved=tuple(by_position[each] for each in positions[first:following]),
        )


def _position(name: str) -> str:
    """Return a key that sorts names by shard, so that a range of names changes few shards."""
    return f"{shard_of(name):02x} {name}"


def write_hosts(hosts: HostTable, command: HostCommand) -> HostTable:
    """Return the table after a command, or `hosts` itself if nothing changes. Raise `RefusalError`."""
    if command.if_match is not None:
        raise RefusalError(
            RefusalCode.PRECONDITION_FAILED, "host names have no ETags", "send the request without If-Match"
        )
    after = hosts.with_edits(command.edits(hosts))
    # Until its last batch, a restore has both names of the backup and names that it will remove.
    limit = 2 * HOSTS_MAX if isinstance(command, RestoreHosts) else HOSTS_MAX
    if len(after) > max(limit, len(hosts)):
        raise RefusalError(RefusalCode.TOO_MANY, f"the limit of {HOSTS_MAX:,} host names has been reached")
    if isinstance(command, PutHosts):
        _check_room(after, command, [name for name in command.names if name not in hosts])
    return after


def token_share(limit: int) -> int:
    """Return how much of a limit that all tokens share one token with `hosts_max` may use."""
    return limit // 2


def _check_room(after: HostTable, command: PutHosts, added: Collection[str]) -> None:
    """Raise `RefusalError` if the names that were `added` exceed the token's limit or fill a shard."""
    token, hosts_max = command.token_name, command.hosts_max
    if added and 0 < hosts_max < len(after) and after.count_owned(token) > hosts_max:
        raise RefusalError(
            RefusalCode.TOO_MANY,
            f'the token "{token}" can have at most {hosts_max:,} host names',
            "remove names that are no longer needed, or raise the token's hosts_max",
        )
    for name in added:
        shard = shard_of(name)
        if len(after.shards[shard]) > SHARD_HOSTS_MAX or (
            hosts_max and after.count_owned(token, [shard]) > token_share(SHARD_HOSTS_MAX)
        ):
            raise RefusalError(
                RefusalCode.TOO_MANY,
                f"{name} cannot be added, because too many host names have the same hash, which happens"
                " only if they were chosen for that",
                "look for generated names with `lb host list`, and remove them",
            )


def apply_host_command(registry: Registry, command: HostCommand) -> tuple[Registry, Reply]:
    """Apply a `HostCommand`. The outcome is `CREATED` if it added a name."""
    hosts = write_hosts(registry.hosts, command)
    if hosts is registry.hosts:
        return registry, Reply(Outcome.UNCHANGED, registry.revision)
    is_created = len(hosts) > len(registry.hosts) and not isinstance(command, RestoreHosts)
    outcome = Outcome.CREATED if is_created else Outcome.CHANGED
    after = replace(registry, revision=registry.revision + 1, hosts=hosts)
    return after, Reply(outcome, after.revision)


def check_saved_hosts(saved: HostTable) -> None:
    """Validate the names of a backup. Raise `RefusalError`, or another error for a malformed row."""
    for name, host in iter_saved_hosts(saved):
        _check_saved_host(name, host.site, host.owner)


def _check_saved_host(name: str, site: str, owner: str) -> None:
    check_site_and_names(site, [name])
    if _CONTROL_CHARACTER.search(owner):
        raise InvalidCommandError(f"the owner of {name} has control characters in its name")


def restored_hosts(current: HostTable, saved: HostTable, *, keep_others: bool = False) -> HostTable:
    """
    Return the table after a restore: the backup's names, with their sites and owners.

    The backup's certificates and failures are out of date, so they are ignored. A name that still
    exists keeps its own. For the others, the leader looks for a stored certificate before it orders one.
    With `keep_others`, the names that are not in the backup remain.
    """
    edits: dict[str, Host | None] = {} if keep_others else dict.fromkeys(current)
    for name, host in iter_saved_hosts(saved):
        edits[name] = _restored_host(current.get(name), host)
    return current.with_edits(edits)


def _restored_host(kept: Host | None, saved: Host | SavedHost) -> Host:
    issued, failure = (kept.certificate, kept.failure) if kept else (None, None)
    return Host(saved.site, saved.owner, saved.added_at, issued, failure)


def diff_restored_hosts(current: Mapping[str, Any], saved: Mapping[str, Any]) -> Iterator[str]:
    """Yield lines for the names that a restore removes and adds. The arguments are backups."""
    before, saved_hosts = (HostTable.from_dict(backup.get("hosts", {})) for backup in (current, saved))
    after = restored_hosts(before, saved_hosts)
    changed = sorted(after.names_changed_since(before))
    for sign, hosts in (("-", before), ("+", after)):
        names = [name for name in changed if name in hosts]
        for name in names[:CHANGES_LISTED_MAX]:
            yield f"{sign} host {name} of site {hosts[name].site}"
        if len(names) > CHANGES_LISTED_MAX:
            yield f"{sign} {len(names) - CHANGES_LISTED_MAX:,} more host names"


def iter_saved_hosts(saved: HostTable) -> Iterable[tuple[str, Host]]:
    """Return all rows, including any that an edit of the backup has put in the wrong shard."""
    return ((name, Host.decode(row)) for shard in saved.shards for name, row in shard.items())


def check_site_and_names(site: str, names: Collection[str]) -> None:
    """Raise `RefusalError` unless one command can carry this site and these names."""
    if not is_valid_name(site):
        raise InvalidCommandError(f'"{truncate_for_error(site)}" is not a valid site name')
    _check_count(names)
    for name in names:
        check_host_name(name)


def _check_count(items: Collection[object]) -> None:
    if not 0 < len(items) <= HOSTS_PER_COMMAND_MAX:
        raise InvalidCommandError(f"one request must have 1 to {HOSTS_PER_COMMAND_MAX:,} host names")


def _owned_by_another_token(name: str) -> RefusalError:
    return RefusalError(
        RefusalCode.HOST_TAKEN,
        f"{name} was added by another token",
        "change it with that token, or with a token that has the write role",
    )
