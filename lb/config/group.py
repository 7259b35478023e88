"""The shape of `[cluster]`: who the others are, and how they know each other."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Any, Literal

from pydantic import model_validator

from lb.config.addresses import BadAddressError, backend_address, listen_address
from lb.config.kinds import Kind, ListenAddress, Whole, is_number, shown, wrong
from lb.config.secrets import PlainSecret, SharedSecrets
from lb.config.section import File, Named, Section, Several, restart, setting
from lb.config.store import StoreTls, StoreUrl
from lb.model import ElectionRule

VOTERS_MAX = 7


@dataclass(frozen=True, slots=True)
class GroupListen(ListenAddress):
    """Where other members reach us: TCP, as they are on other machines."""

    words = 'address, like "10.0.0.1:9901", ":9901"'

    def read(self, value: object) -> str:
        """Take an address with a port."""
        text = ListenAddress.read(self, value)
        if listen_address(text).path:
            raise wrong("members talk over TCP", 'like "127.0.0.1:9901"')
        return text


@dataclass(frozen=True, slots=True)
class MemberAddress(Kind):
    """Where a member is, as others reach it."""

    words = 'address, like "10.0.0.2:9901", "lb-2.example:9901"'

    def read(self, value: object) -> str:
        """Take a host and a port."""
        if is_number(value):
            raise wrong(f"{shown(value)} is no address", 'like "10.0.0.2:9901"')
        try:
            address = backend_address(self.text(value))
        except BadAddressError as error:
            hint = error.hint.replace(":80", ":9901")
            raise wrong(str(error).replace("backends are", "members are"), hint) from None
        if address.path or address.secure:
            raise wrong(f"{shown(value)} is no member's address", 'like "10.0.0.2:9901"')
        return str(address)


@dataclass(frozen=True, slots=True)
class Voter(Kind):
    """Whether this instance votes."""

    words = 'true, false or "auto"'

    def read(self, value: object) -> bool | str:
        """Take a boolean, its name, or `auto`."""
        if isinstance(value, bool) or value == "auto":
            return value
        if value in ("true", "false"):
            return value == "true"
        raise wrong(f'{shown(value)} is none of true, false and "auto"')

    def schema(self) -> dict[str, Any]:
        return {"enum": [True, False, "auto"]}


class GroupTls(Section):
    """By which certificates members know each other."""

    noun = "a group's tls"

    cert: File = setting(
        ..., "A PEM file: this member's certificate, which carries its name.", "a.pem"
    )
    key: File = setting(..., "A PEM file with its private key, without a passphrase.", "a.key")
    ca: File = setting(
        ..., "A PEM file with the group's own authority; no other is believed.", "cluster-ca.pem"
    )


class Group(Section):
    """The instances that agree on backends. Left out: a group of one."""

    noun = "[cluster]"

    listen: Annotated[str, GroupListen()] = restart(
        ..., "Where other members reach us.", "10.0.0.1:9901"
    )
    members: dict[Named, Annotated[str, MemberAddress()]] = restart(
        {},
        "The first members, by name, as others reach them.",
        {"a": "10.0.0.1:9901", "b": "10.0.0.2:9901", "c": "10.0.0.3:9901"},
    )
    join: Several[Annotated[str, MemberAddress()]] = restart(
        [],
        "Instead of members, or with them: instances of a running group to ask.",
        ["10.0.0.2:9901"],
    )
    voter: Annotated[Literal["auto"] | bool, Voter()] = restart(
        "auto",
        'Whether this instance votes; "auto": as long as there are fewer voters than `voters`.',
        False,
    )
    voters: Annotated[int, Whole(1, VOTERS_MAX)] = restart(
        3, "How many voters there should be: 3, or 5 where two may fail at once; an odd number."
    )
    election: ElectionRule | None = setting(
        None,
        "By which rule a leader is elected. A group that runs changes over once the files of all"
        " members name the same one.",
        "raft",
    )
    store: Annotated[str, StoreUrl()] | None = setting(
        None,
        "An existing etcd, ZooKeeper or Redis that keeps what is agreed on, instead of a log of"
        " our own. A password has a key of its own.",
        "etcd://10.0.0.9:2379,10.0.0.10:2379",
    )
    store_password: Annotated[str, PlainSecret()] = setting(
        "", "The password of the name in `store`.", repr=False
    )
    store_password_file: File | None = setting(None, "A file that holds it.", "store.password")
    store_tls: StoreTls | None = setting(
        None,
        "The store is spoken to by TLS.",
        {"ca": "store-ca.pem", "cert": "a.pem", "key": "a.key"},
    )
    tls: GroupTls | None = setting(
        None,
        "Members know each other by certificates. Read again when the files change.",
        {"cert": "a.pem", "key": "a.key", "ca": "cluster-ca.pem"},
    )
    secret: Annotated[tuple[str, ...], SharedSecrets()] = setting(
        (),
        "Members know each other by this. Two lines while it is changed: the first is sent, both"
        " are accepted.",
        repr=False,
    )
    secret_file: File | None = setting(
        None, "A file that holds the secret; read again at a reload.", "cluster.secret"
    )

    @property
    def security(self) -> Literal["tls", "secret", "none"]:
        """How members know each other."""
        if self.tls is not None:
            return "tls"
        return "secret" if self.secret or self.secret_file else "none"

    @model_validator(mode="after")
    def _others_are_known(self) -> Group:
        if self.store is None and not self.members and not self.join:
            raise wrong(
                "a group has neither members nor join: there is nobody to agree with",
                'add members = { a = "10.0.0.1:9901", b = "10.0.0.2:9901" }',
            )
        if self.store is not None and self.join:
            raise wrong(
                "who is in the group is written in the store", "leave this out", at=("join",)
            )
        if self.voters % 2 == 0:
            raise wrong(
                f"a group of {self.voters} voters survives no more than one of {self.voters - 1}",
                f"say {self.voters - 1} or {self.voters + 1}",
                at=("voters",),
            )
        seen: dict[str, str] = {}
        for name, address in self.members.items():
            if address in seen:
                raise wrong(
                    f"{shown(address)} is {seen[address]}'s already",
                    "each member has an address of its own",
                    at=("members", name),
                )
            seen[address] = name
        return self
