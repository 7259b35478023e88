"""Settings for an external store (etcd, ZooKeeper or Redis) that holds the cluster state."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final, Literal, cast

from pydantic import model_validator

from lb.config.addresses import BadAddressError, backend_address
from lb.config.section import File, Section, require_pair, setting
from lb.config.value_types import Kind, shown, wrong

StoreKind = Literal["etcd", "zookeeper", "redis"]

PORTS: Final[dict[StoreKind, int]] = {"etcd": 2379, "zookeeper": 2181, "redis": 6379}
SERVERS_MAX: Final = 9
STORE_KEYS: Final = ("store", "store_password", "store_password_file", "store_tls")
PREFIX: Final = "accord"  # the key prefix if the URL has no path

_URL = re.compile(
    "(?P<kind>\\w+)://(?:(?P<user>[^@/:]*)(?P<password>:[^@/]*)?@)?(?P<servers>[^/?#]+)/?(?P<path>[\\w./-]*)"
)


@dataclass(frozen=True, slots=True)
class StorePlace:
    """A parsed store URL: the kind, the servers as `host:port`, the user and the key prefix."""

    kind: StoreKind
    servers: tuple[str, ...]
    user: str = ""
    path: str = PREFIX


@dataclass(frozen=True, slots=True)
class StoreUrl(Kind):
    """The URL of an external store."""

    words = 'URL, such as "etcd://10.0.0.9:2379,10.0.0.10:2379"'

    def read(self, value: object) -> str:
        """Validate a URL with one or more servers, and return it unchanged."""
        text = self.text(value)
        store_place(text)
        return text


def store_place(text: str) -> StorePlace:
    """Parse a store URL, or raise the error that `wrong` creates."""
    example = 'for example "etcd://10.0.0.9:2379,10.0.0.10:2379"'
    found = _URL.fullmatch(text)
    if found is None:
        raise wrong(f"{shown(text)} is not a valid store URL", example)
    if found["password"]:
        raise wrong(
            "the store URL must not contain a password, because it is displayed to others",
            "use cluster.store_password_file",
        )
    if found["kind"] not in PORTS:
        raise wrong(f"unknown store type {shown(found['kind'])}", f"use one of {', '.join(PORTS)}")
    kind = cast(StoreKind, found["kind"])
    servers = []
    for server in found["servers"].split(","):
        has_port = re.search(r":\d+$", server) is not None
        try:
            address = backend_address(server if has_port else f"{server}:{PORTS[kind]}")
        except BadAddressError as error:
            raise wrong(
                f"{shown(server)} is not a valid server address: {error}", example
            ) from None
        if address.path or address.secure:
            raise wrong(f"{shown(server)} is not a valid server address", example)
        servers.append(str(address))
    if len(servers) > (1 if kind == "redis" else SERVERS_MAX):
        raise wrong(
            f"{len(servers)} servers are too many for {kind}",
            "use a single Redis server: failover to a replica can lose writes"
            if kind == "redis"
            else f"the maximum is {SERVERS_MAX}",
        )
    return StorePlace(kind, tuple(servers), found["user"] or "", found["path"].strip("/") or PREFIX)


class StoreTls(Section):
    """TLS settings for connections to the external store."""

    noun = "[cluster] store_tls"

    ca: File = setting(
        "",
        "CA certificates (PEM file) for verifying the store. Defaults to the system's CAs.",
        "store-ca.pem",
    )
    cert: File = setting(
        "", "Client certificate (PEM file) to present if the store requests one.", "a.pem"
    )
    key: File = setting("", "Private key of the client certificate (PEM file).", "a.key")

    @model_validator(mode="after")
    def _fits(self) -> StoreTls:
        require_pair(self.cert, self.key)
        return self
