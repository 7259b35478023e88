"""
Finds the record in which a DNS-01 challenge must be published, and the servers of its zone.

A resolver caches its answers, including that a name does not exist (RFC 2308), and the CA may use
the same resolver. The resolver is therefore asked only for the zone above a challenge record and for
that zone's name servers. Questions about the record itself go to those servers, unless none of them
responds. Only the order process imports this module.
"""

from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, Final, NamedTuple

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

from lb.certificates.order.dns_providers import DNS_PORT, DnsChallengeError
from lb.certificates.order.order_messages import DnsSettings
from lb.config.sections.acme import RECORD_NAME
from lb.support.host_port import split_host_port

CNAMES_MAX: Final = 8
SERVERS_MAX: Final = 32  # Addresses of authoritative servers that are polled.
LOOKUP_TIMEOUT_S: Final = 10.0  # For one lookup through the resolver, including retries.
QUERY_TIMEOUT_S: Final = 2.0  # For one query to an authoritative server, over UDP and then over TCP.
# A label that no zone defines, so that any record found for it comes from a wildcard.
PROBE_LABEL: Final = "_accord-wildcard-probe"
ADDRESS_TYPES: Final = ("A", "AAAA")

Servers = Mapping[str, str]  # The name of each name server, by its address ("IP" or "IP:PORT").


class RecordLocation(NamedTuple):
    """The absolute name of a challenge record, and the zone that contains it."""

    zone: Name
    name: Name


class DnsLookup:
    """The lookups for one order. `settings` are the keys of the provider."""

    def __init__(self, settings: DnsSettings) -> None:
        self._settings = settings
        addresses = settings["resolver"]
        try:
            self._resolver = dns.resolver.Resolver(configure=not addresses)
        except dns.exception.DNSException as error:
            raise DnsChallengeError(f"cannot use the system's resolver: {error}; set resolver") from None
        if addresses:
            self._resolver.nameservers = [
                dns.nameserver.Do53Nameserver(*_ip_and_port(each)) for each in addresses
            ]
        self._resolver.lifetime = LOOKUP_TIMEOUT_S
        self._authorities: dict[Name, list[str]] = {}  # By zone; see `authorities`.

    def locate(self, hostname: str) -> RecordLocation:
        """
        Return where to publish the challenge for a certificate's name, which may be a wildcard.

        Raises:
            DnsChallengeError: A lookup failed, or the CNAME records do not lead to a usable name.
        """
        host = hostname.removeprefix("*.")
        try:
            if target := self._settings["delegation"].get(host):
                return self._find_zone_of_record(dns.name.from_text(target))
            return self._follow_delegation(dns.name.from_text(f"_acme-challenge.{host}"))
        except dns.exception.DNSException as error:
            raise DnsChallengeError(f"cannot find the DNS zone of the challenge record: {error}") from None

    def name_servers(self, zone: Name, warn: Callable[[str], None]) -> Servers:
        """Return the addresses of the servers in the zone's NS records, or raise DnsChallengeError."""
        try:
            hosts = [each.target for each in records_in(self.resolve(zone, "NS"), zone, "NS")]
        except dns.exception.DNSException as error:
            raise DnsChallengeError(f"cannot find the name servers of zone {zone}: {error}") from None
        servers: dict[str, str] = {}
        for host in hosts[:SERVERS_MAX]:
            for record_type in ADDRESS_TYPES:
                with suppress(dns.exception.DNSException):  # Many servers have only one type of address.
                    servers |= {each.address: str(host) for each in self._resolver.resolve(host, record_type)}
            if str(host) not in servers.values():
                warn(
                    f"the name server {host} has no address of its own, so the challenge was not"
                    " checked there"
                )
        if not servers:
            raise DnsChallengeError(f"no name server of zone {zone} has an address; check its NS records")
        return dict(list(servers.items())[:SERVERS_MAX])

    def authorities(self, zone: Name) -> list[str]:
        """Return the addresses of a zone's reachable authoritative servers, preferring the listed ones."""
        if zone not in self._authorities:
            found = _with_authority(self._settings["propagation_servers"], zone)
            if not found:
                with suppress(DnsChallengeError):  # The propagation check reports this if it matters.
                    found = _with_authority(self.name_servers(zone, lambda _: None), zone)
            self._authorities[zone] = found
        return self._authorities[zone]

    def resolve(self, name: Name, record_type: str) -> Message:
        """Return the resolver's response, which it may cache. Raises `dns.exception.DNSException`."""
        try:
            return self._resolver.resolve(name, record_type, raise_on_no_answer=False).response
        except dns.resolver.NXDOMAIN as error:
            response: Message = error.responses()[name]  # type: ignore[no-untyped-call]
            return response

    def _follow_delegation(self, start: Name) -> RecordLocation:
        """Return the end of the CNAME chain from `start`."""
        location = self._find_zone_of_record(start)
        for _ in range(CNAMES_MAX + 1):
            zone, name = location
            target = self._alias(zone, name)
            if target is None:
                return location
            # A CNAME from a wildcard is not a delegation, and the TXT record will take precedence over
            # it. The wildcard then also matches below the name, which it would not if the name existed
            # (RFC 4592 2.2.1).
            like_wildcard = target == self._alias(zone, dns.name.from_text(PROBE_LABEL, name.parent()))
            if like_wildcard and target == self._alias(zone, dns.name.from_text(PROBE_LABEL, name)):
                return location
            # The owner of the zone chooses this name, and it becomes an argument of the operator's command.
            if not RECORD_NAME.fullmatch(target.to_text()):
                raise DnsChallengeError(
                    f"{start} is an alias of {target}, which is not a valid record name; use only letters,"
                    " digits, underscores and hyphens in the CNAME's target, and do not start a label with"
                    " a hyphen"
                )
            try:
                location = self._find_zone_of_record(target)
            except DnsChallengeError, dns.exception.DNSException:
                if like_wildcard:  # Some servers match a wildcard against only one label.
                    return location
                raise
        raise DnsChallengeError(
            f"{start} leads through more than {CNAMES_MAX} CNAME records; check for a loop"
        )

    def _find_zone_of_record(self, name: Name) -> RecordLocation:
        """Return the zone that contains a challenge record. The record may be a zone of its own."""
        zone = name.parent()
        # A resolver would follow a CNAME, and might fail at its target.
        while zone != dns.name.root and (
            records_in(self.resolve(zone, "CNAME"), zone, "CNAME")
            or not records_in(self.resolve(zone, "SOA"), zone, "SOA")
        ):
            zone = zone.parent()
        response = self._query(zone, name, "CNAME")
        if not records_in(response, name, "CNAME") and (
            any(each.name == name for each in response.authority)  # A referral, or the zone's own SOA.
            or records_in(self._query(zone, name, "SOA"), name, "SOA")
        ):
            return RecordLocation(name, name)
        if zone == dns.name.root:
            raise DnsChallengeError(f"no DNS zone contains {name}; check the host name and acme_dns.resolver")
        return RecordLocation(zone, name)

    def _alias(self, zone: Name, name: Name) -> Name | None:
        """Return the target of the CNAME record at `name`, if there is one."""
        aliases = records_in(self._query(zone, name, "CNAME"), name, "CNAME")
        return aliases[0].target if aliases else None

    def _query(self, zone: Name, name: Name, record_type: str) -> Message:
        """Ask the zone's own servers about a name, or the resolver if none of them can be used."""
        # A name directly below the root or a top-level domain may be a private zone, which only the
        # resolver knows.
        if zone != dns.name.root and len(name) > 3:
            for address in self.authorities(zone):
                response = query_servers([address], name, record_type, recurse=False).get(address)
                if response and response.rcode() in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN):
                    return response
        return self.resolve(name, record_type)


