"""Schema of `[cluster]`: the members, and how they authenticate each other."""

from contextlib import suppress
from ipaddress import ip_address
from typing import Annotated, Literal, get_args

from pydantic import field_validator, model_validator

from lb.config.sections.store import StoreTls, StoreUrl
from lb.config.values.address_types import ListenAddress
from lb.config.values.addresses import BadAddressError, parse_backend_address, parse_listen_address
from lb.config.values.secrets import SharedSecrets, UnhashedSecret
from lb.config.values.section import Bool, File, NameStr, OneOrMany, Section, restart_only_setting, setting
from lb.config.values.value_errors import quote_value, value_error
from lb.config.values.value_types import Choice, Integer, ValueType, is_number
from lb.model import ElectionAlgorithm
from lb.net.ip import unmap_ipv4

VOTERS_MAX = 7
VIRTUAL_ADDRESSES_MAX = 64


class ClusterListenAddress(ListenAddress):
    """The cluster listen address. It must be TCP, as other members are on other machines."""

    description = 'address, such as "10.0.0.1:9901" or ":9901"'

    def parse(self, value: object) -> str:
        """Parse a listen address, rejecting Unix sockets."""
        text = ListenAddress.parse(self, value)
        if parse_listen_address(text).path:
            raise value_error(
                "the cluster address must be a TCP address, not a Unix socket", 'for example "127.0.0.1:9901"'
            )
        return text


class MemberAddress(ValueType):
    """The address at which other members reach a member."""

    description = 'address, such as "10.0.0.2:9901" or "lb-2.example:9901"'

    def parse(self, value: object) -> str:
        """Parse `host:port`."""
        if is_number(value):
            raise value_error(f"{quote_value(value)} is not an address", 'for example "10.0.0.2:9901"')
        try:
            address = parse_backend_address(self.require_str(value))
        except BadAddressError as error:
            hint = error.hint.replace(":80", ":9901")
            raise value_error(str(error), hint) from None
        if address.path or address.secure or address.service:
            raise value_error(
                f"{quote_value(value)} is not a valid member address", 'for example "10.0.0.2:9901"'
            )
        return str(address)


class VirtualAddress(ValueType):
    """An IP address that moves between the members."""

    description = 'IP address, such as "10.0.0.100"'

    def parse(self, value: object) -> str:
        """Return the address in canonical form."""
        text = self.require_str(value)
        try:
            ip = unmap_ipv4(ip_address(text))
        except ValueError:
            raise value_error(
                f"{quote_value(text)} is not an IP address",
                'write it without a port or a prefix length, for example "10.0.0.100"',
            ) from None
        needs_zone = "%" in text or (ip.version == 6 and ip.is_link_local)
        if ip.is_unspecified or ip.is_loopback or ip.is_multicast or needs_zone:
            raise value_error(
                f"{quote_value(text)} cannot move between machines", "use an unused address of their network"
            )
        return str(ip)


class PeerAddress(ValueType):
    """The IP address at which a member's keepalived receives VRRP advertisements."""

    description = 'IP address, such as "10.0.0.1" or "fe80::1"'

    def parse(self, value: object) -> str:
        """Return the address in canonical form."""
        text = self.require_str(value)
        with suppress(ValueError):
            ip = unmap_ipv4(ip_address(text))
            if not (ip.is_unspecified or ip.is_loopback or ip.is_multicast or "%" in text):
                return str(ip)
        raise value_error(
            f"{quote_value(text)} is not an IP address that other machines can reach",
            'write it without a port, a prefix length or a zone, for example "10.0.0.1"',
        )


class ClusterTls(Section):
    """Mutual TLS (mTLS) between cluster members."""

    noun = "[cluster] tls"

    cert: File = setting(
        ...,
        "Certificate of this member (PEM file). It must be issued for the member's instance.name.",
        "a.pem",
    )
    key: File = setting(..., "Private key of the certificate (PEM file, without a passphrase).", "a.key")
    ca: File = setting(
        ...,
        "CA certificate (PEM file) for verifying other members. No other CA is trusted.",
        "cluster-ca.pem",
    )


