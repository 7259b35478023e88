"""
Accept peer connections, limiting the number, rate and lifetime of unauthenticated ones.

Any host that can reach the port gets this far, so every resource that it can use is limited. At the
limit, idle connections are evicted so that unknown hosts cannot lock members out; see
`lb.net.admission`.
"""

from __future__ import annotations

import asyncio
import errno
import socket
import ssl
from collections.abc import Callable
from typing import Final

from lb.cluster.transport.connection import PeerConnection, State
from lb.cluster.transport.handshake import Mode, Refusal
from lb.cluster.transport.security import Security, told_of_tls
from lb.errors import OperatorError
from lb.net.admission import Acquaintances, Admission
from lb.net.ip import client_ip, network_of

GREETING_SECONDS: Final = 5.0  # Covers both the TLS handshake and the peer handshake.
UNKNOWN_MAX: Final = 32  # Maximum connections that have not completed the handshake.
KNOWN_MAX: Final = 256  # Maximum source networks remembered as having authenticated.
KNOWN_SECONDS: Final = 86_400.0  # How long those networks have priority over unknown ones.
ACCEPTS_MAX: Final = 16  # Per event loop iteration.
RATE: Final = 50.0  # Token bucket rate: new connections per second per source network.
BURST_MAX: Final = 100  # Token bucket capacity.
SOURCES_MAX: Final = 1024  # Maximum source networks tracked for rate limiting.
NO_DESCRIPTOR_PAUSE: Final = 1.0
SEGMENT_BYTES: Final = 1220  # A TCP MSS that fits any path; some silently drop larger packets.

_FULL: Final = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
COPIED: Final = (
    "one of the two data_dirs is a copy: empty the copied directory, and restart its "
    "instance to rejoin"
)
LATELY: Final = 10.0  # Seconds for which a duplicate is reported; it retries about every second.


