"""
The table of runtime host names: each name's site, owner, certificate and last failure.

The table can have 100,000 rows, so it is not a `Table` of data classes. It consists of `SHARDS`
dictionaries from a name to one compact string. A write copies only the shards that it changes, and
readers find the changed shards by identity. `host_commands` has the rules for writes.

The table never holds a private key. Each member stores the certificates in its data directory.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from enum import StrEnum
from math import isfinite
from typing import Final

from lb.support.fast_dataclass import dataclass
from lb.support.host_shards import SHARDS, shard_of
from lb.support.json_types import JsonDict

# A write costs as much as its shard, and a client can choose names that all fall into one. In a full
# table, ordinary names put about 390 into each.
SHARD_HOSTS_MAX: Final = 1_000
# While a name's DNS points elsewhere, the pause between checks doubles from the first to the last value.
DNS_CHECK_FIRST_S: Final = 10
DNS_CHECK_LAST_S: Final = 600

_SEPARATOR: Final = "\t"
_FIELD_COUNT: Final = 13
_NO_ROWS: Final[Mapping[str, str]] = {}


class HostState(StrEnum):
    """The state of a name's own certificate."""

    READY = "ready"
    PENDING = "pending"  # The order is queued or in progress.
    WAITING_FOR_DNS = "waiting-for-dns"
    RATE_LIMITED = "rate-limited"
    FAILED = "failed"


INACTIVE: Final = "inactive"  # Reported for a name that the config keeps its site from serving.
REPORTED_HOST_STATES: Final = (*(each.value for each in HostState), INACTIVE)


@dataclass(frozen=True, slots=True)
class HostCertificate:
    """
    The latest certificate of a name. The times are Unix times.

    `issuer` is a short digest of the CA and the profile, so that a change of either causes a renewal.
    `obtained_at` identifies the certificate, and is later than that of its predecessor.
    """

    not_before: int
    not_after: int
    issuer: str
    obtained_at: int


