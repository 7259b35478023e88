"""
Publishes the TXT record of a DNS-01 challenge (RFC 8555 8.4), and waits for its propagation.

A successful update does not prove that the CA will see the record. A secondary server may lag, and
servers accept updates at a CNAME or below a delegation without ever serving them. The value is
therefore read back from every authoritative server. A caching resolver is asked only after that,
and is given the time for an older answer to expire. Only the order process imports this module.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Final

import dns.exception
import dns.name
import dns.rcode
import dns.rdatatype
from dns.message import Message
from dns.name import Name

from lb.certificates.holds import CACHE_MARGIN_S, CACHE_WAIT_MAX_S
from lb.certificates.order.dns_lookup import (
    ADDRESS_TYPES,
    DnsLookup,
    Servers,
    is_authoritative,
    query_servers,
    records_in,
)
from lb.certificates.order.dns_providers import PROVIDERS, DnsChallengeError, TxtRecord
from lb.certificates.order.order_messages import CacheWait, DnsSettings, Progress, RecordInUse

POLL_S: Final = 1.0
ASSUMED_TTL_S: Final = 60  # If no server has shown the record's TTL.
# The wait before the first query to a resolver, if no authoritative server could confirm the value.
RESOLVER_DELAY_S: Final = 10.0


class DnsChallenge:
    """
    The challenge record for one certificate. The constructor looks up its name.

    Args:
        settings: The keys of the provider in `[acme_dns]`.
        hostname: The certificate's name, which may be a wildcard.
        warn: Receives problems that do not prevent the order.
        report: Receives the events that the controller must know before the order ends.

    Raises:
        DnsChallengeError: The record's name or zone could not be found.
    """

    def __init__(
        self,
        settings: DnsSettings,
        hostname: str,
        warn: Callable[[str], None],
        report: Callable[[Progress], None],
    ) -> None:
        self._settings = settings
        self._warn = warn
        self._report = report
        self._lookup = DnsLookup(settings)
        self._zone, self._name = self._lookup.locate(hostname)
        self._host = dns.name.from_text(hostname.removeprefix("*."))
        self.record_name = self._name.to_text().lower()

    @contextmanager
    def published(self, value: str, *, shares_resolver: bool = False) -> Iterator[None]:
        """
        Publish the TXT value that the CA expects, for the duration of the block.

        `shares_resolver` means that the CA may use the same resolver as this instance.

        Raises:
            DnsChallengeError: The value could not be published, or did not propagate in time.
        """
        settings, record = self._settings, TxtRecord(self._zone, self._name, value)
        servers, resolvers = self._servers_to_check()
        resolving = _servers_that_resolve(servers, self._host) if self._name.is_subdomain(self._host) else {}
        update, added = PROVIDERS[settings["provider"]], False
        try:
            update(settings, "present", record)
            added = True
            time.sleep(settings["propagation_delay"])
            ttls = self._wait_for_servers(servers, record)
            if resolvers:
                ttls += self._wait_for_resolvers(resolvers, record, is_confirmed=bool(ttls))
            if shares_resolver:
                ttls += self._outlast_own_resolver(record)
            self._report(RecordInUse(self.record_name, max(ttls, default=ASSUMED_TTL_S)))
            if _has_stopped_resolving(resolving, self._host):
                self._warn(
                    f"{self._host} resolves only through a wildcard DNS record, and the challenge record"
                    " hides that wildcard, so the host is unreachable during each renewal and until DNS"
                    f" caches expire; add an A, AAAA or CNAME record for {self._host} itself"
                )
            yield
        finally:
            try:
                update(settings, "cleanup", record)  # An update that seemed to fail may have taken effect.
            except DnsChallengeError as error:
                if added:
                    self._warn(
                        f'the TXT value "{value}" remains at {self._name} and must be removed manually:'
                        f" {error}"
                    )

    def _servers_to_check(self) -> tuple[Servers, Servers]:
        """Return the authoritative servers and the caching resolvers that must return the value."""
        if not self._settings["propagation_check"]:
            return {}, {}
        listed = self._settings["propagation_servers"]
        if not listed:
            return self._lookup.name_servers(self._zone, self._warn), {}
        responses = query_servers(listed, self._zone, "SOA", recurse=False)
        # A server that does not respond to this query may be a resolver too.
        servers = {each: each for each, response in responses.items() if is_authoritative(response)}
        return servers, {each: each for each in listed if each not in servers}

    def _wait_for_resolvers(self, resolvers: Servers, record: TxtRecord, *, is_confirmed: bool) -> list[int]:
        """Like `_wait_for_servers`, but avoid a query so early that they would cache the value's absence."""
        if not is_confirmed:
            if authorities := self._lookup.authorities(self._zone):
                with suppress(DnsChallengeError):  # Only the listed servers decide.
                    self._wait_for_servers({each: each for each in authorities}, record)
            elif not self._settings["propagation_delay"]:
                time.sleep(min(RESOLVER_DELAY_S, self._settings["propagation_timeout"]))
        return self._wait_for_servers(resolvers, record, is_confirmed=is_confirmed)

    def _wait_for_servers(
        self, servers: Servers, record: TxtRecord, *, is_confirmed: bool = False
    ) -> list[int]:
        """
        Wait until every server returns the value, and return the TTLs that they reported.

        If another server has confirmed the value, an address that has never responded is skipped. An
        example is an IPv6 address on a machine that has only IPv4. The timeout is extended once, until
        the answers that resolvers have cached expire.
        """
        timeout_s, is_extended = self._settings["propagation_timeout"], False
        deadline = time.monotonic() + timeout_s
        pending: dict[str, Message | None] = dict.fromkeys(servers)  # The last response from each address.
        ttls: list[int] = []
        while pending:
            for address, response in query_servers(pending, record.name, "TXT").items():
                pending[address] = response
                if _has_value(response, record):
                    del pending[address]
                    ttls.append(_ttl_s(response))
            if (ttls or is_confirmed) and not any(pending.values()):
                break
            if time.monotonic() >= deadline:
                cached_s = max(_cached_s(last) if last else 0.0 for last in pending.values())
                if is_extended or not cached_s:
                    raise _propagation_error(servers, pending, record, timeout_s)
                self._report(CacheWait(self.record_name, cached_s))
                deadline, is_extended = time.monotonic() + cached_s, True
            time.sleep(POLL_S)
        confirmed = {name for address, name in servers.items() if address not in pending}
        for name in sorted(set(servers.values()) - confirmed):
            self._warn(f"the name server {name} did not respond, so the challenge was not checked there")
        return ttls

    def _outlast_own_resolver(self, record: TxtRecord) -> list[int]:
        """
        If this instance's resolver has cached an answer without the value, wait until that expires.

        Return the TTL of the value, if the resolver has it. It may never have it, because it may see
        another version of the zone than the CA does.
        """
        try:
            response = self._lookup.resolve(record.name, "TXT")
        except dns.exception.DNSException as error:
            self._warn(f"cannot check whether the resolver has cached {record.name}: {error}")
            return []
        if _has_value(response, record):
            return [_ttl_s(response)]
        if cached_s := _cached_s(response):
            self._report(CacheWait(self.record_name, cached_s))
            time.sleep(cached_s)
        return []


