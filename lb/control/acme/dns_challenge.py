"""
Publishes the TXT record of a DNS-01 challenge (RFC 8555 8.4), and waits for its propagation.

A successful update does not prove that the CA will see the record. A secondary server may lag, and
servers accept updates at a CNAME or below a delegation without ever serving them. The value is
therefore read back from every authoritative server. Only the order process imports this module.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Any, Final

import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.nameserver
import dns.query
import dns.rcode
import dns.rdatatype
import dns.resolver
from dns.message import Message
from dns.name import Name

from lb.control.acme.dns_providers import DNS_PORT, PROVIDERS, DnsChallengeError, DnsSettings, TxtRecord
from lb.support.host_port import split_host_port

CNAMES_MAX: Final = 8
SERVERS_MAX: Final = 32  # Addresses of authoritative servers that are polled.
LOOKUP_TIMEOUT_S: Final = 10.0  # For one lookup through the resolver, including retries.
QUERY_TIMEOUT_S: Final = 2.0  # For one query to an authoritative server, over UDP and then over TCP.
POLL_S: Final = 1.0
# A label that no zone defines, so that any record found for it comes from a wildcard.
PROBE_LABEL: Final = "_accord-wildcard-probe"
ADDRESS_TYPES: Final = ("A", "AAAA")
_SAFE_LABEL: Final = re.compile(rb"\w[\w-]*")

Servers = Mapping[str, str]  # The name of each name server, by its address ("IP" or "IP:PORT").


@contextmanager
def published_challenge(
    settings: DnsSettings, hostname: str, value: str, warn: Callable[[str], None]
) -> Iterator[None]:
    """
    Publish a challenge's TXT value for the duration of the block.

    Args:
        settings: The keys of `[acme_dns]`.
        hostname: The certificate's name, which may be a wildcard.
        value: The TXT value that the CA expects.
        warn: Receives problems that do not prevent the order.

    Raises:
        DnsChallengeError: The value could not be published, or did not propagate in time.
    """
    try:
        host = dns.name.from_text(hostname.removeprefix("*."))
        resolver = _make_resolver(settings["resolver"])
        name = _follow_delegation(resolver, dns.name.from_text("_acme-challenge", host))
        record = TxtRecord(_find_zone(resolver, name), name, value)
    except dns.exception.DNSException as error:
        raise DnsChallengeError(f"cannot find the DNS zone of the challenge record: {error}") from None
    servers: Servers = {each: each for each in settings["propagation_servers"]}
    servers = servers or _find_name_servers(resolver, record.zone, warn)
    resolving = _servers_that_resolve(servers, host) if name.is_subdomain(host) else {}
    update, added = PROVIDERS[settings["provider"]], False
    try:
        update(settings, "present", record)
        added = True
        _wait_for_propagation(servers, record, settings["propagation_timeout"], warn)
        if _has_stopped_resolving(resolving, host):
            warn(
                f"{host} resolves only through a wildcard DNS record, and the challenge record hides that"
                " wildcard, so the host is unreachable during each renewal and until DNS caches expire;"
                f" add an A, AAAA or CNAME record for {host} itself"
            )
        yield
    finally:
        try:
            update(settings, "cleanup", record)  # An update that seemed to fail may have taken effect.
        except DnsChallengeError as error:
            if added:
                warn(f'the TXT value "{value}" remains at {name} and must be removed manually: {error}')


def _make_resolver(addresses: list[str]) -> dns.resolver.Resolver:
    resolver = dns.resolver.Resolver(configure=not addresses)
    if addresses:
        resolver.nameservers = [dns.nameserver.Do53Nameserver(*_ip_and_port(each)) for each in addresses]
    resolver.lifetime = LOOKUP_TIMEOUT_S
    return resolver


def _ip_and_port(address: str) -> tuple[str, int]:
    ip, port = split_host_port(address)
    return ip, int(port or DNS_PORT)


def _lookup(resolver: dns.resolver.Resolver, name: Name, record_type: str) -> list[Any]:
    """Return the records of `name` itself, without those of a CNAME's target."""
    try:
        records = resolver.resolve(name, record_type, raise_on_no_answer=False).rrset
    except dns.resolver.NXDOMAIN:
        return []
    return list(records) if records is not None and records.name == name else []


def _follow_delegation(resolver: dns.resolver.Resolver, start: Name) -> Name:
    """Return the name at the end of the CNAME chain from `start`."""
    name = start
    for _ in range(CNAMES_MAX + 1):
        aliases = _lookup(resolver, name, "CNAME")
        # A CNAME from a wildcard is not a delegation, and the TXT record will take precedence over it.
        if not aliases or aliases == _lookup(
            resolver, dns.name.from_text(PROBE_LABEL, name.parent()), "CNAME"
        ):
            return name
        name = aliases[0].target
        # The owner of the zone chooses this name, and it becomes an argument of the operator's command.
        if not all(_SAFE_LABEL.fullmatch(label) for label in name.labels[:-1]):
            raise DnsChallengeError(
                f"{start} is an alias of {name}, which is not a valid record name; use only letters, digits,"
                " underscores and hyphens in the CNAME's target, and do not start a label with a hyphen"
            )
    raise DnsChallengeError(f"{start} leads through more than {CNAMES_MAX} CNAME records; check for a loop")


