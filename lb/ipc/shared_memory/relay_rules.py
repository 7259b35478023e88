"""
Rules for open TCP connections, in a memory file that reaches every worker of an instance.

A draining worker has no controller, and may belong to the version before an upgrade, but `primary` and
`health.close` must still apply to its connections. The supervisor therefore holds one file, and passes
it on in an upgrade. A change of the format needs a new `handover.PROTOCOL`.

    header   version, lease, length and checksum of the body; then the header's own checksum
    body     a JSON object with the `RelayRule` of each upstream

Only the controller writes. A reader that sees a wrong checksum tries again at its next tick.

Workers answer with POSIX read locks on offsets beyond the data, which the kernel releases when a process
exits. The controller therefore needs no list of the workers, and never waits for a dead one.

    [version, _CLAIMS)   The worker has applied `version`, and nothing later.
    _CLAIMS + hash       The worker may still have connections to a departed endpoint.
"""

import fcntl
import os
from collections.abc import Collection, Mapping
from hashlib import blake2b
from struct import Struct
from time import monotonic_ns
from typing import Final, NamedTuple
from zlib import crc32

import orjson

from lb.support.fast_dataclass import dataclass
from lb.support.typed_json import from_json

_HEADER: Final = Struct("=QdII")
_CHECKSUM: Final = Struct("=I")
_BODY_OFFSET: Final = _HEADER.size + _CHECKSUM.size
_CLAIMS: Final = 1 << 62
_FLOCK: Final = Struct("@hhqqi4x")  # `struct flock`: type, whence, start, length and process ID.

NamedAddress = tuple[str, str]  # An endpoint's address and host name; see `model.endpoint_id`.


@dataclass(frozen=True, slots=True)
class RelayRule:
    """
    Which endpoints of an upstream may have connections. The default allows all.

    Attributes:
        primary: The only address that may have connections, "" for none, or None without `primary`.
        open: Whether new connections to the primary may be made.
        needs_lease: No address may have connections once the lease has expired.
        alone: The instance chose the primary without a quorum. This is for the next controller.
        failing: With `health.close`, the IDs of the endpoints that fail their check.
        current: With `health.close`, the upstream's endpoints. This is for the next controller.
        departed: Former endpoints, which are checked for as long as a worker claims them.
        removed: The upstream has left the config. Nothing checks its connections, so they are reset.
    """

    primary: str | None = None
    open: bool = False
    needs_lease: bool = False
    alone: bool = False
    failing: tuple[str, ...] = ()
    current: tuple[NamedAddress, ...] = ()
    departed: tuple[NamedAddress, ...] = ()
    removed: bool = False


UNRESTRICTED: Final = RelayRule()
CLOSED: Final = RelayRule(primary="")
REMOVED: Final = RelayRule(removed=True)


class _Header(NamedTuple):
    version: int = 0
    lease_until: float = 0.0  # In monotonic seconds.
    length: int = 0
    checksum: int = 0


class RelayRules:
    """One process's access to the file, and the rules that it has last read or written."""

    def __init__(self, fd: int) -> None:
        """Take ownership of `fd`. Closing any other descriptor of the file would release the locks."""
        self._fd = fd
        self._header = _Header()
        self._claims: set[int] = set()
        self.rules: Mapping[str, RelayRule] = {}

    def close(self) -> None:
        os.close(self._fd)

    @property
    def version(self) -> int:
        """A number that increases whenever `rules` changes."""
        return self._header.version

    @property
    def lease_until(self) -> float:
        """The monotonic time until which the instance is known to have the cluster's current primaries."""
        return self._header.lease_until

    def read(self) -> bool:
        """Update `rules` and `lease_until` from the file. Return whether the rules have changed."""
        data = os.pread(self._fd, _BODY_OFFSET, 0)
        fields = data[: _HEADER.size]
        if data[_HEADER.size :] != _CHECKSUM.pack(crc32(fields)):
            return False
        header = _Header(*_HEADER.unpack(fields))
        has_changed = header.version != self.version
        if has_changed:
            body = os.pread(self._fd, header.length, _BODY_OFFSET)
            if crc32(body) != header.checksum:
                return False
            self.rules = from_json(dict[str, RelayRule], orjson.loads(body))
        self._header = header
        return has_changed

    # For the controller

    def write(self, rules: Mapping[str, RelayRule], lease_until: float) -> bool:
        """Publish the rules together with the lease. Return whether the rules have changed."""
        header = self._header._replace(lease_until=lease_until)
        has_changed = rules != self.rules
        if has_changed:
            body = orjson.dumps(rules)
            os.pwrite(self._fd, body, _BODY_OFFSET)
            # The clock exceeds every earlier version, even if that one's header is unreadable.
            header = _Header(max(monotonic_ns(), self.version + 1), lease_until, len(body), crc32(body))
        if header != self._header:
            fields = _HEADER.pack(*header)
            os.pwrite(self._fd, fields + _CHECKSUM.pack(crc32(fields)), 0)
        self.rules, self._header = rules, header
        return has_changed

    def is_applied(self, version: int) -> bool:
        """Whether every living worker has applied `version` or a later one."""
        return not version or not self._is_locked(version - 1)

    def is_claimed(self, upstream: str, address: str) -> bool:
        """Whether a worker may still have connections to a departed endpoint."""
        return self._is_locked(_claim_offset(upstream, address))

    def _is_locked(self, offset: int) -> bool:
        query = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, offset, 1, 0)
        return bool(_FLOCK.unpack(fcntl.fcntl(self._fd, fcntl.F_GETLK, query))[0] != fcntl.F_UNLCK)

    # For a worker

    def register(self) -> None:
        """Make the controller wait for this process. Call this before the first `read`."""
        fcntl.lockf(self._fd, fcntl.LOCK_SH, _CLAIMS, 0)

    def acknowledge(self) -> None:
        """Confirm that the rules that were last read have been applied."""
        if self.version:
            fcntl.lockf(self._fd, fcntl.LOCK_UN, self.version, 0)

    def claim(self, endpoints: Collection[tuple[str, str]]) -> None:
        """Claim exactly these departed endpoints, each given by its upstream and address."""
        offsets = {_claim_offset(*each) for each in endpoints}
        for offset in offsets ^ self._claims:
            fcntl.lockf(self._fd, fcntl.LOCK_SH if offset in offsets else fcntl.LOCK_UN, 1, offset)
        self._claims = offsets


def _claim_offset(upstream: str, address: str) -> int:
    return _CLAIMS + int.from_bytes(blake2b(f"{upstream} {address}".encode(), digest_size=7).digest())