class Cluster(Section):
    """Clustering: replicate the backends and their state between instances."""

    noun = "[cluster]"

    address: Annotated[str, ClusterListenAddress()] = restart_only_setting(
        ..., "Address on which this instance accepts connections from other cluster members.", "10.0.0.1:9901"
    )
    members: dict[NameStr, Annotated[str, MemberAddress()]] = restart_only_setting(
        {},
        "Initial members that bootstrap the cluster. Each entry maps a member's instance.name to the"
        " address at which the other members reach it. A member that lists itself is preferred as a voter.",
        {"a": "10.0.0.1:9901", "b": "10.0.0.2:9901", "c": "10.0.0.3:9901"},
    )
    join: OneOrMany[Annotated[str, MemberAddress()]] = restart_only_setting(
        [],
        "Addresses of members of an existing cluster to join. You can set this key with or without"
        " `members`.",
        ["10.0.0.2:9901"],
    )
    virtual_addresses: OneOrMany[Annotated[str, VirtualAddress()]] = setting(
        [],
        "IP addresses that clients use, and that keepalived moves between the members. Accord raises an alarm"
        " unless exactly one member holds each address. `lb cluster keepalived` prints keepalived's config.",
        ["10.0.0.100"],
    )
    unicast_peers: dict[NameStr, OneOrMany[Annotated[str, PeerAddress()]]] = setting(
        {},
        "Addresses for keepalived on a network without multicast. Each entry maps a member's instance.name to"
        " its own IP addresses, with one for each address family and network of `virtual_addresses`.",
        {"a": ["10.0.0.1"], "b": ["10.0.0.2"], "c": ["10.0.0.3"]},
    )
    role: Annotated[Literal["auto", "voter", "learner"], Choice(("auto", "voter", "learner"))] = (
        restart_only_setting(
            "auto",
            'Whether this instance votes ("voter") or only receives the changes ("learner"). With "auto",'
            " it becomes a voter if the cluster has fewer voters than `voters`, and a learner takes its vote"
            " if it is gone for a minute. Such votes also spread over the zones, and otherwise return to the"
            ' instances in `members`. Setting "learner" on a voter takes effect only when you remove that'
            " member and let it join again.",
            "learner",
        )
    )
    voters: Annotated[int, Integer(1, VOTERS_MAX)] = restart_only_setting(
        3,
        "Target number of voting members, which must be odd. 3 voters tolerate one failure, and 5"
        " tolerate two.",
    )
    election: Annotated[ElectionAlgorithm, Choice(get_args(ElectionAlgorithm))] | None = setting(
        None,
        'Leader election algorithm: "paxos" or "raft". A new cluster uses "paxos", which suits everyone. A'
        " running cluster switches once the config files of all members specify the same"
        " algorithm.",
        "raft",
    )
    share_load: Bool = setting(
        True,
        "Tell the other members how many requests this instance has in flight to each backend, and let"
        ' balance = "auto" count theirs.',
    )
    store: Annotated[str, StoreUrl()] | None = setting(
        None,
        "URL of an external etcd, ZooKeeper or Redis store. The cluster then keeps its shared state (the"
        " registry) in that store instead of on the members' disks. The scheme is etcd://, zookeeper:// or"
        " redis://. Put the password in store_password, not in the URL.",
        "etcd://10.0.0.9:2379,10.0.0.10:2379",
    )
    store_password: Annotated[str, UnhashedSecret()] = setting(
        "", "Password of the user in the `store` URL.", repr=False
    )
    store_password_file: File | None = setting(
        None,
        "File that contains the store password, as an alternative to `store_password`.",
        "store.password",
    )
    store_tls: StoreTls | None = setting(
        None,
        "Connect to the external store over TLS.",
        {"ca": "store-ca.pem", "cert": "a.pem", "key": "a.key"},
    )
    tls: ClusterTls | None = setting(
        None,
        "Authenticate cluster members with mutual TLS (mTLS). Certificates are reloaded when their"
        " files change.",
        {"cert": "a.pem", "key": "a.key", "ca": "cluster-ca.pem"},
    )
    secret: Annotated[tuple[str, ...], SharedSecrets()] = setting(
        (),
        "Shared secret that authenticates cluster members. To rotate the secret, give two secrets on"
        " separate lines. This member then authenticates with the first secret, and accepts either secret"
        " from other members.",
        repr=False,
    )
    secret_file: File | None = setting(
        None,
        "File that contains the shared secret, as an alternative to `secret`. It is read again on reload.",
        "cluster.secret",
    )

    @property
    def voter(self) -> Literal["auto"] | bool:
        """Whether this instance wants to vote, in the form that members send to each other."""
        return "auto" if self.role == "auto" else self.role == "voter"

    @property
    def security(self) -> Literal["tls", "secret", "none"]:
        """How members authenticate each other."""
        if self.tls is not None:
            return "tls"
        return "secret" if self.secret or self.secret_file else "none"

    @field_validator("virtual_addresses", mode="after")
    @classmethod
    def _check_virtual_addresses(cls, addresses: list[str]) -> list[str]:
        if len(addresses) > VIRTUAL_ADDRESSES_MAX:
            raise value_error(
                f"too many virtual addresses: {len(addresses)}", f"the maximum is {VIRTUAL_ADDRESSES_MAX}"
            )
        for address in addresses:
            if addresses.count(address) > 1:
                raise value_error(f"{quote_value(address)} is listed twice", "remove one of them")
        return addresses

    @model_validator(mode="after")
    def _check_members_have_own_addresses(self) -> Cluster:
        own = [parse_listen_address(self.address), *map(parse_backend_address, self.members.values())]
        for address in own:
            if address.host in self.virtual_addresses:
                raise value_error(
                    f"{quote_value(address.host)} is a member's own address, so it cannot move to another",
                    "use an unused address of the members' network",
                    at=("virtual_addresses",),
                )
        return self

    @model_validator(mode="after")
    def _check_unicast_peers(self) -> Cluster:
        versions = {ip_address(each).version for each in self.virtual_addresses}
        used = set(self.virtual_addresses)
        for name, addresses in self.unicast_peers.items():
            if missing := versions - {ip_address(each).version for each in addresses}:
                raise value_error(
                    f"member {name} has no IPv{min(missing)} address, so it would miss advertisements",
                    "list one of its own addresses for each address family in virtual_addresses",
                    at=("unicast_peers", name),
                )
            if shared := used.intersection(addresses):
                raise value_error(
                    f"{quote_value(min(shared))} is a virtual address or belongs to another member",
                    f"use an address that only member {name} has",
                    at=("unicast_peers", name),
                )
            used.update(addresses)
        if len(self.unicast_peers) == 1:
            raise value_error(
                "unicast_peers lists only one member, so its keepalived has no peer",
                "list every member that runs keepalived, including this one",
                at=("unicast_peers",),
            )
        return self

    @model_validator(mode="after")
    def _check_membership(self) -> Cluster:
        if self.store is None and not self.members and not self.join:
            raise value_error(
                "[cluster] requires members, join or store to find the other members",
                'add members = { a = "10.0.0.1:9901", b = "10.0.0.2:9901" }',
            )
        if self.store is not None and self.join:
            raise value_error(
                "join cannot be used with store, because the store records the members",
                "remove join",
                at=("join",),
            )
        if self.voters % 2 == 0:
            raise value_error(
                f"voters (the number of members that elect the leader) must be odd: {self.voters} "
                f"voters tolerate no more failures than {self.voters - 1}",
                f"use {self.voters - 1} or {self.voters + 1}",
                at=("voters",),
            )
        seen: dict[str, str] = {}
        for name, address in self.members.items():
            if address in seen:
                raise value_error(
                    f"{quote_value(address)} is already the address of member {seen[address]}",
                    "each member needs its own address",
                    at=("members", name),
                )
            seen[address] = name
        return self
