"""
Determines the client of a request: the connection's peer, or the client that trusted proxies
report.

By default no peer is trusted, and its X-Forwarded-* headers are replaced. If the peer is in
`trusted_proxies`, X-Forwarded-For is read from right to left, and the first untrusted address is
the client. Entries further to the left are ignored, because the client could have forged them.
"""

from __future__ import annotations

import re
from base64 import b64encode
from ipaddress import IPv4Address, IPv6Address
from typing import Final

from lb.http.message import ResponseHead, header_values
from lb.net.cidr import Networks
from lb.net.ip import UNIX, parse_client_ip

# Entries of X-Forwarded-For that are examined. If all of them are trusted, the last one that was
# examined counts as the client: only trusted addresses can have written such a chain.
HOPS_MAX: Final = 32
ENTRY_CHARS_MAX: Final = 128  # An IPv6 address with brackets, a zone and a port has about 70.

_PORT = re.compile(r"\[([0-9A-Fa-f:.]+(?:%[^\]]*)?)\](?::\d{1,5})?|([0-9.]+):\d{1,5}")
_PROTO = re.compile(rb"https?|wss?")
_PROTO_OF_WEBSOCKET = {b"ws": b"http", b"wss": b"https"}  # Traefik sends these.
_REQUEST_ID = re.compile(rb"[!-~]{1,128}")
_HOST = re.compile(rb"[A-Za-z0-9._~:\[\]-]{1,255}")
# Bytes that are escaped in X-Client-Cert-SAN, so that one name cannot pass for several.
_SAN_ESCAPED = re.compile(rb'[^!-~]|[,"\\]')
_VARY_LINE = re.compile(rb"\r\nvary:[^\r]*", re.IGNORECASE)
_CERTIFICATE_HEADER = re.compile(
    rb"(?<![^:, \t])(?:client-cert(?:-chain)?|x-client-cert-(?:san|subject))(?![^, \t])", re.IGNORECASE
)


class ClientCertificate:
    """
    A client's verified TLS certificate. Treat it as immutable.

    Attributes:
        der: The certificate in DER format.
        subject: The subject as an RFC 4514 string in ASCII. It may be empty (RFC 5280 4.1.2.6).
        common_name: The first common name (CN) in the subject, or "".
        sans: The subject alternative names, such as `DNS:a.example` or `URI:spiffe://a.example/b`.
        header_lines: The headers for the backend, each preceded by CRLF.
    """

    __slots__ = ("common_name", "der", "header_lines", "sans", "subject")

    def __init__(
        self,
        der: bytes,
        subject: bytes,
        sans: tuple[str, ...],
        *,
        pass_der: bool = True,
        common_name: str = "",
    ) -> None:
        """With `pass_der`, the headers include the whole certificate in Client-Cert (RFC 9440 2.2)."""
        self.der = der
        self.common_name = common_name
        self.subject = subject
        self.sans = sans
        lines = b"\r\nX-Client-Cert-Subject: " + subject if subject else b""
        if sans:
            escaped = [_SAN_ESCAPED.sub(_escape_byte, name.encode()) for name in sans]
            lines += b"\r\nX-Client-Cert-SAN: " + b", ".join(escaped)
        if pass_der and der:
            lines += b"\r\nClient-Cert: :" + b64encode(der) + b":"
        self.header_lines = lines


def _escape_byte(found: re.Match[bytes]) -> bytes:
    return b"\\" + found[0].hex().upper().encode()


def replace_cert_vary_with_star(head: ResponseHead) -> ResponseHead:
    """
    Return `head` with `Vary: *` if it varies by a client certificate header (RFC 9440 2.4).

    The client never sends these headers, so its cache would reuse the response for any certificate.
    """
    lines = head.fields.forwarded
    if not any(map(_CERTIFICATE_HEADER.search, _VARY_LINE.findall(lines))):
        return head
    fields = head.fields.with_forwarded(_VARY_LINE.sub(b"", lines) + b"\r\nVary: *")
    return ResponseHead(head.raw, head.minor, head.status, head.text, fields)


