"""
SSL contexts for listeners: certificates, SNI, CAs, TLS versions and client authentication.

Each listener has a base context, which alone determines the client certificate requirement, the TLS
versions and the session ticket keys. From the context selected by SNI, OpenSSL takes only the
server certificate, and the client CAs and cipher suites, which are the same in every context. So no
server name can bypass `client_auth = "require"`. With "request", the names that need no client
certificate use a second base context, which does not ask for one and has its own sessions.

A certificate's context takes about a millisecond to build, so it is built when a client first asks
for it, and is kept until the certificate or the settings change. A change applies to new connections.
"""

# Not compiled: it runs only when a config is loaded.

import logging
import ssl
import sys
from collections.abc import Iterable, Mapping
from functools import partial
from math import inf
from time import monotonic, time  # noqa: TID251  # certificate validity is in wall-clock time
from typing import Any, Final, NamedTuple

from lb.http.client_info import ClientCertificate
from lb.http.reply import Reply
from lb.http.routes.client_cert_hosts import ClientCertHosts
from lb.http.routes.host_patterns import wildcard_for
from lb.model import TCP, Listener, ListenerTls
from lb.net.tls import (
    ALPN,
    HTTP2,
    format_sans,
    format_subject_dn,
    load_cert_and_key,
    load_client_cas,
    new_context,
    set_server_ciphers,
)
from lb.plugin import Table
from lb.proxy.clients.addresses import peer_address
from lb.proxy.limits.client_connections import LOG_INTERVAL_S
from lb.proxy.sockets.certificate_index import CertificateGroup, CertificateIndex
from lb.proxy.sockets.host_contexts import HostCertificateSource, HostContexts
from lb.proxy.sockets.session_tickets import TicketKeys, missed_rotations
from lb.proxy.sockets.tls import AppProtocol, TlsTransport
from lb.proxy.sockets.tls_errors import format_tls_error
from lb.proxy.worker_state import WorkerState
from lb.support.log_throttle import LogThrottle
from lb.telemetry.local_counters import CounterSlotsByLabel

log = logging.getLogger(__name__)

PLAIN_HTTP: Final = "HTTP_REQUEST"  # OpenSSL's reason code for plain HTTP sent to a TLS port
NO_CERTIFICATE: Final = "PEER_DID_NOT_RETURN_A_CERTIFICATE"
_VERSIONS: Final = {"1.2": ssl.TLSVersion.TLSv1_2, "1.3": ssl.TLSVersion.TLSv1_3}
_CLIENT_AUTH: Final = {"none": ssl.CERT_NONE, "request": ssl.CERT_OPTIONAL, "require": ssl.CERT_REQUIRED}
_NEVER_EVICTED: Final = 1e12  # A full shared table evicts its smallest values, which are mostly times.
RELEASE_BATCH: Final = 20  # Contexts freed per loop iteration. Each takes about 50 microseconds.

PemByDigest = Mapping[str, bytes]  # PEM data by digest


def _alpn_protocols(listener: Listener) -> tuple[str, ...]:
    """Return the protocols that a listener offers. A TCP listener does not know its backends' protocol."""
    if listener.protocol == TCP:
        return ()
    return (HTTP2, *ALPN) if listener.http2 else tuple(ALPN)


class _Settings(NamedTuple):
    """The settings that all contexts of a listener have in common."""

    minimum: str
    client_auth: str
    client_ca: str
    alpn: tuple[str, ...]
    ciphers: tuple[str, ...]