class PeerListener:
    """
    Accepts connections and supervises each until its handshake completes or fails.

    Args:
        make: Creates a connection, given the remote host and the local certificate's fingerprint.
        say: Takes (cause, host, text) and logs the text once per cause and host.
    """

    def __init__(
        self,
        security: Security,
        make: Callable[[str, bytes], PeerConnection],
        say: Callable[[str, str, str], None],
    ) -> None:
        self._security = security
        self._make = make
        self._say = say
        self._loop = asyncio.get_running_loop()
        self._sockets: list[socket.socket] = []
        self._unknown: set[asyncio.Task[None]] = set()
        self._door: Admission[asyncio.Task[None]] = Admission(UNKNOWN_MAX)
        self._known: Acquaintances[str] = Acquaintances(KNOWN_MAX, KNOWN_SECONDS)
        self._rates: dict[str, tuple[float, float]] = {}  # Network -> (tokens, last update time).

    def open(self, sock: socket.socket) -> None:
        """
        Take ownership of a listening socket and start accepting connections.

        Raises:
            OperatorError: The socket is not on loopback, and no authentication is configured.
        """
        if self._security.mode is Mode.NONE and not is_loopback(sock.getsockname()[0]):
            sock.close()
            raise OperatorError(
                "the cluster listens on a non-loopback address without TLS or a secret",
                "set `cluster.tls` or `cluster.secret`, or listen on 127.0.0.1",
            )
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SEGMENT_BYTES)  # Limits both ends.
        self._sockets.append(sock)
        self._loop.add_reader(sock.fileno(), self._accept, sock)

    async def close(self) -> None:
        """Stop accepting, and abort the connections that are still in the handshake."""
        for sock in self._sockets:
            self._loop.remove_reader(sock.fileno())
            sock.close()
        self._sockets.clear()
        unknown = list(self._unknown)
        for task in unknown:
            task.cancel()
        await asyncio.gather(*unknown, return_exceptions=True)

    def _accept(self, sock: socket.socket) -> None:
        for _ in range(ACCEPTS_MAX):
            try:
                arrived, place = sock.accept()
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno not in _FULL:
                    continue  # That connection has already failed.
                self._say("accept", "", f"cannot accept cluster connections: {error.strerror}")
                self._loop.remove_reader(sock.fileno())
                self._loop.call_later(NO_DESCRIPTOR_PAUSE, self._accept_again, sock)
                return
            host = place[0]
            if why := self._turned_away(host):
                arrived.close()
                self._say(why, host, f"rejecting cluster connections from {host}: {why}")
                continue
            arrived.setblocking(False)
            self._let_in(arrived, host)

    def _let_in(self, sock: socket.socket, host: str) -> None:
        network = network_of(host)
        task = self._loop.create_task(self._greet(sock, host))
        self._unknown.add(task)

        def over(_: object) -> None:
            self._unknown.discard(task)
            self._door.leave(task)
            if task.cancelled():  # The task may have been cancelled before it started.
                sock.close()

        task.add_done_callback(over)
        known = self._known.knows(network, self._loop.time())
        gone = self._door.enter(task, network, known=known)
        if gone is not None:
            gone.cancel()
            why = f"{UNKNOWN_MAX} other connections have not completed the handshake yet"
            self._say("full", "", f"rejecting idle cluster connections: {why}")

    def _accept_again(self, sock: socket.socket) -> None:
        if sock in self._sockets:
            self._loop.add_reader(sock.fileno(), self._accept, sock)

    def _turned_away(self, host: str) -> str:
        """Return the reason to reject a new connection, or an empty string to accept it."""
        if self._security.mode is Mode.NONE and not is_loopback(host):
            return "only local connections are allowed without TLS or a secret"
        now, network = self._loop.time(), network_of(host)
        left, since = self._rates.pop(network, (float(BURST_MAX), now))
        left = min(float(BURST_MAX), left + (now - since) * RATE)
        self._rates[network] = (max(0.0, left - 1.0), now)  # Reinserted last, for LRU eviction.
        if len(self._rates) > SOURCES_MAX:
            del self._rates[next(iter(self._rates))]
        return "" if left >= 1.0 else f"the rate exceeds {RATE:g} per second"

    async def _greet(self, sock: socket.socket, host: str) -> None:
        contexts = self._security.contexts  # Read once, as a reload thread may replace it.
        connection, connected = self._make(host, contexts.fingerprint), False
        try:
            async with asyncio.timeout(GREETING_SECONDS):
                await self._loop.connect_accepted_socket(
                    lambda: connection, sock, ssl=contexts.server
                )
                connected = True
                await asyncio.shield(connection.opening)
            if connection.state is State.OPEN:
                self._known.greet(network_of(host), self._loop.time())
        except TimeoutError:
            self._say(
                "slow",
                host,
                f"{host} did not complete the cluster handshake within {GREETING_SECONDS:g} s",
            )
        except OSError as error:  # Includes TLS errors.
            # With CA-signed certificates, a silent disconnect means that the peer rejected ours. In
            # the other modes, it is only a check of whether the port is open.
            if isinstance(error, ssl.SSLError) or self._security.mode is Mode.CERTIFICATES:
                self._say("tls", host, f"TLS handshake with {host} failed: {told_of_tls(error)}")
        finally:
            if not connected:
                connection.give_up()
                sock.close()
            elif connection.state is State.GREETING:
                connection.abort()


def is_loopback(host: str) -> bool:
    """Return whether `host` is a loopback IP address."""
    return client_ip(host).is_loopback


class Copies:
    """
    Records rejected processes that claimed the identity of a member running elsewhere.

    Only members' names are recorded, so the size is limited by the membership.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._at: dict[str, float] = {}

    def refuse(self, name: str) -> Refusal:
        """Record a duplicate of member `name`, and return the refusal to send to it."""
        self._at[name] = self._now()
        return Refusal("second", f"{name} is already running at its registered address", COPIED)

    def refused_lately(self) -> str:
        """Describe recently rejected duplicates for the operator, or return an empty string."""
        since = self._now() - LATELY
        names = ", ".join(sorted(name for name, at in tuple(self._at.items()) if at > since))
        return f"rejected a second process that claims to be {names}: {COPIED}" if names else ""