class ClientInfo:
    """
    The origin of a request. Treat it as immutable.

    This is not a dataclass, for speed: every connection creates one.

    Attributes:
        address: The client's address, for logs and load balancing.
        forwarded_for: The X-Forwarded-For value for the backend.
        proto: The X-Forwarded-Proto value for the backend.
        real_ip: The complete X-Real-IP line. It is b"" for a Unix socket client, because backends
            expect an IP address in this header.
        host: The X-Forwarded-Host from a trusted proxy, or None.
        request_id: The X-Request-Id from a trusted proxy, or None.
        certificate: The peer's verified client certificate, or None.
        tls_version: The TLS version of the peer's connection, such as `TLSv1.3`, or "" without TLS.
        trusted: The peer is a trusted proxy.
    """

    __slots__ = (
        "address",
        "certificate",
        "forwarded_for",
        "host",
        "proto",
        "real_ip",
        "request_id",
        "tls_version",
        "trusted",
    )  # fmt: skip

    def __init__(
        self,
        address: str,
        chain: bytes,
        proto: bytes,
        certificate: ClientCertificate | None,
        tls_version: str,
    ) -> None:
        self.address = address
        self.forwarded_for = chain
        self.proto = proto
        self.certificate = certificate
        self.tls_version = tls_version
        self.real_ip = b"" if address == UNIX else b"\r\nX-Real-IP: " + address.encode()
        self.host: bytes | None = None
        self.request_id: bytes | None = None
        self.trusted = False

    def with_original_host(self, host: bytes | None) -> ClientInfo:
        """Return a copy that records the original host, for use when a plugin rewrites Host."""
        info = ClientInfo(self.address, self.forwarded_for, self.proto, self.certificate, self.tls_version)
        info.host, info.request_id, info.trusted = host, self.request_id, self.trusted
        return info


def direct_client(
    address: str, proto: bytes = b"http", certificate: ClientCertificate | None = None, tls_version: str = ""
) -> ClientInfo:
    """Return the client info for a connection's direct peer."""
    chain = b"unknown" if address == UNIX else address.encode()
    return ClientInfo(address, chain, proto, certificate, tls_version)


def forwarded_client(block: bytes, client: ClientInfo, trusted_proxies: Networks) -> ClientInfo:
    """Return the client info for a request from the trusted proxy `client`, given its headers."""
    chain = b", ".join(header_values(block, b"x-forwarded-for"))
    address = client.address
    entries = chain.decode("latin-1").rsplit(",", HOPS_MAX) if chain else []
    rewritten, trusted = False, address in trusted_proxies
    for index in range(len(entries) - 1, max(len(entries) - HOPS_MAX, 0) - 1, -1):
        if not trusted:
            break
        entry = entries[index].strip(" \t")
        parsed = _parse_forwarded_for_entry(entry)
        if parsed is None:
            break  # Entries to the left of an invalid one could be forged.
        address = canonical = str(parsed)
        trusted = trusted_proxies.has_address(parsed)
        if canonical != entry:
            # Azure's gateway writes `203.0.113.5:4711`. Many backends treat that whole string as
            # the address, and would see a new client for each connection.
            entries[index] = f" {canonical}" if index else canonical
            rewritten = True
    if rewritten:
        chain = ",".join(entries).encode("latin-1")
    proto = _single_header_value(block, b"x-forwarded-proto", _PROTO) or client.proto
    chain = (chain + b", " if chain else b"") + client.forwarded_for
    info = ClientInfo(
        address, chain, _PROTO_OF_WEBSOCKET.get(proto, proto), client.certificate, client.tls_version
    )
    info.host = _single_header_value(block, b"x-forwarded-host", _HOST)
    info.request_id = _single_header_value(block, b"x-request-id", _REQUEST_ID)
    info.trusted = True
    return info


def _parse_forwarded_for_entry(entry: str) -> IPv4Address | IPv6Address | None:
    """Return an entry's address without its port, or None if it is not an address."""
    if len(entry) > ENTRY_CHARS_MAX:
        return None
    port = _PORT.fullmatch(entry)
    if port is not None:
        entry = port[1] or port[2]
    try:
        return parse_client_ip(entry)
    except ValueError:
        return None


def _single_header_value(block: bytes, name: bytes, pattern: re.Pattern[bytes]) -> bytes | None:
    """Return a header's value if it occurs exactly once and matches `pattern`, otherwise None."""
    values = header_values(block, name)
    return values[0] if len(values) == 1 and pattern.fullmatch(values[0]) else None
