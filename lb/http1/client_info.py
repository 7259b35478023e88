"""
Whom a request comes from: the other end of its connection, or whom trusted proxies name.

Nobody is believed by default: what a client says of X-Forwarded-* is dropped and ours is
written. A proxy in `trusted_proxies` is believed about the address before its own, and that
one, if it is trusted too, about the one before: the first that is not is the client, however
much more the field claims (walked from the right, since only the right end is our friends').
"""

from __future__ import annotations

import re
from ipaddress import IPv4Address, IPv6Address
from typing import Final

from lb.http1.head import field_values
from lb.http1.ip import UNIX, client_ip
from lb.http1.networks import Networks

# Entries of X-Forwarded-For that are examined. If all of them are trusted, the last one that was
# examined counts as the client: only trusted addresses can have written such a chain.
HOPS_MAX: Final = 32
ENTRY_CHARS_MAX: Final = 128  # An IPv6 address with brackets, a zone and a port has about 70.

_PORT = re.compile(r"\[([0-9A-Fa-f:.]+(?:%[^\]]*)?)\](?::\d{1,5})?|([0-9.]+):\d{1,5}")
_PROTO = re.compile(rb"https?|wss?")
_PROTO_OF_WEBSOCKET = {b"ws": b"http", b"wss": b"https"}  # Traefik's words for them.
_REQUEST_ID = re.compile(rb"[!-~]{1,128}")
_HOST = re.compile(rb"[A-Za-z0-9._~:\[\]-]{1,255}")


class ClientInfo:
    """
    Whom a request comes from: never changed, and no dataclass, as each connection makes one.

    `address` is the client's, for logs and balancing; `chain` is what X-Forwarded-For says to
    the backend, and `real_ip` the whole line that gives the address alone, b"" for a client on a
    socket file: who reads that one takes all of it for an address. `host` and `request_id` are
    what a trusted proxy said, None where none did. `subject` is whose certificate the other end of
    the connection showed, b"" for none. `believed`: the other end is a trusted proxy.
    """

    __slots__ = (
        "address", "believed", "chain", "host", "proto", "real_ip", "request_id", "subject",
    )  # fmt: skip

    def __init__(self, address: str, chain: bytes, proto: bytes, subject: bytes) -> None:
        self.address = address
        self.chain = chain
        self.proto = proto
        self.subject = subject
        self.real_ip = b"" if address == UNIX else b"\r\nX-Real-IP: " + address.encode()
        self.host: bytes | None = None
        self.request_id: bytes | None = None
        self.believed = False

    def who_asked(self, host: bytes | None) -> ClientInfo:
        """Return it with what the client asked for, where a plugin has another host asked."""
        info = ClientInfo(self.address, self.chain, self.proto, self.subject)
        info.host, info.request_id, info.believed = host, self.request_id, self.believed
        return info


def direct(address: str, proto: bytes = b"http", subject: bytes = b"") -> ClientInfo:
    """Return whom a connection itself comes from."""
    chain = b"unknown" if address == UNIX else address.encode()
    return ClientInfo(address, chain, proto, subject)


def behind(block: bytes, client: ClientInfo, trust: Networks) -> ClientInfo:
    """Return whom a request with these fields comes from, if its connection is a proxy's."""
    chain = b", ".join(field_values(block, b"x-forwarded-for"))
    address = client.address
    entries = chain.decode("latin-1").rsplit(",", HOPS_MAX) if chain else []
    rewritten, trusted = False, address in trust
    for place in range(len(entries) - 1, max(len(entries) - HOPS_MAX, 0) - 1, -1):
        if not trusted:
            break
        entry = entries[place].strip(" \t")
        parsed = _address(entry)
        if parsed is None:
            break  # Whatever stands to its left cannot be told from an invention.
        address = named = str(parsed)
        trusted = trust.has_address(parsed)
        if named != entry:
            # Many a backend takes `203.0.113.5:4711`, as Azure's gateway writes it, for an address
            # as it stands: another for each connection.
            entries[place] = f" {named}" if place else named
            rewritten = True
    if rewritten:
        chain = ",".join(entries).encode("latin-1")
    proto = _one(block, b"x-forwarded-proto", _PROTO) or client.proto
    chain = (chain + b", " if chain else b"") + client.chain
    info = ClientInfo(address, chain, _PROTO_OF_WEBSOCKET.get(proto, proto), client.subject)
    info.host = _one(block, b"x-forwarded-host", _HOST)
    info.request_id = _one(block, b"x-request-id", _REQUEST_ID)
    info.believed = True
    return info


def _address(entry: str) -> IPv4Address | IPv6Address | None:
    """Return an entry's address without its port, or None if it is not an address."""
    if len(entry) > ENTRY_CHARS_MAX:
        return None
    port = _PORT.fullmatch(entry)
    if port is not None:
        entry = port[1] or port[2]
    try:
        return client_ip(entry)
    except ValueError:
        return None


def _one(block: bytes, name: bytes, form: re.Pattern[bytes]) -> bytes | None:
    """Return a field's value, if there is exactly one and it has the form."""
    values = field_values(block, name)
    return values[0] if len(values) == 1 and form.fullmatch(values[0]) else None
