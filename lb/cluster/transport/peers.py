"""
The peer transport: maintains connections to the other members and carries messages and RPCs.

Each member connects to every other member and sends on its outbound connection. Each direction thus
has exactly one connection, simultaneous connects need no tie-break, and an open connection proves
that the sender can reach the receiver. Having only the lower ID connect would halve the number of
connections, but a returning member does not know the address of a leader that joined in its
absence, so each could wait for the other. Connections are still bidirectional: until the outbound
connection is open, messages are sent on the inbound one.

An RPC to an address, for an instance that is not a member yet, uses a separate connection.

This module does not interpret messages or decide membership. The `admits` callback decides which
peers are accepted.
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
import socket
import ssl
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from lb.cluster.transport.connection import (
    CallRefused,
    PeerConnection,
    PeerRefused,
    PeerStanding,
    PeerTimeout,
    PeerUnreachable,
    Plain,
    State,
)
from lb.cluster.transport.handshake import (
    BOOT_BYTES,
    NONCE_BYTES,
    PROTOCOL,
    Answerer,
    Claim,
    Dialer,
    Mode,
    Ourselves,
    Purpose,
    Refusal,
)
from lb.cluster.transport.listener import Copies, PeerListener, is_loopback
from lb.cluster.transport.resolver import Places
from lb.cluster.transport.security import Security, told_of_tls
from lb.errors import AccordError, OperatorError
from lb.raft.codec import BadMessageError, ends_of

__all__ = [
    "PROTOCOL",
    "CallRefused",
    "Claim",
    "Method",
    "PeerRefused",
    "PeerStanding",
    "PeerTimeout",
    "PeerUnreachable",
    "Peers",
    "Plain",
    "Security",
]

log = logging.getLogger(__name__)

Method = Callable[[Claim, Plain], Awaitable[Plain]]

OPEN_METHODS: Final = frozenset({"who", "join", "invite"})  # Non-members may call these.
DIAL_SECONDS: Final = 2.0  # Covers connecting and the whole handshake.
CALLERS_MAX: Final = 64  # Maximum inbound RPC-only connections.
RUNNING_MAX: Final = 256  # Maximum concurrent inbound RPCs.
RUNNING_SECONDS: Final = 60.0
LOGGED_MAX: Final = 1024  # Maximum entries in the table that deduplicates log messages.
LOOK: Final = 0.25  # Seconds between checks of all connections.
PING: Final = 0.5
SILENCE: Final = 1.7  # Idle timeout in seconds. With `LOOK`, a dead peer is detected within 2 s.
STUCK_SECONDS: Final = 5.0
LINGER: Final = 1.0  # Seconds that a closed connection has to flush its buffer.
RETRY_FIRST: Final = 0.05
RETRY_MAX: Final = 1.0
STOOD: Final = 5.0  # A connection that lasts this many seconds resets the reconnect backoff.
FILES_EVERY: Final = 2.0  # Seconds between checks of the certificate files.
FILES_LOOKS: Final = 5  # Consecutive failed checks before a warning is logged.


@dataclass(slots=True)
class _Link:
    """A member to stay connected to, and the state of the outbound connection."""

    member: int
    name: str
    address: str
    task: asyncio.Task[None] | None = field(default=None, repr=False)
    connection: PeerConnection | None = None
    nudge: asyncio.Event = field(default_factory=asyncio.Event, repr=False)


class Peers:
    """
    All of this instance's peer connections. Create it inside a running event loop.

    Args:
        claim: Returns the local identity for each handshake. If its cluster or member ID changes,
            existing connections are reopened.
        hear: Receives the sender's member ID and an encoded message. All messages from one read are
            delivered in one loop iteration. Raising AccordError closes the connection.
        methods: The RPC handlers, by name.
        admits: Returns the reason to reject a peer, or an empty string.
        gone: Receives the ID of a member whose address refuses connections.
    """

    def __init__(
        self,
        claim: Callable[[], Claim],
        security: Security,
        hear: Callable[[int, bytes], None],
        methods: Mapping[str, Method],
        admits: Callable[[Claim], str],
        gone: Callable[[int], None] = lambda _: None,
        rng: random.Random | None = None,
    ) -> None:
        self._claim = claim
        self._security = security
        self._hear = hear
        self._methods = methods
        self._admits = admits
        self._on_gone = gone
        self._rng = rng or random.Random()
        self._loop = asyncio.get_running_loop()
        self._boot = os.urandom(BOOT_BYTES)
        self.copies = Copies(self._loop.time)
        self._places = Places()
        self._listener = PeerListener(security, self._answer_from, self._say)
        self._links: dict[int, _Link] = {}
        self._answered: dict[int, PeerConnection] = {}  # Latest inbound connection by member ID.
        self._ways: dict[int, PeerConnection] = {}  # The connection that `send` uses for each ID.
        self._all: set[PeerConnection] = set()
        self._expected: dict[PeerConnection, tuple[int, str]] = {}  # ID and name that we dialed.
        self._tasks: set[asyncio.Task[Any]] = set()
        self._running = 0
        self._logged: dict[tuple[str, str], None] = {}
        self._refusals: dict[int, PeerRefused] = {}
        self._looked_at = self._loop.time()
        self._pinged_at = self._looked_at
        self._timer: asyncio.TimerHandle | None = self._loop.call_later(LOOK, self._look)
        if security.mode is Mode.CERTIFICATES:
            self._start(self._watch_files())

    # Interface for the replica and the controller

    @property
    def connected(self) -> Mapping[int, PeerStanding]:
        """The members that messages can currently be sent to, by ID."""
        return {member: self._standing(member, way) for member, way in self._ways.items()}

    @property
    def refusals(self) -> Mapping[int, PeerRefused]:
        """The reasons that current members gave for rejecting us, after they authenticated."""
        return {member: why for member, why in self._refusals.items() if member in self._links}

    async def open(self, sock: socket.socket) -> None:
        """Take ownership of a listening socket and start accepting connections."""
        self._listener.open(sock)

    async def close(self) -> None:
        """Abort all connections and tasks, and wait for them to finish."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        await self._listener.close()
        leaving = [*self._tasks, *(link.task for link in self._links.values() if link.task)]
        self._links.clear()
        for task in leaving:
            task.cancel()
        for connection in list(self._all):
            connection.abort()
        await asyncio.gather(*leaving, return_exceptions=True)
        await self._places.close()
        await asyncio.gather(*[connection.over for connection in self._all])
        self._all.clear()

    def meet(self, members: Mapping[int, tuple[str, str]]) -> None:
        """Replace the set of members to stay connected to, given as ID -> (name, address)."""
        for member in list(self._links):
            link = self._links[member]
            if members.get(member) != (link.name, link.address):
                self._drop(link)
        for member, (name, address) in members.items():
            if member not in self._links:
                link = self._links[member] = _Link(member, name, address)
                link.task = self._loop.create_task(self._keep(link))
        for connection in list(self._all):
            self._review(connection)

    def send(self, to: int, data: bytes) -> bool:
        """Send a consensus message. Return False if not connected or the send buffer is full."""
        way = self._ways.get(to)
        return way is not None and way.send(data)

    async def call(self, to: int | str, method: str, params: Plain, seconds: float) -> Plain:
        """
        Call `method` on a peer and return its result.

        Args:
            to: A member ID, or an address to connect to for this call only.
            seconds: The timeout. It excludes DNS resolution, because a slow lookup is no evidence
                about the peer.

        Raises:
            PeerUnreachable: There is no usable connection. If `sent` is set, the call may still
                have been executed.
            PeerRefused: The peer rejected the connection or the call.
            PeerTimeout: No response arrived, so the outcome is unknown.
        """
        places = await self._resolve(to) if isinstance(to, str) else []
        try:
            async with asyncio.timeout(seconds):
                if isinstance(to, str):
                    return await self._call_address(to, places, method, params)
                way = self._ways.get(to)
                if way is None:
                    raise PeerUnreachable(f"no connection to cluster member {self._name_of(to)}")
                return await way.call(method, params)
        except TimeoutError:
            who = to if isinstance(to, str) else self._name_of(to)
            raise PeerTimeout(
                f"{who} did not respond to the {method} call within {seconds:g} s"
            ) from None

    # Callbacks from connections

    def made(self, connection: PeerConnection) -> None:
        """Track a connection until its socket is closed."""
        self._all.add(connection)
        connection.over.add_done_callback(lambda _: self._gone(connection))

    def admit(self, connection: PeerConnection) -> None:
        """Check whether an authenticated peer may connect. Raise Refusal if it may not."""
        peer, ours = connection.peer, connection.ours
        expected = self._expected.get(connection)
        if expected is not None and (peer.member, peer.name) != expected:
            member, name = expected
            if peer.name == name and not peer.is_member:
                raise Refusal("no-member", f"{name} has not finished joining the cluster")
            raise Refusal(
                "somebody-else",
                f"{connection.where} is member {peer.name} (ID {peer.member:x}), but {name} (ID "
                f"{member:x}) was expected",
            )
        if why := self._admits(peer):
            raise Refusal("not-admitted", why)
        if connection.purpose is Purpose.LINK and not connection.of_one_group:
            if ours.is_member and peer.is_member:
                raise Refusal(
                    "other-group",
                    f"{peer.name} belongs to cluster {peer.group}, but {ours.name} belongs to "
                    f"cluster {ours.group}",
                    "to move an instance to another cluster, stop it, remove raft/ from its "
                    "data_dir, and start it again",
                )
            raise Refusal(
                "no-member",
                f"{(ours if peer.is_member else peer).name} has not joined the cluster yet",
            )
        if self._is_second(connection):
            raise self.copies.refuse(peer.name)
        callers = sum(each.purpose is Purpose.CALLS and not each.dialled for each in self._all)
        if not connection.dialled and connection.purpose is Purpose.CALLS and callers > CALLERS_MAX:
            raise Refusal(
                "busy",
                "too many connections from instances that are not cluster members (limit "
                f"{CALLERS_MAX})",
            )

    def _is_second(self, connection: PeerConnection) -> bool:
        """Return whether an inbound peer duplicates a member that is alive in another process."""
        link = self._links.get(connection.peer.member)
        way = None if link is None or connection.dialled else link.connection
        alive = way is not None and self._loop.time() - way.last_byte < 2 * PING
        return alive and way is not None and way.boot != connection.boot

    def opened(self, connection: PeerConnection) -> None:
        """Start using a connection whose handshake has completed."""
        member = connection.peer.member
        if connection.purpose is not Purpose.LINK:
            return
        link = self._links.get(member)
        if connection.dialled:
            self._refusals.pop(member, None)
            if link is not None:
                link.connection = connection
                if (answered := self._answered.get(member)) and answered.boot != connection.boot:
                    answered.end()  # It restarted, or is a duplicate that is refused on retry.
                log.info("connected to %s at %s", connection.peer.name, link.address)
        else:
            before = self._answered.get(member)
            self._answered[member] = connection
            if before is not None:
                before.end()  # The peer restarted, or noticed the failure first.
            if link is not None and link.connection is None:
                link.nudge.set()  # The peer is reachable again, so skip the backoff.
        self._choose(member)

    def on_raft_message(self, connection: PeerConnection, data: bytes) -> None:
        """Deliver a message after checking its sender and recipient against the connection."""
        if connection.purpose is not Purpose.LINK:
            raise BadMessageError(
                "the peer violated the cluster protocol: it sent a Raft message on a connection "
                "that is not used for replication"
            )
        if ends_of(data) != (connection.peer.member, connection.ours.member):
            raise BadMessageError(
                "received a Raft message from a cluster member with the wrong sender or recipient"
            )
        self._hear(connection.peer.member, data)

    def called(self, connection: PeerConnection, number: int, method: str, params: Plain) -> None:
        if method not in OPEN_METHODS and not connection.of_one_group:
            detail = f"only cluster members may call {method}"
            connection.fail_call(number, CallRefused("not-a-member", detail))
        elif method not in self._methods:
            detail = f"{connection.ours.name} does not support the call {method[:64]!r}"
            connection.fail_call(number, CallRefused("unknown-method", detail))
        elif self._running >= RUNNING_MAX:
            detail = f"too many calls are in progress between cluster members (limit {RUNNING_MAX})"
            connection.fail_call(number, CallRefused("busy", detail, "try again"))
        else:
            self._running += 1
            task = self._start(self._run(connection, number, method, params))
            task.add_done_callback(lambda done: self._ran(done, connection, number, method))

    def ended(self, connection: PeerConnection, reason: Refusal | None) -> None:
        """Stop using a connection, and log and record the reason."""
        if reason is not None:
            self._tell(connection, reason)
            if reason.heard and connection.proved and connection.peer.member in self._links:
                why = PeerRefused(reason.code, reason.message, reason.hint)
                self._refusals[connection.peer.member] = why
        if not connection.greeted:
            return
        member = connection.peer.member
        link = self._links.get(member)
        if link is not None and link.connection is connection:
            link.connection = None
            if reason is None:
                log.info("the connection to cluster member %s was closed", link.name)
        if self._answered.get(member) is connection:
            del self._answered[member]
        self._choose(member)

    # Outbound connections

    async def _keep(self, link: _Link) -> None:
        """Maintain the connection to one member, reconnecting with exponential backoff."""
        pause = RETRY_FIRST
        while True:
            try:
                places, expected = await self._resolve(link.address), (link.member, link.name)
                async with asyncio.timeout(DIAL_SECONDS):
                    connection = await self._dial(link.address, places, Purpose.LINK, expected)
            except TimeoutError:
                self._cannot(link, f"{link.address}: no response")
            except (PeerUnreachable, OperatorError) as error:
                self._cannot(link, error.message)
            except PeerRefused:
                pass  # `ended` has already logged the reason, if it was worth logging.
            except Exception:  # If this task died, the member would appear down forever.
                log.exception("connecting to cluster member %s failed; this is a bug", link.name)
            else:
                await asyncio.shield(connection.finished)
                if connection.ended_at - connection.born >= STOOD:
                    pause = RETRY_FIRST
            link.nudge.clear()
            try:
                async with asyncio.timeout(pause * self._rng.uniform(0.5, 1.0)):
                    await link.nudge.wait()
            except TimeoutError:
                pause = min(2 * pause, RETRY_MAX)

    async def _dial(
        self,
        address: str,
        places: Sequence[tuple[str, int]],
        purpose: Purpose,
        expected: tuple[int, str] | None = None,
    ) -> PeerConnection:
        """
        Try each resolved address in `places` until a handshake completes.

        `expected` is the member ID and name that the peer must have, if they are known.

        Raises:
            PeerUnreachable: No address accepted the connection.
            PeerRefused: Either side rejected the handshake.
        """
        why = PeerUnreachable(f"{address} did not resolve to an address")
        refused = True
        for number, (host, port) in enumerate(places, 1):
            connection = PeerConnection(self, Dialer(self._ourselves()), purpose, address)
            if expected is not None:
                self._expected[connection] = expected
            try:
                # Divide the timeout so that an unresponsive address leaves time for the rest. The
                # last address gets all the remaining time.
                share = None if number == len(places) else DIAL_SECONDS / len(places)
                async with asyncio.timeout(share):
                    await self._connect(connection, host, port)
            except OSError as error:  # Includes TimeoutError.
                unbelieved = isinstance(error, ssl.SSLCertVerificationError)
                why = PeerUnreachable(f"{address}: {told_of_tls(error)}", there=unbelieved)
                refused = refused and isinstance(error, ConnectionRefusedError)
                if isinstance(error, ssl.SSLError):  # TLS errors need an operator, so log them.
                    self._say(
                        "tls", address, f"TLS handshake with {address} failed: {told_of_tls(error)}"
                    )
                continue
            if connection.state is State.OPEN:
                return connection
            reason = connection.reason
            if reason is not None:
                raise PeerRefused(reason.code, reason.message, reason.hint)
            believed = self._security.mode is Mode.CERTIFICATES
            odd = (
                ""
                if believed or connection.greeted
                else " without sending data: check whether it uses `cluster.tls`"
            )
            why = PeerUnreachable(f"{address} closed the connection{odd}", there=believed)
            refused = False
        if refused and expected is not None:  # Every resolved address refused the connection.
            self._refused(expected[0])
        raise why

    def _refused(self, member: int) -> None:
        """Report a member that refuses connections as gone, unless it is connected to us."""
        if member not in self._ways:
            self._on_gone(member)

    async def _connect(self, connection: PeerConnection, host: str, port: int) -> None:
        """Connect and wait until the handshake ends. Raise OSError if TCP or TLS fails."""
        connected = False
        try:
            await self._loop.create_connection(
                lambda: connection, host, port, ssl=self._security.contexts.client
            )
            connected = True
            await asyncio.shield(connection.opening)
        finally:
            if not connected:
                connection.give_up()
                self._expected.pop(connection, None)
            elif connection.state is State.GREETING:
                connection.abort()

    async def _resolve(self, address: str) -> list[tuple[str, int]]:
        """
        Resolve an address to (host, port) pairs.

        Raises:
            PeerUnreachable: The address cannot be resolved.
            OperatorError: The address is not loopback, and no authentication is configured.
        """
        found = await self._places.of(address)
        if self._security.mode is Mode.NONE and not all(is_loopback(host) for host, _ in found):
            raise OperatorError(
                f"{address} is not a loopback address, and the cluster has neither TLS nor a "
                "secret",
                "set `cluster.tls` or `cluster.secret`",
            )
        return found

    async def _call_address(
        self, address: str, places: Sequence[tuple[str, int]], method: str, params: Plain
    ) -> Plain:
        connection = await self._dial(address, places, Purpose.CALLS)
        try:
            return await connection.call(method, params)
        finally:
            connection.end()

    def _ourselves(self) -> Ourselves:
        security, nonce = self._security, os.urandom(NONCE_BYTES)
        return Ourselves(self._claim(), security.mode, security.secrets, self._boot, nonce)

    def _answer_from(self, host: str, certificate: bytes) -> PeerConnection:
        side = Answerer(self._ourselves(), certificate)
        return PeerConnection(self, side, Purpose.LINK, host)

    def _gone(self, connection: PeerConnection) -> None:
        self._all.discard(connection)
        self._expected.pop(connection, None)

    # Inbound RPCs

    async def _run(
        self, connection: PeerConnection, number: int, method: str, params: Plain
    ) -> None:
        try:
            async with asyncio.timeout(RUNNING_SECONDS):
                result = await self._methods[method](connection.peer, params)
        except CallRefused as refused:
            connection.fail_call(number, refused)
        except AccordError as error:
            connection.fail_call(number, CallRefused("failed", error.message, error.hint))
        except TimeoutError:
            connection.fail_call(number, CallRefused("slow", f"{method} timed out"))
        else:
            connection.answer(number, result)

    def _ran(
        self, done: asyncio.Task[None], connection: PeerConnection, number: int, method: str
    ) -> None:
        self._running -= 1
        if not done.cancelled() and (bug := done.exception()) is not None:
            log.error(
                "handling the call %s from another cluster member failed; this is a bug",
                method,
                exc_info=bug,
            )
            connection.fail_call(
                number,
                CallRefused(
                    "bug", f"{method} failed; see the log of the member that handled the call"
                ),
            )

    # Connection monitoring

    def _look(self) -> None:
        """Send pings and enforce timeouts. A pause of this process does not count as silence."""
        now = self._loop.time()
        before, self._looked_at = self._looked_at, now
        away = max(0.0, now - before - LOOK)
        self._timer = self._loop.call_later(LOOK, self._look)
        pings = now - self._pinged_at >= PING - LOOK / 2
        if pings:
            self._pinged_at = now
        claim = self._claim()
        for connection in list(self._all):
            if away > LOOK:
                connection.last_byte = min(now, connection.last_byte + away)
            if connection.state is State.CLOSED:
                if now - connection.ended_at > LINGER:
                    connection.abort()
            elif connection.state is State.OPEN:
                if before < connection.born + STOOD <= now:
                    # An inbound peer may share its host with an unknown client, whose messages
                    # should stay suppressed. Reset the address only for outbound connections.
                    self._forget_logged(connection.peer.name, connection.where * connection.dialled)
                self._watch(connection, now, claim)
                way = self._ways.get(connection.peer.member)
                if pings and (connection.dialled or way is connection):
                    connection.ping()  # One ping and its pong show both ends to be alive.

    def _watch(self, connection: PeerConnection, now: float, claim: Claim) -> None:
        ours, name = connection.ours, connection.peer.name
        if now - connection.last_byte > SILENCE:
            self._say(
                "silent",
                name,
                f"{name} has been unresponsive for {now - connection.last_byte:.1f} s",
            )
            connection.abort()
        elif connection.stuck_for(now) > STUCK_SECONDS:
            self._say("stuck", name, f"{name} is not reading the data sent to it")
            connection.abort()
        elif (ours.group, ours.member) != (claim.group, claim.member) or (
            connection.secret is not None and connection.secret not in self._security.secrets
        ):
            connection.end()  # Our ID or secret changed, so the dialer must reconnect.

    async def _watch_files(self) -> None:
        """Reload changed certificate files periodically. Open connections are unaffected."""
        bad = 0
        while True:
            await asyncio.sleep(FILES_EVERY)
            try:
                changed = await asyncio.to_thread(self._security.reload)
            except OperatorError as error:
                bad += 1
                if bad == FILES_LOOKS:  # Earlier failures may be due to a replacement in progress.
                    log.warning(
                        "cannot reload the cluster certificates; keeping the previous ones: %s",
                        error.brief,
                    )
                continue
            bad = 0
            if changed:
                log.info("reloaded the cluster certificates")

    def _review(self, connection: PeerConnection) -> None:
        """Repeat the admission check for a connection after a membership change."""
        if connection.proved and (why := self._admits(connection.peer)):
            connection.refuse(Refusal("not-admitted", why))

    # Helpers

    def _choose(self, member: int) -> None:
        """Select the connection for sending to a member, preferring the outbound one."""
        link = self._links.get(member)
        way = None if link is None else link.connection
        way = way or self._answered.get(member)
        if way is None or way.state is not State.OPEN:
            self._ways.pop(member, None)
        else:
            self._ways[member] = way

    def _drop(self, link: _Link) -> None:
        del self._links[link.member]
        if link.task is not None:
            self._tasks.add(link.task)
            link.task.add_done_callback(self._tasks.discard)
            link.task.cancel()
        if link.connection is not None:
            link.connection.end()

    def _start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _standing(self, member: int, way: PeerConnection) -> PeerStanding:
        other = self._answered.get(member)
        heard = max(way.last_heard_at, other.last_heard_at if other is not None else 0.0)
        return PeerStanding(way.peer.name, heard)

    def _name_of(self, member: int) -> str:
        link = self._links.get(member)
        return link.name if link is not None else f"member {member:x}"

    # Logging, once per cause and peer

    def _cannot(self, link: _Link, why: str) -> None:
        self._say("unreachable", link.name, f"cannot reach {link.name}: {why}")

    def _tell(self, connection: PeerConnection, reason: Refusal) -> None:
        if reason.code == "no-member":
            return
        # Never deduplicate by an unauthenticated name, because a client can invent any number.
        said = connection.peer.name if connection.greeted else ""
        who = said if connection.proved else connection.where
        shown = who if who == said or not said else f"{who}, which claims to be {said}"
        text = (
            f"{shown} {'rejects this instance' if reason.heard else 'is refused'}: {reason.message}"
        )
        self._say(reason.code, who, text + (f" ({reason.hint})" if reason.hint else ""))

    def _say(self, cause: str, who: str, text: str) -> None:
        if (cause, who) in self._logged:
            return
        if len(self._logged) >= LOGGED_MAX:
            del self._logged[next(iter(self._logged))]
        self._logged[cause, who] = None
        log.warning("%s", text)

    def _forget_logged(self, *who: str) -> None:
        """Allow messages about `who` to be logged again, once its connection is stable."""
        for key in [key for key in self._logged if key[1] in who]:
            del self._logged[key]