def _find_zone(resolver: dns.resolver.Resolver, name: Name) -> Name:
    """Return the closest name at or above `name` that has an SOA record."""
    zone = name
    while zone != dns.name.root:
        # A resolver would follow a CNAME, and might fail at its target.
        if not _lookup(resolver, zone, "CNAME") and _lookup(resolver, zone, "SOA"):
            return zone
        zone = zone.parent()
    raise DnsChallengeError(f"no DNS zone contains {name}; check the host name and acme_dns.resolver")


def _find_name_servers(resolver: dns.resolver.Resolver, zone: Name, warn: Callable[[str], None]) -> Servers:
    """Return the addresses of the servers in the zone's NS records."""
    try:
        hosts = [each.target for each in _lookup(resolver, zone, "NS")]
    except dns.exception.DNSException as error:
        raise DnsChallengeError(f"cannot find the name servers of zone {zone}: {error}") from None
    servers: dict[str, str] = {}
    for host in hosts[:SERVERS_MAX]:
        for record_type in ADDRESS_TYPES:
            with suppress(dns.exception.DNSException):  # Many servers have only one type of address.
                servers |= {each.address: str(host) for each in resolver.resolve(host, record_type)}
        if str(host) not in servers.values():
            warn(f"the name server {host} has no address of its own, so the challenge was not checked there")
    if not servers:
        raise DnsChallengeError(f"no name server of zone {zone} has an address; check its NS records")
    return dict(list(servers.items())[:SERVERS_MAX])


def _query_servers(addresses: Iterable[str], name: Name, record_type: str) -> dict[str, Message]:
    """Query servers concurrently. Return the responses by address, omitting unreachable servers."""

    def query(address: str) -> Message | None:
        ip, port = _ip_and_port(address)
        for send in (dns.query.udp, dns.query.tcp):
            with suppress(OSError, EOFError, dns.exception.DNSException):
                response = send(dns.message.make_query(name, record_type), ip, QUERY_TIMEOUT_S, port)
                if not response.flags & dns.flags.TC:
                    return response
        return None

    with ThreadPoolExecutor(SERVERS_MAX) as threads:
        pending = {address: threads.submit(query, address) for address in addresses}
    return {address: response for address, each in pending.items() if (response := each.result())}


def _servers_that_resolve(servers: Iterable[str], host: Name) -> dict[str, list[str]]:
    """Return the addresses of the servers that resolve `host`, by record type."""
    resolving = {}
    for record_type in ADDRESS_TYPES:
        servers = responses = _query_servers(servers, host, record_type)
        resolving[record_type] = [address for address, response in responses.items() if response.answer]
    return resolving


def _has_stopped_resolving(resolving: Mapping[str, list[str]], host: Name) -> bool:
    """
    Return whether a server no longer has the address that it had before the update.

    A record below `host` makes that name exist, and a wildcard matches only names that do not exist
    (RFC 4592 2.2). Not every DNS service follows that rule, so the effect is observed, not predicted.
    """
    return any(
        response.rcode() == dns.rcode.NOERROR and not response.answer
        for record_type, addresses in resolving.items()
        for response in _query_servers(addresses, host, record_type).values()
    )


def _has_value(response: Message, record: TxtRecord) -> bool:
    return any(
        b"".join(each.strings) == record.value.encode()
        for records in response.answer
        if records.name == record.name and records.rdtype == dns.rdatatype.TXT
        for each in records
    )


def _wait_for_propagation(
    servers: Servers, record: TxtRecord, timeout_s: float, warn: Callable[[str], None]
) -> None:
    """
    Wait until every server returns the value.

    If another server has confirmed the value, an address that has never responded is skipped. An
    example is an IPv6 address on a machine that has only IPv4.
    """
    deadline = time.monotonic() + timeout_s
    pending: dict[str, Message | None] = dict.fromkeys(servers)  # The last response from each address.
    while True:
        pending |= _query_servers(pending, record.name, "TXT")
        pending = {
            address: last for address, last in pending.items() if not (last and _has_value(last, record))
        }
        if len(pending) < len(servers) and not any(pending.values()):
            break
        if time.monotonic() >= deadline:
            states = "; ".join(
                (address if servers[address] == address else f"{servers[address]} ({address})")
                + (f" returned {dns.rcode.to_text(last.rcode())} without it" if last else " did not respond")
                for address, last in pending.items()
            )
            raise DnsChallengeError(
                f"the TXT value at {record.name} did not reach all name servers within {timeout_s:g} s:"
                f" {states}; check the zone's replication, or increase acme_dns.propagation_timeout"
            )
        time.sleep(POLL_S)
    confirmed = {name for address, name in servers.items() if address not in pending}
    for name in sorted(set(servers.values()) - confirmed):
        warn(f"the name server {name} did not respond, so the challenge was not checked there")