class _Contexts:
    """
    The contexts that have been built for one listener with one set of settings.

    A handshake uses only the object that it started with. Otherwise, a client could be verified by a
    new CA and receive a ticket for the previous one.
    """

    def __init__(self, settings: _Settings, source: HostCertificateSource, listener: str) -> None:
        self.settings = settings
        self.hosts = HostContexts(source, listener, lambda: self.build(()))
        self.index = CertificateIndex()
        self.pem_data: PemByDigest = {}
        self.groups: dict[ssl.SSLContext, CertificateGroup] = {}  # the certificates of each context
        self._by_digests: dict[tuple[str, ...], ssl.SSLContext] = {}

    def for_server_name(self, name: str | None) -> ssl.SSLContext:
        """Return the context for an SNI name, or the default. Raises OSError if it cannot be built."""
        name = (name or "").lower().rstrip(".")
        found = self.index.find(name) if name else None
        if found is None and (own := self.hosts.find(name)):  # The config file takes precedence.
            return own
        group = found or self.index.default
        context = self._by_digests.get(group.digests)
        if context is None:
            context = self._by_digests[group.digests] = self.build(group.digests)
            self.groups[context] = group
        return context

    def build(self, digests: Iterable[str]) -> ssl.SSLContext:
        """Create a context with these certificates."""
        settings = self.settings
        context = new_context(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = _VERSIONS[settings.minimum]
        if settings.ciphers:
            set_server_ciphers(context, settings.ciphers)
        context.verify_mode = _CLIENT_AUTH[settings.client_auth]
        if settings.client_ca in self.pem_data:
            load_client_cas(context, self.pem_data[settings.client_ca])
        context.options |= ssl.OP_NO_RENEGOTIATION
        context.num_tickets = 1  # Each resumed handshake issues the next ticket.
        context.set_alpn_protocols(settings.alpn)
        for digest in digests:
            load_cert_and_key(context, self.pem_data[digest])
        return context

    def remove_unless_in(self, index: CertificateIndex) -> list[ssl.SSLContext]:
        """Remove and return the contexts whose certificates are not in `index`."""
        removed = [
            context
            for context, group in self.groups.items()
            if (new := index.groups.get(group.names)) is None or new.digests != group.digests
        ]
        for context in removed:
            del self._by_digests[self.groups.pop(context).digests]
        return removed


class ServerTls:
    """
    The TLS state of one listener in one worker.

    `revocations` holds, for each listener, the last time that a worker invalidated its sessions.
    """

    def __init__(self, worker: WorkerState, listener: str, revocations: Table) -> None:
        self._worker = worker
        self._listener = listener
        self._revocations = revocations
        self._log_throttle = LogThrottle(LOG_INTERVAL_S)
        self._policy: ListenerTls | None = None
        self._contexts = _Contexts(_Settings("", "", "", (), ()), worker.host_certificates, listener)
        self._bases: dict[str, ssl.SSLContext] = {}  # By the value of `client_auth`.
        self._base_inputs: object = None  # What `_bases` were built from.
        self._tickets: list[TicketKeys] = []  # The keys of `_bases`.
        self.client_cert_hosts: ClientCertHosts | None = None  # None if all names are treated alike.
        self._requests_client_cert = False  # whether client certificates are requested
        # The Unix time at which the first CA certificate behind this worker's tickets expires.
        self._first_issuer_expiry = inf
        self.handshake_s = 0.0
        name = "lb_tls_handshakes_total"
        self._counts: CounterSlotsByLabel[tuple[str, str]] = CounterSlotsByLabel(
            lambda key: worker.meters.counter(name, listener=listener, result=key[0], version=key[1])
        )

    def configure(
        self, listener: Listener, policy: ListenerTls, index: CertificateIndex, pem_data: PemByDigest
    ) -> None:
        """Apply the listener's TLS settings (`policy`) and certificates to new connections."""
        self.handshake_s = listener.timeouts.header
        settings = _Settings(
            policy.tls_min,
            policy.client_auth,
            policy.client_ca,
            _alpn_protocols(listener),
            policy.tls_ciphers,
        )
        previous = self._contexts
        if settings != previous.settings:
            self._contexts = _Contexts(settings, self._worker.host_certificates, self._listener)
        self._contexts.index, self._contexts.pem_data = index, pem_data
        unused = previous.remove_unless_in(index if previous is self._contexts else CertificateIndex())
        self._worker.loop.call_soon(self._release_gradually, unused)
        if policy.client_auth != "none" and not self._requests_client_cert:
            # The worker that this one replaces can no longer revoke its tickets when a CA expires.
            self._revoke_sessions()
        self._requests_client_cert = policy.client_auth != "none"
        self._policy = policy

    def on_tick(self, wall: float) -> None:
        """
        Revoke the sessions once a CA certificate that verified a client has expired at Unix time `wall`.

        A ticket holds only the client's own certificate, so its chain cannot be checked on resumption.
        """
        if self._first_issuer_expiry < wall:
            self._revoke_sessions()

    def _revoke_sessions(self) -> None:
        """Make every worker require a full handshake, in which the client's chain is verified again."""
        key = self._listener.encode()
        self._revocations.put(key, max(self._revocations.get(key) + 1, monotonic() + _NEVER_EVICTED))
        self._first_issuer_expiry = inf

    def _release_gradually(self, contexts: list[ssl.SSLContext]) -> None:
        del contexts[-RELEASE_BATCH:]
        if contexts:
            self._worker.loop.call_soon(self._release_gradually, contexts)

    def _current_base_context(self, client_auth: str) -> ssl.SSLContext:
        """Return a base context. Replace it first if its settings or ticket keys have changed."""
        contexts, secrets = self._contexts, self._worker.ticket_secrets
        revoked = self._revocations.get(self._listener.encode()) if self._requests_client_cert else 0.0
        # If the controller is down for hours, use a random key, and replace it in every period.
        missed = missed_rotations(secrets, monotonic())
        inputs = contexts, secrets, revoked, missed
        if self._base_inputs != inputs:
            self._bases, self._tickets, self._base_inputs = {}, [], inputs
        if client_auth not in self._bases:
            base, settings = contexts.build(()), contexts.settings
            base.verify_mode = _CLIENT_AUTH[client_auth]
            base.sni_callback = partial(self._select_certificate, contexts)
            # A resumed handshake skips the client certificate check, so a ticket must be valid only
            # where the check is the same. It also keeps its cipher suite, even if that was since removed.
            checks = (settings.minimum, settings.ciphers, client_auth, settings.client_ca)
            scope = (self._listener, *checks, revoked)
            self._tickets.append(TicketKeys(base, None if missed else secrets, repr(scope)))
            self._bases[client_auth] = base
        return self._bases[client_auth]

    def _find_public_context(self, server_name: str) -> ssl.SSLContext | None:
        hosts = self.client_cert_hosts
        return None if hosts is None or hosts.includes(server_name) else self._current_base_context("none")

    def wrap(self, client: AppProtocol) -> TlsTransport:
        """Return the TLS protocol for a client's socket, with `client` as its application."""
        base = self._current_base_context(self._contexts.settings.client_auth)
        transport = TlsTransport(base, client, self, server=True)
        if self.client_cert_hosts is not None:
            transport.ask_for_certificate_by_name(self._find_public_context)
        transport.deadline = monotonic() + self.handshake_s
        self._worker.deadlines.watch(transport)
        return transport

    # Called by transports.

    def on_handshake_data(self, data: bytes) -> None:
        """Prepare for a ticket from before the last key rotation."""
        for keys in self._tickets:
            keys.use_key_named_in(data)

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
            fields, issuers = transport.certificate, transport.issuer_certificates
        except ValueError:
            return "a name in the client certificate is not valid text"
        if not fields:
            return ""
        # OpenSSL does not verify the certificate again when it resumes a session, and it issues a new
        # ticket each time, so a client could otherwise use an expired certificate indefinitely.
        if transport.resumed and ssl.cert_time_to_seconds(fields["notAfter"]) < time():
            self._revoke_sessions()  # The client can then present a new certificate.
            return "the client certificate of the resumed TLS session has expired"
        for issuer in issuers:
            expiry = ssl.cert_time_to_seconds(issuer["notAfter"])
            self._first_issuer_expiry = min(self._first_issuer_expiry, expiry)
        subject = fields.get("subject", ())
        common_names = [value for part in subject for kind, value in part if kind == "commonName"]
        transport.client_certificate = ClientCertificate(
            transport.peer_certificate_der,
            format_subject_dn(subject),
            format_sans(fields.get("subjectAltName", ())),
            pass_der=self._policy is not None and self._policy.pass_client_cert,
            common_name=common_names[0] if common_names else "",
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
                self._listener,
                peer_address(transport.as_transport()),
                reason,
            )

    def context_for(self, server_name: str) -> ssl.SSLContext:
        """Return the context that a handshake for this name uses. Raises OSError if it cannot be built."""
        return self._contexts.for_server_name(server_name)

    def pems_of(self, context: ssl.SSLContext) -> list[bytes]:
        """Return the certificates and keys of a result of `context_for`, for another TLS library."""
        contexts = self._contexts
        if (group := contexts.groups.get(context)) is None:
            return [contexts.hosts.pems[context]]
        return [contexts.pem_data[digest] for digest in group.digests]

    def count_handshake(self, result: str, version: str) -> None:
        """Count a handshake that another TLS library has performed."""
        self._worker.view[self._counts[result, version]] += 1

    def is_misdirected(self, transport: TlsTransport, name: str) -> bool:
        """Whether host `name` needs a different certificate (421 Misdirected Request)."""
        contexts = self._contexts
        if group := contexts.groups.get(transport.context):
            is_covered = not group.names.isdisjoint((name, wildcard_for(name)))
        else:
            is_covered = contexts.hosts.names.get(transport.context, name) == name
        return not is_covered and (contexts.index.find(name) or contexts.hosts.find(name)) is not None

    def _select_certificate(
        self, contexts: _Contexts, tls: ssl.SSLObject, name: str | None, _: ssl.SSLContext
    ) -> int | None:
        """Select the certificate by SNI, falling back to the first one. Return an alert on failure."""
        for keys in self._tickets:
            keys.use_current()
        try:
            tls.context = contexts.for_server_name(name)
        except OSError as error:  # For example, the worker has no file descriptor left.
            if self._log_throttle.allow(monotonic(), "certificate"):
                log.error(
                    "listener %s: a handshake failed because the certificate for %r could not be loaded: %s",
                    self._listener,
                    name or "",
                    error,
                )
            return ssl.ALERT_DESCRIPTION_INTERNAL_ERROR
        return None


def suppress_sni_decode_tracebacks() -> None:
    """
    Prevent clients from flooding the log with invalid SNI names.

    A non-ASCII name fails the handshake before `_select_certificate` is called, and Python would
    write a traceback to stderr each time.
    """
    previous = sys.unraisablehook

    def hook(unraisable: Any) -> None:
        is_from_sni = "servername" in (unraisable.err_msg or "")
        if not (is_from_sni and isinstance(unraisable.exc_value, UnicodeDecodeError)):
            previous(unraisable)

    sys.unraisablehook = hook