@dataclass(frozen=True, slots=True)
class HostFailure:
    """
    The reason why a name's certificate has not been obtained or renewed. The times are Unix times.

    Attributes:
        state: Any state except `READY`. It is `PENDING` after a request to retry.
        count: The number of consecutive failed orders, which determines the backoff.
        at: When the name entered this state.
        retry_at: When the next order is due. In the state `WAITING_FOR_DNS`, that order is placed
            even if DNS still points elsewhere, because a CDN may be in front of the cluster.
        skip_dns_check: The next order is placed without checking DNS first.
    """

    state: HostState
    count: int
    at: int
    retry_at: int
    reason: str = ""
    skip_dns_check: bool = False

    def next_attempt(self, now: float) -> int:
        """
        Return the time of the next order or, if it is earlier, of the first DNS check after `now`.

        The checks follow a fixed schedule, so that they need no writes to the registry.
        """
        if self.state is not HostState.WAITING_FOR_DNS:
            return self.retry_at
        check_at, pause_s = self.at + DNS_CHECK_FIRST_S, 2 * DNS_CHECK_FIRST_S
        while check_at <= now and pause_s < DNS_CHECK_LAST_S:
            check_at, pause_s = check_at + pause_s, 2 * pause_s
        if check_at <= now:
            check_at += (int(now - check_at) // DNS_CHECK_LAST_S + 1) * DNS_CHECK_LAST_S
        return min(check_at, self.retry_at)


@dataclass(frozen=True, slots=True)
class Host:
    """A runtime host name. `owner` is the name of the token that added it, at Unix time `added_at`."""

    site: str
    owner: str
    added_at: float
    certificate: HostCertificate | None = None
    failure: HostFailure | None = None

    def state(self, now: float) -> HostState:
        """
        Return the state of the name's own certificate at Unix time `now`.

        A name whose renewal has failed is ready until its certificate expires. The result does not
        apply to a name that needs no certificate of its own, which only the config can tell.
        """
        if self.certificate is not None and now < self.certificate.not_after:
            return HostState.READY
        return self.failure.state if self.failure else HostState.PENDING

    def encode(self) -> str:
        """Return the stored form. The order of its fields must never change after a release."""
        issued, failure = self.certificate, self.failure
        fields: list[object] = [self.site, self.owner, f"{self.added_at:.3f}".removesuffix(".000")]
        fields += (
            (issued.not_before, issued.not_after, issued.issuer, issued.obtained_at) if issued else [""] * 4
        )
        if failure:
            fields += failure.state.value, failure.count, failure.at, failure.retry_at
            fields += failure.reason, "skip-dns-check" if failure.skip_dns_check else ""
        return _SEPARATOR.join(map(str, fields)).rstrip(_SEPARATOR)

    @staticmethod
    def decode(row: str) -> Host:
        """Parse the result of `encode`. Raise ValueError if it is malformed."""
        fields = row.split(_SEPARATOR)
        fields += [""] * (_FIELD_COUNT - len(fields))
        site, owner, added_at, not_before, not_after, issuer, obtained_at = fields[:7]
        state, count, at, retry_at, reason, skip = fields[7:]
        if not isfinite(float(added_at)):
            raise ValueError(f"{added_at} is not a time")
        issued = None
        if not_after:
            issued = HostCertificate(int(not_before), int(not_after), issuer, int(obtained_at))
        failure = None
        if state:
            failure = HostFailure(HostState(state), int(count), int(at), int(retry_at), reason, bool(skip))
        return Host(site, owner, float(added_at), issued, failure)


def site_of_row(row: str) -> str:
    """Return the site in a row of `HostTable.shards`, much faster than `Host.decode`."""
    return row.partition(_SEPARATOR)[0]


class HostTable(Mapping[str, Host]):
    """
    An immutable mapping from host names to `Host` values, in no useful order.

    Attributes:
        shards: For each shard, its names and their encoded rows. A shard that a write does not change
            remains the same object.
    """

    __slots__ = ("_count", "_owners", "shards")

    def __init__(self, shards: tuple[Mapping[str, str], ...] = (_NO_ROWS,) * SHARDS) -> None:
        self.shards = shards
        self._count = sum(map(len, shards))
        self._owners: dict[int, Counter[str]] = {}  # By shard index, for the shards that were counted.

    def __getitem__(self, name: str) -> Host:
        return Host.decode(self.shards[shard_of(name)][name])

    def __contains__(self, name: object) -> bool:
        return isinstance(name, str) and name in self.shards[shard_of(name)]

    def __iter__(self) -> Iterator[str]:
        for shard in self.shards:
            yield from shard

    def __len__(self) -> int:
        return self._count

    def __eq__(self, other: object) -> bool:
        return isinstance(other, HostTable) and self.shards == other.shards

    def __hash__(self) -> int:
        return self._count

    def __repr__(self) -> str:
        return f"<HostTable of {self._count} names>"

    def with_edits(self, edits: Mapping[str, Host | None]) -> HostTable:
        """Return the table after writing each row, or itself if nothing changes. None removes a name."""
        copies: dict[int, dict[str, str]] = {}
        for name, host in edits.items():
            index, row = shard_of(name), host.encode() if host else None
            if self.shards[index].get(name) == row:
                continue
            if index not in copies:
                copies[index] = dict(self.shards[index])
            if row is None:
                del copies[index][name]
            else:
                copies[index][name] = row
        if not copies:
            return self
        after = HostTable(tuple(copies.get(index, shard) for index, shard in enumerate(self.shards)))
        after._owners = self._owners.copy()
        for index in copies:
            after._owners.pop(index, None)
        return after

    def count_owned(self, owner: str, shards: Iterable[int] = range(SHARDS)) -> int:
        """Return how many names a token has added. Only the shards that have changed are read again."""
        total = 0
        for index in shards:
            if index not in self._owners:
                rows = self.shards[index].values()
                self._owners[index] = Counter(row.split(_SEPARATOR, 2)[1] for row in rows)
            total += self._owners[index][owner]
        return total

    def names_changed_since(self, before: HostTable) -> Iterator[str]:
        """Yield the names that were added, changed or removed. Unchanged shards cost nothing."""
        for old, new in zip(before.shards, self.shards, strict=True):
            if old is not new:
                yield from (name for name, row in new.items() if old.get(name) != row)
                yield from (name for name in old if name not in new)

    def names_by_registration(self, shard: int) -> dict[str, list[str]]:
        """Return the names in the shard with this index, by their site, a space and their `added_at`."""
        found: dict[str, list[str]] = {}
        for name, row in self.shards[shard].items():
            site, _, added_at = row.split(_SEPARATOR, 3)[:3]
            found.setdefault(f"{site} {added_at}", []).append(name)
        return found

    def to_dict(self) -> JsonDict:
        """Return the stored form: the shards that have rows, by hexadecimal index. They are not copied."""
        return {f"{index:02x}": shard for index, shard in enumerate(self.shards) if shard}

    @staticmethod
    def from_dict(data: JsonDict) -> HostTable:
        """Build a table from the result of `to_dict`, without validating its rows."""
        shards = {f"{index:02x}": _NO_ROWS for index in range(SHARDS)}
        if not data.keys() <= shards.keys():
            raise ValueError("the table of host names has an unknown shard")
        return HostTable(tuple(dict(data[key]) if key in data else _NO_ROWS for key in shards))
