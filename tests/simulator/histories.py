"""
The record of client calls, with their results and times.

A call that never got a response may have been applied once, at any time after it was made.
"""

from dataclasses import dataclass, field
from enum import Enum

NEVER = 1 << 62

Value = int | tuple[int, ...]


class Kind(Enum):
    """What a call does to its key."""

    READ = "read"
    PUT = "put"
    CAS = "cas"
    APPEND = "append"


class End(Enum):
    """How a call ended."""

    OK = "ok"
    FAILED = "failed"  # Definitely not applied.
    UNKNOWN = "unknown"


@dataclass(slots=True)
class Call:
    """One call of one client. `value` is the value read; `done` is whether a CAS succeeded."""

    client: int
    number: int
    kind: Kind
    key: str
    called: int
    put: int = 0
    expected: int = 0
    returned: int = NEVER
    end: End = End.UNKNOWN
    done: bool = True
    value: Value = 0
    revision: int = 0

    @property
    def name(self) -> tuple[int, int]:
        """Return the call's identity in the state machine, which its retries share."""
        return self.client, self.number

    def __str__(self) -> str:
        what = {
            Kind.READ: f"read {self.key}",
            Kind.PUT: f"put {self.key}={self.put}",
            Kind.CAS: f"cas {self.key} {self.expected}->{self.put}",
            Kind.APPEND: f"append {self.key}+{self.put}",
        }[self.kind]
        until = "never" if self.returned == NEVER else str(self.returned)
        result = f"{self.value}@{self.revision}{'' if self.done else ' not done'}"
        end = result if self.end is End.OK else self.end.value
        return f"c{self.client}.{self.number} [{self.called}, {until}] {what}: {end}"


@dataclass(slots=True)
class History:
    """All calls of one run, in the order in which they were made."""

    calls: list[Call] = field(default_factory=list)

    def by_key(self) -> dict[str, list[Call]]:
        """Group the calls by key. Keys are independent, so each can be checked separately."""
        keys: dict[str, list[Call]] = {}
        for call in self.calls:
            keys.setdefault(call.key, []).append(call)
        return keys


@dataclass(frozen=True, slots=True)
class Effect:
    """The effect of one revision: the call that caused it and the new value of its key."""

    client: int
    number: int
    key: str
    value: Value
