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
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from time import monotonic, time  # noqa: TID251  # certificate validity is in wall-clock time
from typing import Any, Final

from lb.http.client_info import ClientCertificate
from lb.http.local_reply import Reply
from lb.model import CertificateRef, Listener, ListenerTls
from lb.net.tls import ALPN, HTTP2, format_sans, format_subject_dn, load_cert_and_key, new_context
from lb.proxy.clients.addresses import peer_address
from lb.proxy.clients.connection_limits import LOG_INTERVAL_S
from lb.proxy.sockets.tls import AppProtocol, TlsTransport, format_tls_error
from lb.proxy.worker_state import WorkerState
from lb.support.log_throttle import LogThrottle
from lb.telemetry.local_counters import CounterSlotsByLabel

log = logging.getLogger(__name__)

PLAIN_HTTP: Final = "HTTP_REQUEST"  # OpenSSL's reason code for plain HTTP sent to a TLS port
NO_CERTIFICATE: Final = "PEER_DID_NOT_RETURN_A_CERTIFICATE"
_VERSIONS: Final = {"1.2": ssl.TLSVersion.TLSv1_2, "1.3": ssl.TLSVersion.TLSv1_3}
_CLIENT_AUTH: Final = {"none": ssl.CERT_NONE, "request": ssl.CERT_OPTIONAL, "require": ssl.CERT_REQUIRED}

PemByDigest = Mapping[str, bytes]  # PEM data by digest


class ServerTls:
    """The TLS state of one listener in one worker."""

    def __init__(self, worker: WorkerState, listener: str) -> None:
        self._worker = worker
        self._listener = listener
        self._log_throttle = LogThrottle(LOG_INTERVAL_S)
        self._policy: ListenerTls | None = None
        self._protocols: list[str] = []
        self._base: ssl.SSLContext
        self._new_base: Callable[[], ssl.SSLContext]
        self._default: ssl.SSLContext
        self._by_name: dict[str, ssl.SSLContext] = {}
        self._names: dict[ssl.SSLContext, set[str]] = {}  # the names that each context covers
        self._requests_client_cert = False  # whether client certificates are requested
        self.handshake_s = 0.0
        name = "lb_tls_handshakes_total"
        self._counts: CounterSlotsByLabel[tuple[str, str]] = CounterSlotsByLabel(
            lambda key: worker.meters.counter(name, listener=listener, result=key[0], version=key[1])
        )

    def configure(self, listener: Listener, policy: ListenerTls, pem_data: PemByDigest) -> None:
        """Apply the listener's TLS settings (`policy`) to new connections."""
        self.handshake_s = listener.timeouts.header
        previous, old_protocols = self._policy, self._protocols
        protocols = self._protocols = [HTTP2, *ALPN] if listener.http2 else ALPN
        if policy == previous and protocols == old_protocols:
            return
        groups = _group_certificates(policy.certificates)
        contexts = [_server_context(policy, group, pem_data, protocols) for group in groups]
        self._new_base = partial(_server_context, policy, groups[0], pem_data, protocols)
        if (
            previous is None
            or not previous.certificates
            or _base_context_settings(previous) != _base_context_settings(policy)
        ):
            self._replace_base_context()
        self._requests_client_cert = policy.client_auth != "none"
        self._default = contexts[0]
        self._by_name, self._names = {}, {}
        for group, context in zip(groups, contexts, strict=True):
            self._names[context] = set(group[0].names) if group else set()
            for name in self._names[context]:
                self._by_name.setdefault(name, context)
        self._policy = policy

    def _replace_base_context(self) -> None:
        """Create a new base context, which invalidates all sessions."""
        base = self._new_base()
        base.sni_callback = self._select_certificate
        self._base = base

    def wrap(self, client: AppProtocol) -> TlsTransport:
        """Return the TLS protocol for a client's socket, with `client` as its application."""
        transport = TlsTransport(self._base, client, self, server=True)
        transport.deadline = monotonic() + self.handshake_s
        self._worker.deadlines.watch(transport)
        return transport

    # Called by transports.

    def on_handshake_done(self, transport: TlsTransport) -> None:
        """Count the handshake, and record the client certificate."""
        self._worker.deadlines.unwatch(transport)
        if self._requests_client_cert and (problem := self._record_client_certificate(transport)):
            self._worker.view[self._counts["failed", ""]] += 1
            self._log_refusal(transport, problem, problem)
            transport.abort()
            return
        result = "resumed" if transport.resumed else "ok"
        self._worker.view[self._counts[result, transport.version]] += 1

    def _record_client_certificate(self, transport: TlsTransport) -> str:
        """Record the client's certificate, if any. Return why it must be rejected, or ""."""
        try:
            fields = transport.certificate
        except ValueError:
            return "a name in the client certificate is not valid text"
        if not fields:
            return ""
        # OpenSSL does not verify the certificate again when it resumes a session, and it issues a new
        # ticket each time, so a client could otherwise use an expired certificate indefinitely.
        if transport.resumed and ssl.cert_time_to_seconds(fields["notAfter"]) < time():
            self._replace_base_context()  # Force a full handshake, in which the client can present a new one.
            return "the client certificate of the resumed TLS session has expired"
        transport.client_certificate = ClientCertificate(
            transport.peer_certificate_der,
            format_subject_dn(fields.get("subject", ())),
            format_sans(fields.get("subjectAltName", ())),
            pass_der=self._policy is not None and self._policy.pass_client_cert,
        )
        return ""

    def on_handshake_failed(self, transport: TlsTransport, error: Exception | None) -> bytes:
        """Count the failure. If the client sent plain HTTP, return a 400 response for it."""
        self._worker.deadlines.unwatch(transport)
        result = "failed"
        if isinstance(error, TimeoutError):
            result = "timeout"
        elif not isinstance(error, ssl.SSLError):
            result = "closed"
        self._worker.view[self._counts[result, ""]] += 1
        if isinstance(error, ssl.SSLError) and error.reason == PLAIN_HTTP:
            return self._worker.render_reply(
                Reply(400, "client_error", "this port requires TLS: use https://"), close=True, method=b""
            )
        if self._requests_client_cert:
            self._log_client_cert_error(transport, error)
        return b""

    def _log_client_cert_error(self, transport: TlsTransport, error: Exception | None) -> None:
        """Log a missing or rejected client certificate, once a minute. Few clients explain this."""
        if isinstance(error, ssl.SSLCertVerificationError):
            reason = format_tls_error(error)
        elif isinstance(error, ssl.SSLError) and error.reason == NO_CERTIFICATE:
            reason = 'the client sent no certificate, but client_auth is "require"'
        else:
            return
        self._log_refusal(transport, error.reason, reason)

    def _log_refusal(self, transport: TlsTransport, kind: str, reason: str) -> None:
        if self._log_throttle.allow(monotonic(), kind):
            log.warning(
                "listener %s: refused a connection from %s: %s",
                *(self._listener, peer_address(transport), reason),
            )

    def is_misdirected(self, transport: TlsTransport, name: str) -> bool:
        """Whether host `name` needs a different certificate (421 Misdirected Request)."""
        expected, presented = self._context_for_host(name), transport.context
        return (
            expected is not None
            and expected is not presented
            and not {name, f"*.{name.partition('.')[2]}"} & self._names.get(presented, {name})
        )

    def _context_for_host(self, name: str) -> ssl.SSLContext | None:
        return self._by_name.get(name) or self._by_name.get(f"*.{name.partition('.')[2]}")

    def _select_certificate(self, tls: ssl.SSLObject, name: str | None, _: ssl.SSLContext) -> None:
        """Select the certificate by SNI, falling back to the first one."""
        context = None
        if name:
            context = self._context_for_host(name.lower().rstrip("."))
        tls.context = context or self._default


