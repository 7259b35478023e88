"""
SSL contexts for listeners: certificates, SNI, CAs, TLS versions and client authentication.

Each listener has a base context, which alone determines the client certificate requirement, the TLS
versions and the session ticket keys. From the context selected by SNI, OpenSSL takes only the
server certificate and the client CAs, which are the same in every context. So no server name can
bypass `client_auth`.

The base context is kept while those settings are unchanged; otherwise every new certificate would
invalidate all sessions. A change applies to new connections.
"""

from __future__ import annotations

import logging
import ssl
import sys
from collections.abc import Iterable, Mapping
from time import monotonic
from typing import Any, Final

from lb.http.local_reply import Reply
from lb.model import CertificateRef, Listener, ListenerTls
from lb.net.tls import ALPN, HTTP2, distinguished_name, load_pair, new_context
from lb.proxy.clients.addresses import address_of
from lb.proxy.clients.connection_limits import LOG_AGAIN_S
from lb.proxy.route_context import WorkerState
from lb.proxy.sockets.tls import App, TlsTransport, in_words
from lb.telemetry.local_counters import Slots

log = logging.getLogger(__name__)

PLAIN_HTTP: Final = "HTTP_REQUEST"  # OpenSSL's reason code for plain HTTP sent to a TLS port
NO_CERTIFICATE: Final = "PEER_DID_NOT_RETURN_A_CERTIFICATE"
_VERSIONS: Final = {"1.2": ssl.TLSVersion.TLSv1_2, "1.3": ssl.TLSVersion.TLSv1_3}
_CLIENT_AUTH: Final = {
    "none": ssl.CERT_NONE,
    "request": ssl.CERT_OPTIONAL,
    "require": ssl.CERT_REQUIRED,
}

Material = Mapping[str, bytes]  # PEM data by digest


