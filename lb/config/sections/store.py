"""Settings for an external store (etcd, ZooKeeper or Redis) that holds the registry."""

import re
from typing import Any, Final, Literal, cast

from pydantic import model_validator

from lb.config.values.addresses import BadAddressError, parse_backend_address
from lb.config.values.section import FileOrEmpty, Section, require_cert_and_key, setting
from lb.config.values.value_errors import quote_value, value_error
from lb.config.values.value_types import ValueType
from lb.support.fast_dataclass import dataclass

StoreKind = Literal["etcd", "zookeeper", "redis"]

DEFAULT_PORTS: Final[dict[StoreKind, int]] = {"etcd": 2379, "zookeeper": 2181, "redis": 6379}
SERVERS_MAX: Final = 9
STORE_KEYS: Final = ("store", "store_password", "store_password_file", "store_tls")
DEFAULT_PREFIX: Final = "accord"  # the key prefix if the URL has no path

_URL = re.compile(
    "(?P<kind>\\w+)://(?:(?P<user>[^@/:]*)(?P<password>:[^@/]*)?@)?(?P<servers>[^/?#]+)/?(?P<path>[\\w./-]*)"
)


@dataclass(frozen=True, slots=True)
class StoreLocation:
    """A parsed store URL: the kind, the servers as `host:port`, the user and the key prefix."""

    kind: StoreKind
    servers: tuple[str, ...]
    user: str = ""
    path: str = DEFAULT_PREFIX


class StoreUrl(ValueType):
    """The URL of an external store."""

    description = 'URL, such as "etcd://10.0.0.9:2379,10.0.0.10:2379"'

    def parse(self, value: object) -> str:
        """Validate a URL with one or more servers, and return it unchanged."""
        text = self.require_str(value)
        parse_store_url(text)
        return text

    def schema(self) -> dict[str, Any]:
        return {"type": "string", "pattern": f"^({'|'.join(DEFAULT_PORTS)})://"}


def parse_store_url(text: str) -> StoreLocation:
    """Parse a store URL, or raise the error that `value_error` creates."""
    example = 'for example "etcd://10.0.0.9:2379,10.0.0.10:2379"'
    found = _URL.fullmatch(text)
    if found is None:
        raise value_error(f"{quote_value(text)} is not a valid store URL", example)
    if found["password"]:
        raise value_error(
            "the store URL must not contain a password, because it is displayed to others",
            "use cluster.store_password_file",
        )
    if found["kind"] not in DEFAULT_PORTS:
        raise value_error(
            f"unknown store type {quote_value(found['kind'])}", f"use one of {', '.join(DEFAULT_PORTS)}"
        )
    kind = cast(StoreKind, found["kind"])
    servers = []
    for server in found["servers"].split(","):
        has_port = re.search(r":\d+$", server) is not None
        try:
            address = parse_backend_address(server if has_port else f"{server}:{DEFAULT_PORTS[kind]}")
        except BadAddressError as error:
            raise value_error(
                f"{quote_value(server)} is not a valid server address: {error}", example
            ) from None
        if address.path or address.secure:
            raise value_error(f"{quote_value(server)} is not a valid server address", example)
        servers.append(str(address))
    if len(servers) > (1 if kind == "redis" else SERVERS_MAX):
        raise value_error(
            f"{len(servers)} servers are too many for {kind}",
            "use a single Redis server: failover to a replica can lose writes"
            if kind == "redis"
            else f"the maximum is {SERVERS_MAX}",
        )
    return StoreLocation(
        kind, tuple(servers), found["user"] or "", found["path"].strip("/") or DEFAULT_PREFIX
    )


class StoreTls(Section):
    """TLS settings for connections to the external store."""

    noun = "[cluster] store_tls"

    ca: FileOrEmpty = setting(
        "",
        "CA certificates (PEM file) for verifying the store. Defaults to the system's CAs.",
        "store-ca.pem",
    )
    cert: FileOrEmpty = setting(
        "", "Client certificate (PEM file) to present if the store requests one.", "a.pem"
    )
    key: FileOrEmpty = setting("", "Private key of the client certificate (PEM file).", "a.key")

    @model_validator(mode="after")
    def _check_cert_and_key(self) -> StoreTls:
        require_cert_and_key(self.cert, self.key)
        return self
