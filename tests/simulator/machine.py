"""
The simulated state machine: registers and lists for clients, plus the real registry.

Membership changes are also applied to the registry, which stores members by name and address.

Commands carry the client id and call number. Each client's latest response is part of the state,
and therefore of snapshots, so a retry gets that response and is not applied again.
"""

import zlib
from dataclasses import dataclass, field, replace

import orjson

from harness.registries import new_registry
from lb.raft.membership import decode_conf_change
from lb.raft.messages import ConfState, Entry, EntryKind
from lb.registry.codec import decode_command, encode_command
from lb.registry.commands import ApplyFile, Command, Reply
from lb.registry.members import apply_member_change
from lb.registry.serialize import to_dict
from lb.registry.state import Registry, registry_from_dict, state_hash
from lb.registry.state_machine import apply
from lb.registry.values import Actor, ChangeStamp, FileBackend, Member
from simulator.histories import Effect, Kind, Value
from simulator.revisions import initial

REGISTRY_ID = "5" * 32
SHOP, SHOP_BACKEND = "shop", "10.8.0.2:80"
UPSTREAM = "app"
BY_SIMULATOR = Actor(source="simulator")


@dataclass(frozen=True, slots=True)
class Answer:
    """The response to one call. `value` is the key's value after the call."""

    number: int
    done: bool
    value: Value
    revision: int


def encode(client: int, number: int, kind: Kind, key: str, args: tuple[int, int]) -> bytes:
    """Encode a client command. `args` are the new value and the value that a CAS expects."""
    return b"%d %d %s %s %d %d" % (client, number, kind.value.encode(), key.encode(), *args)


def encode_for_registry(command: Command) -> bytes:
    """Encode a registry command as a log entry."""
    return b"R" + encode_command(command)


def founded(conf: ConfState, backends: int, *, shop: bool = False) -> Registry:
    """
    Return a cluster's initial registry, with its members and configured backends.

    `shop` adds an upstream whose backend is changed by both rollouts and operators.
    """
    never = ChangeStamp(BY_SIMULATOR, 0, 0.0)
    members = {
        number: Member(number, f"m{number}", address_of(number), number in conf.voters, never)
        for number in sorted(conf.members)
    }
    reported = tuple(FileBackend(f"10.9.0.{number}:80") for number in range(1, backends + 1))
    command = ApplyFile(upstream=UPSTREAM, by=BY_SIMULATOR, at=0.0, declared=reported)
    registry = apply(new_registry(REGISTRY_ID, members=members), command)[0]
    more = replace(command, upstream=SHOP, declared=(FileBackend(SHOP_BACKEND),))
    return apply(registry, more)[0] if shop else registry


def address_of(number: int) -> str:
    """Return where a member listens."""
    return f"10.1.0.{number}:9901"


@dataclass(slots=True)
class Machine:
    """One member's state, changed only by `take`. Equal states have equal checksums (`mark`)."""

    values: dict[str, Value] = field(default_factory=dict)
    revision: int = 0
    answers: dict[int, Answer] = field(default_factory=dict)
    registry: Registry = field(default_factory=lambda: new_registry(REGISTRY_ID))
    term: int = 0  # Term of the last applied entry.
    mark: int = 0
    command: Command | None = None  # The last applied entry's registry command, if any.
    reply: Reply | None = None
    effect: Effect | None = None  # Effect of the last applied command, if any.

    def take(self, entry: Entry) -> tuple[int, Answer] | None:
        """Apply one log entry. For a client command, return the client and the response."""
        self.effect = self.command = self.reply = None
        self.term = entry.term
        if entry.kind is EntryKind.NORMAL:
            return self.apply(entry.data, entry.term)
        if entry.kind is EntryKind.CONF:
            self._change(entry.data)
        return None

    def _change(self, data: bytes) -> None:
        change = decode_conf_change(data)
        self._hold(apply_member_change(self.registry, change.kind.action, change.member, change.context))

    def apply(self, data: bytes, term: int) -> tuple[int, Answer] | None:
        """Apply one command; see `take`."""
        if not data:
            return None
        if data.startswith(b"R"):
            self.command = decode_command(data[1:])
            registry, self.reply = apply(self.registry, self.command, term)
            assert not self.reply.failed, self.reply.refusal  # An exception must not pass for a refusal.
            self._hold(registry)
            return None
        parts = data.split(b" ")
        client, number = int(parts[0]), int(parts[1])
        last = self.answers.get(client)
        if last is not None and last.number >= number:
            # A duplicate. If it is older than the latest call, no client is waiting for it.
            return (client, last) if last.number == number else None
        kind, key = Kind(parts[2].decode()), parts[3].decode()
        result = self._do(number, kind, key, (int(parts[4]), int(parts[5])))
        if result.done:
            self.effect = Effect(client, number, key, result.value)
        self.answers[client] = result
        self._mark(b"%d %d %d %d" % (client, number, result.revision, result.done))
        return client, result

    def _do(self, number: int, kind: Kind, key: str, args: tuple[int, int]) -> Answer:
        put, expected = args
        held = self.values.get(key, initial(key))
        if kind is Kind.CAS and held != expected:
            return Answer(number, False, held, self.revision)
        after: Value = (*held, put) if isinstance(held, tuple) else put
        self.values[key] = after
        self.revision += 1
        return Answer(number, True, after, self.revision)

    def _hold(self, registry: Registry) -> None:
        if registry is not self.registry:
            self.registry = registry
            self._mark(state_hash(registry).encode())

    def _mark(self, data: bytes) -> None:
        self.mark = zlib.crc32(data, self.mark)

    def read(self, key: str) -> tuple[Value, int]:
        """Return a key's value and the current revision."""
        return self.values.get(key, initial(key)), self.revision

    def save(self) -> bytes:
        """Serialise the state. Uncompressed, it would need many snapshot chunks in every run."""
        plain = orjson.dumps(
            {
                "values": self.values,
                "revision": self.revision,
                "answers": [
                    [client, one.number, one.done, one.value, one.revision]
                    for client, one in self.answers.items()
                ],
                "registry": to_dict(self.registry),
                "term": self.term,
                "mark": self.mark,
            }
        )
        return zlib.compress(plain, level=1)

    @classmethod
    def load(cls, data: bytes) -> Machine:
        """Read what `save` wrote."""
        plain = orjson.loads(zlib.decompress(data))
        return cls(
            values={key: _value(value) for key, value in plain["values"].items()},
            revision=plain["revision"],
            answers={
                client: Answer(number, done, _value(value), revision)
                for client, number, done, value, revision in plain["answers"]
            },
            registry=registry_from_dict(plain["registry"]),
            term=plain["term"],
            mark=plain["mark"],
        )


def _value(plain: int | list[int]) -> Value:
    return tuple(plain) if isinstance(plain, list) else plain
