"""
Enforces the rule that a new connection to a container needs a fresh DNS answer (decision 136).

A container engine can give a stopped container's address to the next container at once. The controller
finds a name's addresses, but the process that connects asks again, so it depends on no other process.
An answer only confirms an address that is already an endpoint, and is never stored.
"""

import asyncio
import os
import socket
from collections.abc import Awaitable, Callable
from contextlib import closing
from math import inf
from typing import Final
from weakref import WeakValueDictionary

from lb.net.dns_wire import AAAA, ID_BYTES, A, Response, decode_response, encode_query
from lb.support.host_port import join_host_port, split_host_port

RESEND_S: Final = 0.25  # Seconds after which an unanswered or failed query is sent again.
WAIT_S_MAX: Final = 1.0  # How long the queries for one connection are repeated.
# Once a name has had no answer for this long, a connection tries only one lookup. Docker can report an error
# for as long as a container is stopped, and each request should then move to another endpoint at once.
OUTAGE_S_MAX: Final = 3.0
LOOKUP_S_MAX: Final = 5.0  # After this time, a lookup ends even if connections keep joining it.
ANSWER_AGE_S_MAX: Final = 0.1  # If a connection opens later than this after the query, it needs another.
WAIT_SHARE: Final = 0.8  # Lookups may use this share of a connect timeout, whose expiry blames the backend.
DATAGRAM_BYTES_MAX: Final = 65_535
_DATAGRAM: Final = int(socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
_STREAM: Final = int(socket.SOCK_STREAM | socket.SOCK_NONBLOCK)


class UnconfirmedError(OSError):
    """DNS has not confirmed that an address still belongs to a container's name."""


class _NoAnswerError(UnconfirmedError):
    """The lookup has failed, so the container may still have the address."""


def describe_container(name: str, server: str, port: int) -> str:
    """Return the value of `Endpoint.container` for an absolute name and the DNS server that knows it."""
    return f"{name} {join_host_port(server, str(port))}"


class _SharedLookup:
    """One query, which is repeated while anyone waits for it. Its socket has a new, random port."""

    def __init__(self, query: bytes, family: int, server: tuple[str, int]) -> None:
        self._loop = asyncio.get_running_loop()
        self._query = os.urandom(ID_BYTES) + query
        self._server = server
        self.started = self.wanted_until = self._loop.time()
        self.listeners: set[Callable[[], None]] = set()  # They are called when it ends.
        self.is_done = False
        self.addresses: frozenset[bytes] | None = None
        self.problem = "no response"  # Why there are no `addresses`.
        self._over_tcp: asyncio.Task[None] | None = None
        self._sock = socket.SocketType(family, _DATAGRAM)
        try:
            self._sock.connect(server)
            self._sock.send(self._query)
        except OSError:
            self._sock.close()
            raise
        self._loop.add_reader(self._sock.fileno(), self._on_readable)
        self._timer = self._loop.call_later(RESEND_S, self._resend)

    def _resend(self) -> None:
        if self._loop.time() > min(self.wanted_until + RESEND_S, self.started + LOOKUP_S_MAX):
            self.end(None, self.problem)
            return
        self._timer = self._loop.call_later(RESEND_S, self._resend)
        try:
            self._sock.send(self._query)
        except OSError as error:
            self.end(None, error.strerror or str(error))

    def _on_readable(self) -> None:
        try:
            response = decode_response(self._query, self._sock.recv(DATAGRAM_BYTES_MAX))
        except BlockingIOError:
            return
        except OSError as error:
            self.end(None, error.strerror or str(error))
            return
        if response is not None and not response.is_truncated:
            self.end(response.addresses)
        elif response is not None and self._over_tcp is None:  # The name has dozens of replicas.
            self._over_tcp = self._loop.create_task(self._ask_over_tcp())

    async def _ask_over_tcp(self) -> None:
        try:
            reader, writer = await asyncio.open_connection(*self._server)
            with closing(writer):
                writer.write(len(self._query).to_bytes(2) + self._query)
                data = await reader.readexactly(int.from_bytes(await reader.readexactly(2)))
        except OSError, EOFError:
            self.end(None, "the response is truncated, and the query failed over TCP")
        else:
            self.end((decode_response(self._query, data) or Response(None)).addresses)

    def end(self, addresses: frozenset[bytes] | None, problem: str = "the server reports an error") -> None:
        """Close the socket and call the listeners. `problem` matters only if there are no `addresses`."""
        if self.is_done:
            return
        self.is_done, self.addresses, self.problem = True, addresses, problem
        self._timer.cancel()
        self._loop.remove_reader(self._sock.fileno())
        self._sock.close()
        if self._over_tcp is not None:
            self._over_tcp.cancel()
            self._over_tcp = None
        listeners, self.listeners = self.listeners, set()
        for listener in listeners:
            listener()


class ContainerGate:
    """Opens one process's connections to the addresses of one IP version of a container's name."""

    def __init__(self, container: str, family: int) -> None:
        name, server = container.split()
        host, port = split_host_port(server)
        self._server = host, int(port)
        self._server_family = _family_of(host)
        self._family = family
        self._query = encode_query(name, A if family == socket.AF_INET else AAAA)
        self._lookup: _SharedLookup | None = None  # The latest one. Connections share it only until it ends.
        self._unanswered_since = inf  # The time of the first query after the last answer.

    @property
    def is_failing(self) -> bool:
        """Whether the name has had no answer for `RESEND_S`. A lookup that is merely pending is no outage."""
        return _now() - self._unanswered_since >= RESEND_S

    async def connect(
        self, ip: str, port: int, timeout_s: float, may_wait: Callable[[], bool]
    ) -> socket.socket:
        """
        Return a connected socket, on which nothing has been sent. The caller enforces `timeout_s`.

        Failed lookups are repeated for `WAIT_S_MAX`, and then for as long as `may_wait` returns True.

        Raises:
            UnconfirmedError: The lookups have failed, or the name no longer has this address.
            OSError: The connection has failed.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + WAIT_SHARE * timeout_s
        asked_at = await self._confirm_patiently(ip, deadline, may_wait)
        sock = socket.socket(self._family, _STREAM)
        try:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await loop.sock_connect(sock, (ip, port))
            connected_at = loop.time()
            deadline = max(deadline, connected_at + ANSWER_AGE_S_MAX)
            while connected_at - asked_at > ANSWER_AGE_S_MAX:  # The next container accepts a repeated SYN.
                asked_at = await self._confirm_patiently(ip, deadline, may_wait)
        except BaseException:
            sock.close()
            raise
        return sock

    async def _confirm_patiently(self, ip: str, deadline: float, may_wait: Callable[[], bool]) -> float:
        """Like `confirm`, but repeat the lookup, whether it gets an error or no response."""
        patient_until = min(_now() + WAIT_S_MAX, self._unanswered_since + OUTAGE_S_MAX)
        while True:
            try:
                return await self.confirm(ip, deadline, patient_until)
            except _NoAnswerError:
                now = _now()
                if now + RESEND_S >= deadline or not (now < patient_until or may_wait()):
                    raise
            await asyncio.sleep(RESEND_S)

    async def confirm(self, ip: str, deadline: float, patient_until: float = 0.0) -> float:
        """
        Check with one lookup that the name has the address `ip`, or raise UnconfirmedError by `deadline`.

        Without a response, it waits for the queries that are sent in the lookup's first `WAIT_S_MAX` or
        until `patient_until`, and for at least one. It returns when the query was first sent. All times are
        on the event loop's clock.
        """
        loop = asyncio.get_running_loop()
        lookup, ended = self._join_lookup(), asyncio.Event()
        last_query_at = max(lookup.started + WAIT_S_MAX, patient_until, loop.time() + RESEND_S)
        until = min(deadline, last_query_at + ANSWER_AGE_S_MAX)
        lookup.wanted_until = max(lookup.wanted_until, until)
        lookup.listeners.add(ended.set)
        timer = loop.call_at(until, ended.set)
        try:
            await ended.wait()
        finally:
            timer.cancel()
            lookup.listeners.discard(ended.set)
        if lookup.addresses is None:
            raise self._no_answer(lookup.problem)
        if socket.inet_pton(self._family, ip) not in lookup.addresses:
            raise UnconfirmedError("the container's name no longer has this address")
        return lookup.started

    def call_if_answered(self, callback: Callable[[], None]) -> None:
        """Look up the name, and call `callback` if there is an answer."""
        try:
            lookup = self._join_lookup()
        except UnconfirmedError:
            return
        lookup.listeners.add(lambda: None if lookup.addresses is None else callback())

    def close(self) -> None:
        """End the pending lookup, if any."""
        if self._lookup is not None:
            self._lookup.end(None, "the process is stopping")

    def _join_lookup(self) -> _SharedLookup:
        if self._lookup is None or self._lookup.is_done:
            self._unanswered_since = min(self._unanswered_since, _now())
            try:
                self._lookup = _SharedLookup(self._query, self._server_family, self._server)
            except OSError as error:
                raise self._no_answer(error.strerror or str(error)) from None
            self._lookup.listeners.add(self._on_lookup_end)
        return self._lookup

    def _on_lookup_end(self) -> None:
        if self._lookup is not None and self._lookup.addresses is not None:
            self._unanswered_since = inf

    def _no_answer(self, problem: str) -> _NoAnswerError:
        return _NoAnswerError(
            f"a new connection to a container needs a DNS answer, but the lookup failed: {problem}"
        )


class ContainerGates:
    """The gates that one process is using. The replicas of a name share one, and therefore its lookups."""

    def __init__(self) -> None:
        self._gates: WeakValueDictionary[tuple[str, int], ContainerGate] = WeakValueDictionary()

    def get(self, container: str, ip: str) -> ContainerGate:
        """Return the gate for an endpoint, given its `Endpoint.container` and its IP address."""
        key = container, _family_of(ip)
        return self._gates.get(key) or self._gates.setdefault(key, ContainerGate(*key))

    def close(self) -> None:
        """End the pending lookups."""
        for gate in list(self._gates.values()):
            gate.close()


def _family_of(ip: str) -> int:
    return socket.AF_INET6 if ":" in ip else socket.AF_INET


def _now() -> float:
    return asyncio.get_running_loop().time()


async def start_protocol[P: asyncio.BaseProtocol](
    connect: Callable[[], Awaitable[socket.socket]], factory: Callable[[], P]
) -> tuple[asyncio.Transport, P]:
    """Like the event loop's `create_connection`, for the socket that `connect` opens."""
    sock = await connect()
    try:
        return await asyncio.get_running_loop().create_connection(factory, sock=sock)
    except BaseException:
        sock.close()
        raise
