"""
Describes the client of a request: its address, its scheme and its certificate.

The client is the connection's peer, unless trusted proxies report another one (see `proxy_trust`).
"""

import re
from base64 import b64encode
from typing import Final

from lb.http.message import ResponseHead
from lb.net.ip import UNIX

# Backends get this for a client whose address is unknown. Given no address or an invalid one, they would
# fall back to that of a proxy, which is often in a network that they trust.
UNKNOWN_ADDRESS: Final = "0.0.0.0"
_NO_HEADERS: Final[frozenset[bytes]] = frozenset()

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
        address: The client's address, for logs, limits and load balancing. If a trusted proxy has failed
            to report it, this is that proxy's address.
        verified_address: The address to compare with `allow` and `exempt` networks. It is `address`,
            or "", which matches no network, if the client's address is unknown.
        forwarded_for: The X-Forwarded-For value for the backend.
        proto: The X-Forwarded-Proto value for the backend.
        real_ip: The complete X-Real-IP line. It is b"" for a Unix socket client, because backends
            expect an IP address in this header.
        host: The X-Forwarded-Host from a trusted proxy, or None.
        request_id: The X-Request-Id from a trusted proxy, or None.
        certificate: The peer's verified client certificate, or None.
        unasked_name: The connection's server name (SNI), which may be "", if the peer was not asked for a
            certificate because of that name. Otherwise None. Only the connection's own object has it.
        tls_version: The TLS version of the peer's connection, such as `TLSv1.3`, or "" without TLS.
        trusted: The peer is a trusted proxy.
        trusted_headers: The lower-case names of the identity headers that the peer may pass on.
        may_be_proxy: The client is unknown only because the request has no X-Forwarded-For, so the request
            may be the trusted proxy's own, such as a health check. This must grant no private access.
        is_unreported: The connection's PROXY header had no address. The request is then either the proxy's
            own, or that of a client whose headers the proxy has relayed without reading them.
    """

    __slots__ = (
        "address",
        "certificate",
        "forwarded_for",
        "host",
        "is_unreported",
        "may_be_proxy",
        "proto",
        "real_ip",
        "request_id",
        "tls_version",
        "trusted",
        "trusted_headers",
        "unasked_name",
        "verified_address",
    )  # fmt: skip

    def __init__(
        self,
        address: str,
        chain: bytes,
        proto: bytes,
        certificate: ClientCertificate | None,
        tls_version: str,
    ) -> None:
        self.address = self.verified_address = address
        self.forwarded_for = chain
        self.proto = proto
        self.certificate = certificate
        self.unasked_name: str | None = None
        self.tls_version = tls_version
        self.real_ip = b"" if address == UNIX else b"\r\nX-Real-IP: " + address.encode()
        self.host: bytes | None = None
        self.request_id: bytes | None = None
        self.trusted = False
        self.is_unreported = False
        self.may_be_proxy = False
        self.trusted_headers = _NO_HEADERS

    @property
    def forwarded_address(self) -> str:
        """The client's address as backends get it."""
        return self.verified_address or UNKNOWN_ADDRESS

    def mark_address_unknown(self) -> None:
        """Record that `address` is only that of a proxy. Call this before the object is shared."""
        self.verified_address = ""
        self.real_ip = b"\r\nX-Real-IP: " + UNKNOWN_ADDRESS.encode()

    def with_original_host(self, host: bytes | None) -> ClientInfo:
        """Return a copy that records the original host, for use when a plugin rewrites Host."""
        info = ClientInfo(self.address, self.forwarded_for, self.proto, self.certificate, self.tls_version)
        info.host, info.request_id, info.trusted = host, self.request_id, self.trusted
        info.verified_address, info.real_ip = self.verified_address, self.real_ip
        info.trusted_headers, info.may_be_proxy = self.trusted_headers, self.may_be_proxy
        return info

    def as_https(self) -> ClientInfo:
        """Return a copy for a request that is handled as if it had followed the redirect to HTTPS."""
        info = self.with_original_host(self.host)
        info.proto = b"https"
        return info


def direct_client(
    address: str, proto: bytes = b"http", certificate: ClientCertificate | None = None, tls_version: str = ""
) -> ClientInfo:
    """Return the client info for a connection's direct peer."""
    chain = b"unknown" if address == UNIX else address.encode()
    return ClientInfo(address, chain, proto, certificate, tls_version)
