"""
The first stage of a connection whose admission depends on the client's address.

That applies if the listener is full, or uses the PROXY protocol or a per-client limit. This protocol
reads the PROXY header, if any, and has the server admit the client. It then hands the socket, and any
bytes after the header, to the connection's real protocol (TLS, HTTP or TCP), which needs no knowledge
of this stage.
"""

# Not compiled: it runs at most once for each connection.

import asyncio
from time import monotonic
from typing import Final

from lb.net.cidr import Networks
from lb.net.proxy_protocol import ProxyAddresses, ProxyHeaderError, parse_proxy_header
from lb.proxy.clients.addresses import UNKNOWN_ADDRESS, peer_address
from lb.proxy.serving.admission import AdmissionServer, NewClient
from lb.proxy.sockets.deadlines import NEVER

NO_NETWORKS: Final = Networks(())
# Further over-limit connections that may wait for their PROXY header. Only the address in it shows whether
# a client is entitled to a slot, so rejected clients must not be able to use up this reserve.
UNIDENTIFIED_MAX: Final = 128


class ProxyHeaderReader:
    """Handles a connection until the client's address is known."""

    __slots__ = ("_address", "_buffer", "_client", "_server", "_transport", "_trust", "deadline")

    def __init__(self, client: NewClient, trust: Networks | None, server: AdmissionServer) -> None:
        self._client = client
        self._trust = trust or NO_NETWORKS
        self._server = server
        self._transport: asyncio.Transport = None  # type: ignore[assignment]  # set on connect
        self._address = ""  # the socket's peer
        self._buffer = b""
        self.deadline = NEVER

    # Called by the event loop.

    def connection_made(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        client = self._client
        client.set_transport(transport)
        address = self._address = peer_address(transport)
        if address == UNKNOWN_ADDRESS:  # The peer only probed whether the port is open.
            transport.abort()
        elif not client.listener.proxy_protocol:
            self._switch_to_next_protocol(None, address, is_proxy=address in self._trust)
        elif address not in self._trust:
            self._reject_connection("proxy_untrusted", "the address is not in trusted_proxies")
        elif self._server.has_excess_rejections(client, UNIDENTIFIED_MAX):
            client.connection_limits.count_over_limit_connection("connections")
            transport.abort()
        else:
            self.deadline = monotonic() + client.listener.timeouts.header
            self._server.worker.deadlines.watch(self)

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        try:
            header = parse_proxy_header(self._buffer)
        except ProxyHeaderError as error:
            self._reject_connection("proxy_header", str(error))
            return
        if header is not None:
            self._buffer = self._buffer[header.size :]
            addresses = header.addresses
            self._switch_to_next_protocol(
                addresses, self._address if addresses is None else addresses.source[0]
            )

    def eof_received(self) -> bool:
        return False  # The transport closes itself and then calls connection_lost().

    def connection_lost(self, error: Exception | None) -> None:
        if self._buffer and self.deadline != NEVER:
            self._reject_connection(
                "proxy_truncated", "the connection closed before the PROXY header was complete"
            )
        elif self.deadline != NEVER:
            self._cancel_timeout()  # A peer that sent nothing only probed whether the port is open.
        self._client.connection_lost(error)

    def pause_writing(self) -> None:
        """Do nothing, because this protocol never writes."""

    def resume_writing(self) -> None:
        """Do nothing, because this protocol never writes."""

    def on_deadline(self, now: float) -> None:
        key = f"listener.{self._client.listener.name}.timeouts.header"
        self._reject_connection("proxy_timeout", f"{key} expired while waiting for the PROXY header")

    # Internals.

    def _reject_connection(self, reason: str, detail: str) -> None:
        self._cancel_timeout()
        self._client.connection_limits.count_dropped_connection(reason, self._address, detail, monotonic())
        self._transport.abort()

    def _switch_to_next_protocol(
        self, addresses: ProxyAddresses | None, address: str, *, is_proxy: bool = False
    ) -> None:
        """Have the client admitted, and hand the socket to the next protocol."""
        self._cancel_timeout()
        client, transport = self._client, self._transport
        client.proxy_addresses = addresses
        protocol = self._server.admit(client, address, is_proxy=is_proxy)
        if protocol is None:
            transport.abort()
            return
        transport.set_protocol(protocol)  # type: ignore[arg-type]  # duck-typed
        protocol.connection_made(transport)
        if self._buffer and not transport.is_closing():
            protocol.data_received(self._buffer)

    def _cancel_timeout(self) -> None:
        """Cancel the PROXY header timeout."""
        self.deadline = NEVER
        self._server.worker.deadlines.unwatch(self)