def suppress_sni_decode_tracebacks() -> None:
    """
    Prevent clients from flooding the log with invalid SNI names.

    A non-ASCII name fails the handshake before `_select_certificate` is called, and Python would
    write a traceback to stderr each time.
    """
    previous = sys.unraisablehook

    def hook(unraisable: Any) -> None:
        if not (
            isinstance(unraisable.exc_value, UnicodeDecodeError) and isinstance(unraisable.object, bytes)
        ):
            previous(unraisable)

    sys.unraisablehook = hook


def _base_context_settings(policy: ListenerTls) -> tuple[str, str, str]:
    return policy.minimum, policy.client_auth, policy.client_ca


def _group_certificates(certificates: Iterable[CertificateRef]) -> list[list[CertificateRef]]:
    """Group certificates with the same names, so that a handshake can choose the key type."""
    groups: dict[frozenset[str], list[CertificateRef]] = {}
    for each in certificates:
        groups.setdefault(frozenset(each.names), []).append(each)
    return list(groups.values()) or [[]]  # With no readable certificate, every handshake fails.


def _server_context(
    policy: ListenerTls, group: Iterable[CertificateRef], pem_data: PemByDigest, protocols: list[str]
) -> ssl.SSLContext:
    context = new_context(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = _VERSIONS[policy.minimum]
    context.verify_mode = _CLIENT_AUTH[policy.client_auth]
    if policy.client_ca in pem_data:
        context.load_verify_locations(cadata=pem_data[policy.client_ca].decode())
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.set_alpn_protocols(protocols)
    for each in group:
        load_cert_and_key(context, pem_data[each.digest])
    return context
