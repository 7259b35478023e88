"""An existing store in which a group keeps what it agrees on: where it is, and who we are there."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final, Literal, cast

from pydantic import model_validator

from lb.config.addresses import BadAddressError, backend_address
from lb.config.kinds import Kind, shown, wrong
from lb.config.section import File, Section, require_pair, setting

StoreKind = Literal["etcd", "zookeeper", "redis"]

PORTS: Final[dict[StoreKind, int]] = {"etcd": 2379, "zookeeper": 2181, "redis": 6379}
SERVERS_MAX: Final = 9
STORE_KEYS: Final = ("store", "store_password", "store_password_file", "store_tls")
PREFIX: Final = "accord"  # Where a URL says no other.

_URL = re.compile(
    r"(?P<kind>\w+)://(?:(?P<user>[^@/:]*)(?P<password>:[^@/]*)?@)?(?P<servers>[^/?#]+)/?(?P<path>[\w./-]*)"
)


@dataclass(frozen=True, slots=True)
class StorePlace:
    """A store, its servers as `host:port`, our name there, and what our keys are under."""

    kind: StoreKind
    servers: tuple[str, ...]
    user: str = ""
    path: str = PREFIX


@dataclass(frozen=True, slots=True)
class StoreUrl(Kind):
    """Where a store is."""

    words = 'URL, like "etcd://10.0.0.9:2379,10.0.0.10:2379"'

    def read(self, value: object) -> str:
        """Take a URL with one server or more; it is kept as it was written."""
        text = self.text(value)
        store_place(text)
        return text


def store_place(text: str) -> StorePlace:
    """Take a URL apart, or say what is wrong with it."""
    example = 'like "etcd://10.0.0.9:2379,10.0.0.10:2379"'
    found = _URL.fullmatch(text)
    if found is None:
        raise wrong(f"{shown(text)} is no store", example)
    if found["password"]:
        raise wrong("a URL is shown to others", "say cluster.store_password_file")
    if found["kind"] not in PORTS:
        raise wrong(f"no store is of the kind {shown(found['kind'])}", f"say {', '.join(PORTS)}")
    kind = cast(StoreKind, found["kind"])
    servers = []
    for server in found["servers"].split(","):
        has_port = re.search(r":\d+$", server) is not None
        try:
            address = backend_address(server if has_port else f"{server}:{PORTS[kind]}")
        except BadAddressError as error:
            raise wrong(f"{shown(server)} is no server: {error}", example) from None
        if address.path or address.secure:
            raise wrong(f"{shown(server)} is no server", example)
        servers.append(str(address))
    if len(servers) > (1 if kind == "redis" else SERVERS_MAX):
        raise wrong(
            f"{len(servers)} servers are too many for {kind}",
            "Redis keeps every write only as one server, without replicas that take over"
            if kind == "redis"
            else f"{SERVERS_MAX} are enough to reach it",
        )
    return StorePlace(kind, tuple(servers), found["user"] or "", found["path"].strip("/") or PREFIX)


class StoreTls(Section):
    """How the store and this instance know each other."""

    noun = "a store's tls"

    ca: File = setting(
        "", "A PEM file with who may vouch for the store; without it the system's.", "store-ca.pem"
    )
    cert: File = setting("", "A PEM file: what we show to the store, if it asks.", "a.pem")
    key: File = setting("", "A PEM file with its private key.", "a.key")

    @model_validator(mode="after")
    def _fits(self) -> StoreTls:
        require_pair(self.cert, self.key)
        return self