def records_in(response: Message, name: Name, record_type: str) -> list[Any]:
    """Return the records of `name` itself, without those of a CNAME's target."""
    wanted = name, dns.rdatatype.from_text(record_type)
    return [
        each for records in response.answer if (records.name, records.rdtype) == wanted for each in records
    ]


def is_authoritative(response: Message) -> bool:
    """Return whether a response comes from the zone's own data rather than from a cache."""
    return bool(response.flags & dns.flags.AA)


def query_servers(
    addresses: Iterable[str], name: Name, record_type: str, *, recurse: bool = True
) -> dict[str, Message]:
    """
    Query servers concurrently. Return the responses by address, omitting unreachable servers.

    Without `recurse`, a server that turns out to be a resolver looks nothing up, and so caches nothing.
    """

    def query(address: str) -> Message | None:
        ip, port = _ip_and_port(address)
        message = dns.message.make_query(name, record_type, flags=dns.flags.RD if recurse else 0)
        for send in (dns.query.udp, dns.query.tcp):
            with suppress(OSError, EOFError, dns.exception.DNSException):
                response = send(message, ip, QUERY_TIMEOUT_S, port)
                if not response.flags & dns.flags.TC:
                    return response
        return None

    with ThreadPoolExecutor(SERVERS_MAX) as threads:
        pending = {address: threads.submit(query, address) for address in addresses}
    return {address: response for address, each in pending.items() if (response := each.result())}


def _with_authority(addresses: Iterable[str], zone: Name) -> list[str]:
    responses = query_servers(addresses, zone, "SOA", recurse=False)
    return [address for address, response in responses.items() if is_authoritative(response)]


def _ip_and_port(address: str) -> tuple[str, int]:
    ip, port = split_host_port(address)
    return ip, int(port or DNS_PORT)