class ServerTls:
    """The TLS state of one listener in one worker."""

    def __init__(self, worker: WorkerState, listener: str) -> None:
        self._worker = worker
        self._listener = listener
        self._log_again_at: dict[str, float] = {}  # by OpenSSL reason code
        self._policy: ListenerTls | None = None
        self._protocols: list[str] = []
        self._base: ssl.SSLContext
        self._default: ssl.SSLContext
        self._by_name: dict[str, ssl.SSLContext] = {}
        self._names: dict[ssl.SSLContext, set[str]] = {}  # the names that each context covers
        self._asks = False  # whether client certificates are requested
        self.handshake_s = 0.0
        name = "lb_tls_handshakes_total"
        self._counts: Slots[tuple[str, str]] = Slots(
            lambda key: worker.meters.counter(
                name, listener=listener, result=key[0], version=key[1]
            )
        )

    def adopt(self, listener: Listener, policy: ListenerTls, material: Material) -> None:
        """Apply the listener's TLS settings (`policy`) to new connections."""
        self.handshake_s = listener.timeouts.header
        before, spoken = self._policy, self._protocols
        protocols = self._protocols = [HTTP2, *ALPN] if listener.http2 else ALPN
        if policy == before and protocols == spoken:
            return
        groups = _groups(policy.certificates)
        contexts = [_server_context(policy, group, material, protocols) for group in groups]
        if before is None or not before.certificates or _demands(before) != _demands(policy):
            base = _server_context(policy, groups[0], material, protocols)
            base.sni_callback = self._choose
            self._base = base
        self._asks = policy.client_auth != "none"
        self._default = contexts[0]
        self._by_name, self._names = {}, {}
        for group, context in zip(groups, contexts, strict=True):
            self._names[context] = set(group[0].names) if group else set()
            for name in self._names[context]:
                self._by_name.setdefault(name, context)
        self._policy = policy

    def wrap(self, client: App) -> TlsTransport:
        """Return the TLS protocol for a client's socket, with `client` as its application."""
        transport = TlsTransport(self._base, client, self, server=True)
        transport.deadline = monotonic() + self.handshake_s
        self._worker.deadlines.watch(transport)
        return transport

    # Called by transports.

    def shaken(self, transport: TlsTransport) -> None:
        """Count the handshake, and record the subject of the client certificate."""
        self._worker.deadlines.forget(transport)
        if self._asks:
            transport.subject = distinguished_name(transport.certificate.get("subject", ()))
        result = "resumed" if transport.resumed else "ok"
        self._worker.view[self._counts[result, transport.version]] += 1

    def failed(self, transport: TlsTransport, error: Exception | None) -> bytes:
        """Count the failure. If the client sent plain HTTP, return a 400 response for it."""
        self._worker.deadlines.forget(transport)
        result = "failed"
        if isinstance(error, TimeoutError):
            result = "timeout"
        elif not isinstance(error, ssl.SSLError):
            result = "closed"
        self._worker.view[self._counts[result, ""]] += 1
        if isinstance(error, ssl.SSLError) and error.reason == PLAIN_HTTP:
            return self._worker.render(
                Reply(400, "client_error", "this port requires TLS: use https://"),
                close=True,
                method=b"",
            )
        if self._asks:
            self._complain(transport, error)
        return b""

    def _complain(self, transport: TlsTransport, error: Exception | None) -> None:
        """Log a missing or rejected client certificate, once a minute. Few clients explain this."""
        if isinstance(error, ssl.SSLCertVerificationError):
            why = in_words(error)
        elif isinstance(error, ssl.SSLError) and error.reason == NO_CERTIFICATE:
            why = 'the client sent no certificate, but client_auth is "require"'
        else:
            return
        now = monotonic()
        if now >= self._log_again_at.get(error.reason, 0.0):
            self._log_again_at[error.reason] = now + LOG_AGAIN_S
            log.warning(
                "listener %s: refused a connection from %s: %s",
                *(self._listener, address_of(transport), why),
            )

    def misdirects(self, transport: TlsTransport, name: str) -> bool:
        """Whether host `name` needs a different certificate (421 Misdirected Request)."""
        theirs, shown = self._context_of(name), transport.context
        return (
            theirs is not None
            and theirs is not shown
            and not {name, f"*.{name.partition('.')[2]}"} & self._names.get(shown, {name})
        )

    def _context_of(self, name: str) -> ssl.SSLContext | None:
        return self._by_name.get(name) or self._by_name.get(f"*.{name.partition('.')[2]}")

    def _choose(self, tls: ssl.SSLObject, name: str | None, _: ssl.SSLContext) -> None:
        """Select the certificate by SNI, falling back to the first one."""
        context = None
        if name:
            context = self._context_of(name.lower().rstrip("."))
        tls.context = context or self._default


def quiet_names() -> None:
    """
    Prevent clients from flooding the log with invalid SNI names.

    A non-ASCII name fails the handshake before `_choose` is called, and Python would write a
    traceback to stderr each time.
    """
    before = sys.unraisablehook

    def hook(unraisable: Any) -> None:
        if not (
            isinstance(unraisable.exc_value, UnicodeDecodeError)
            and isinstance(unraisable.object, bytes)
        ):
            before(unraisable)

    sys.unraisablehook = hook


def _demands(policy: ListenerTls) -> tuple[str, str, str]:
    return policy.minimum, policy.client_auth, policy.client_ca


def _groups(certificates: Iterable[CertificateRef]) -> list[list[CertificateRef]]:
    """Group certificates with the same names, so that a handshake can choose the key type."""
    groups: dict[frozenset[str], list[CertificateRef]] = {}
    for each in certificates:
        groups.setdefault(frozenset(each.names), []).append(each)
    return list(groups.values()) or [[]]  # With no readable certificate, every handshake fails.


def _server_context(
    policy: ListenerTls, group: Iterable[CertificateRef], material: Material, protocols: list[str]
) -> ssl.SSLContext:
    context = new_context(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = _VERSIONS[policy.minimum]
    context.verify_mode = _CLIENT_AUTH[policy.client_auth]
    if policy.client_ca in material:
        context.load_verify_locations(cadata=material[policy.client_ca].decode())
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.set_alpn_protocols(protocols)
    for each in group:
        load_pair(context, material[each.digest])
    return context