def _propagation_error(
    servers: Servers, pending: Mapping[str, Message | None], record: TxtRecord, timeout_s: float
) -> DnsChallengeError:
    states = "; ".join(
        (address if servers[address] == address else f"{servers[address]} ({address})")
        + (f" returned {dns.rcode.to_text(last.rcode())} without it" if last else " did not respond")
        for address, last in pending.items()
    )
    advice = "check the zone's replication, or increase acme_dns.propagation_timeout"
    if any(last and records_in(last, record.name, "CNAME") for last in pending.values()):
        advice = f"that name is an alias, so set the target in acme_dns.delegation, or {advice}"
    return DnsChallengeError(
        f"the TXT value at {record.name} did not reach all name servers within {timeout_s:g} s:"
        f" {states}; {advice}"
    )


def _ttl_s(response: Message) -> int:
    """Return how long a response may be cached. For a negative one, see RFC 2308 5."""
    negative = [
        min(each.ttl, each[0].minimum) for each in response.authority if each.rdtype == dns.rdatatype.SOA
    ]
    return max([each.ttl for each in response.answer] + negative, default=0)


def _cached_s(response: Message) -> float:
    """Return the seconds until a resolver replaces this response, or 0 if it is not from a cache."""
    if is_authoritative(response) or response.rcode() not in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN):
        return 0.0
    return min(_ttl_s(response), CACHE_WAIT_MAX_S) + CACHE_MARGIN_S


def _servers_that_resolve(servers: Iterable[str], host: Name) -> dict[str, list[str]]:
    """Return the addresses of the servers that resolve `host`, by record type."""
    resolving = {}
    for record_type in ADDRESS_TYPES:
        servers = responses = query_servers(servers, host, record_type)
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
        for response in query_servers(addresses, host, record_type).values()
    )


def _has_value(response: Message, record: TxtRecord) -> bool:
    values = (b"".join(each.strings) for each in records_in(response, record.name, "TXT"))
    return record.value.encode() in values
