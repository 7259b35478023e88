"""Peer transports on loopback, with hostile clients and proxies to test them."""

import asyncio
import os
import random
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path
from typing import Any, Self

from harness.waiting import async_until
from lb.cluster.transport.connection import CallRefused
from lb.cluster.transport.frames import FrameKind, FrameReader, encode_frame
from lb.cluster.transport.handshake import (
    NOT_ADMITTED,
    AuthMode,
    ClientHandshake,
    ConnectionPurpose,
    HandshakeParams,
    PeerIdentity,
    Refusal,
)
from lb.cluster.transport.peers import PeerTransport
from lb.cluster.transport.rpc import Call, RpcHandler
from lb.cluster.transport.security import PeerCredentials, cert_fingerprint
from lb.ipc.event_loop import EventLoop
from lb.raft.codec import encode
from lb.raft.messages import Message, MessageType
from lb.registry.values import FEATURE_LEVEL
from lb.support.json_types import JsonDict

CLUSTER_ID = "0af1" * 8
SECRET = b"correct horse battery staple"
WAIT_TIMEOUT_S = 30.0

Method = Callable[[PeerIdentity, JsonDict], Awaitable[JsonDict]]


def run[Result](work: Coroutine[Any, Any, Result]) -> Result:
    """Run one test on the controller's type of event loop."""
    with asyncio.Runner(loop_factory=EventLoop) as runner:
        return runner.run(work)


until = partial(async_until, timeout_s=WAIT_TIMEOUT_S, step_s=0.002)


def claim_of(name: str, member: int = 0, cluster: str = CLUSTER_ID, **other: Any) -> PeerIdentity:
    fields: dict[str, Any] = {
        "address": "127.0.0.1:1",
        "version": "1.0",
        "build": "b1",
        "feature_level": FEATURE_LEVEL,
    }
    return PeerIdentity(cluster if member else "", member, name, **{**fields, **other})


@cache
def call_type(method: str) -> Any:
    """Return a type of call that carries any JSON object. Non-members may call `identity`."""

    class AnyCall(Call[JsonDict], method=method, members_only=method != "identity"):
        params: JsonDict

    return AnyCall


def handler_for(method: str, handle: Method) -> RpcHandler:
    return RpcHandler(call_type(method), lambda request, caller: handle(caller, request.params))


def message(frm: int, to: int, number: int = 0) -> bytes:
    return encode(Message(MessageType.HEARTBEAT, frm, to, term=1, commit=number))


def listening_socket(host: str = "127.0.0.1", port: int = 0) -> socket.socket:
    sock = socket.socket()
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    sock.bind((host, port))
    sock.listen(128)
    return sock


def address_of(sock: socket.socket) -> str:
    host, port = sock.getsockname()[:2]
    return f"{host}:{port}"


@dataclass
class Instance:
    """One instance's transport and what it received."""

    claim: PeerIdentity
    security: PeerCredentials
    peers: PeerTransport = field(init=False)
    received: list[tuple[int, bytes]] = field(default_factory=list)
    gone: list[int] = field(default_factory=list)  # Members whose addresses had no listener.
    rejection_reason: str = ""  # The reason for rejecting all peers.
    methods: dict[str, Method] = field(default_factory=dict)
    handlers: list[RpcHandler] = field(default_factory=list)  # These take precedence over `methods`.
    on_received: Callable[[int, bytes], None] | None = None

    @property
    def id(self) -> int:
        return self.claim.member

    @property
    def name(self) -> str:
        return self.claim.name

    @property
    def address(self) -> str:
        return self.claim.address

    async def start(self) -> None:
        async def identify(claim: PeerIdentity, params: JsonDict) -> JsonDict:
            return {"name": self.name, "caller": claim.name, **params}

        async def refuse(claim: PeerIdentity, params: JsonDict) -> JsonDict:
            raise CallRefused("never", "it does not", "ask another")

        sock = listening_socket()
        self.claim = claim_of(
            self.name, self.id, self.claim.cluster, address=address_of(sock),
            protocol=self.claim.protocol,
        )  # fmt: skip
        self.methods = {"identity": identify, "join": refuse, "status": identify, **self.methods}
        self.peers = PeerTransport(
            lambda: self.claim,
            self.security,
            self._receive_message,
            [*(handler_for(*each) for each in self.methods.items()), *self.handlers],
            lambda claim: Refusal(NOT_ADMITTED, self.rejection_reason) if self.rejection_reason else None,
            self.gone.append,
            rng=random.Random(self.id),
        )
        await self.peers.open(sock)

    async def call(self, to: int | str, method: str, params: JsonDict, seconds: float) -> JsonDict:
        reply: JsonDict = await self.peers.call(to, call_type(method)(params), seconds)
        return reply

    def _receive_message(self, frm: int, data: bytes) -> None:
        self.received.append((frm, data))
        if self.on_received is not None:
            self.on_received(frm, data)

    def connect_to(self, *others: Instance, by: Mapping[str, str] | None = None) -> None:
        """Connect to other instances; `by` overrides addresses by name."""
        by = by or {}
        self.peers.set_members({each.id: (each.name, by.get(each.name, each.address)) for each in others})

    def reaches(self, *others: Instance) -> bool:
        return set(self.peers.connected) >= {each.id for each in others}


@asynccontextmanager
async def instances(*made: Instance) -> AsyncIterator[None]:
    """Start instances, and check for leaks afterwards."""
    before = open_sockets(), asyncio.all_tasks()
    try:
        for each in made:
            await each.start()
        yield
    finally:
        for each in made:
            await each.peers.close()
    await until(lambda: open_sockets() <= before[0])
    await until(lambda: asyncio.all_tasks() <= before[1])


def open_sockets() -> set[str]:
    """Return this process's sockets. Other descriptors are ignored: the loop opens them lazily."""
    found = set()
    for fd in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):  # The descriptor of the listing itself.
            found.add(os.readlink(fd))
    return {name for name in found if name.startswith("socket:")}


def make_instances(count: int, security: Callable[[], PeerCredentials]) -> list[Instance]:
    """Return instances of one cluster, named a, b, c, ... with IDs 1, 2, 3, ..."""
    return [Instance(claim_of(name, number), security()) for number, name in enumerate("abcdefg"[:count], 1)]


def with_secret() -> PeerCredentials:
    return PeerCredentials.secret((SECRET,))


def unverified_context() -> ssl.SSLContext:
    """Return a TLS context that accepts any certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


class RawClient:
    """A raw client that sends arbitrary bytes, in plaintext or over TLS after `start_tls`."""

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        self.got = b""
        self.tls: ssl.SSLObject | None = None
        self._in, self._out = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._loop = asyncio.get_running_loop()

    @classmethod
    async def to(cls, address: str, source: str = "127.0.0.1") -> Self:
        host, port = address.split(":")
        sock = socket.socket()
        sock.setblocking(False)
        sock.bind((source, 0))
        await asyncio.get_running_loop().sock_connect(sock, (host, int(port)))
        return cls(sock)

    async def start_tls(self, context: ssl.SSLContext | None = None, *, answers: bool = False) -> Self:
        """Start TLS with any peer. Raises ssl.SSLError if the peer does not use TLS."""
        made = context or unverified_context()
        self.tls = made.wrap_bio(self._in, self._out, server_side=answers)
        await self._through(self.tls.do_handshake)
        return self

    @property
    def certificate(self) -> bytes:
        """The fingerprint of the peer's certificate."""
        assert self.tls is not None
        return cert_fingerprint(self.tls.getpeercert(binary_form=True) or b"")

    async def _through[Result](self, step: Callable[[], Result]) -> Result:
        while True:
            try:
                return step()
            except ssl.SSLWantReadError:
                await self._flush()
                data = await self._receive()
                self._in.write(data) if data else self._in.write_eof()
            finally:
                await self._flush()

    async def _flush(self) -> None:
        if data := self._out.read():
            await self._loop.sock_sendall(self.sock, data)

    async def _receive(self) -> bytes:
        try:
            return await self._loop.sock_recv(self.sock, 1 << 16)
        except ConnectionResetError:
            return b""

    async def write_bytes(self, data: bytes) -> None:
        tls = self.tls
        if tls is None:
            await self._loop.sock_sendall(self.sock, data)
        elif data:
            await self._through(lambda: tls.write(data))

    def encrypt(self, data: bytes) -> bytes:
        """Return the data as TLS records for this connection, without sending it."""
        assert self.tls is not None
        self.tls.write(data)
        return self._out.read()

    async def receive(self, seconds: float = WAIT_TIMEOUT_S) -> bytes:
        """Return the next bytes, which are empty once the peer has closed."""
        tls = self.tls
        async with asyncio.timeout(seconds):
            if tls is None:
                data = await self._receive()
            else:
                try:
                    data = await self._through(lambda: tls.read(1 << 16))
                except ssl.SSLError, OSError:
                    data = b""
        self.got += data
        return data

    async def wait_closed(self, seconds: float = WAIT_TIMEOUT_S) -> None:
        """Wait until the peer closes the connection."""
        while await self.receive(seconds):
            pass
        self.sock.close()


class Member(RawClient):
    """A raw client that can complete the handshake; the test controls what follows."""

    reader: FrameReader
    initiator: ClientHandshake

    async def prepare(
        self, claim: PeerIdentity, secret: bytes = SECRET, mode: AuthMode = AuthMode.SECRET
    ) -> Member:
        """Start TLS and choose the identity to claim."""
        nonce, boot = os.urandom(32), os.urandom(8)
        self.initiator = ClientHandshake(HandshakeParams(claim, mode, (secret,), boot, nonce))
        self.reader = FrameReader()
        return await self.start_tls()

    async def frames(self) -> list[tuple[int, bytes]]:
        data = await self.receive()
        assert data, "it closed"
        return list(self.reader.feed(data))

    def hello(self, purpose: ConnectionPurpose = ConnectionPurpose.LINK) -> bytes:
        return encode_frame(FrameKind.HELLO, self.initiator.build_hello(purpose, self.certificate))

    async def handshake(self, purpose: ConnectionPurpose = ConnectionPurpose.LINK) -> None:
        """Complete the handshake."""
        await self.write_bytes(self.hello(purpose))
        ((kind, body),) = await self.frames()
        assert kind == FrameKind.WELCOME, body
        await self.write_bytes(encode_frame(FrameKind.PROOF, self.initiator.handle_welcome(body)))
        while kind != FrameKind.READY:
            for kind, body in await self.frames():
                if kind == FrameKind.PROOF:
                    self.initiator.verify_proof(body)
                    self.reader.raise_body_limit()
                    await self.write_bytes(encode_frame(FrameKind.READY, b""))
                else:
                    assert kind == FrameKind.READY, body

    async def send(self, data: bytes) -> None:
        await self.write_bytes(encode_frame(FrameKind.RAFT, data))


class TcpProxy:
    """A TCP proxy that can forward, modify, hold and record traffic."""

    def __init__(self, target: str) -> None:
        self.target = target
        self.sock = listening_socket()
        self.address = address_of(self.sock)
        self.dialled: list[bytearray] = []  # The bytes sent by each initiator.
        self.answered: list[bytearray] = []
        self.change: Callable[[bool, bytes], bytes] = lambda there, data: data
        self._flowing = {True: asyncio.Event(), False: asyncio.Event()}
        self.release()
        self._tasks: set[asyncio.Task[None]] = set()

    def hold(self, *, there: bool = True, back: bool = True) -> None:
        """Silently stop forwarding in one direction."""
        for held, way in ((there, True), (back, False)):
            if held:
                self._flowing[way].clear()

    def release(self) -> None:
        """Resume forwarding."""
        for way in self._flowing.values():
            way.set()

    async def __aenter__(self) -> TcpProxy:
        self.sock.setblocking(False)
        self._start(self._accept())
        return self

    async def __aexit__(self, *_: object) -> None:
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self.sock.close()

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _accept(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            near, _ = await loop.sock_accept(self.sock)
            near.setblocking(False)
            self._start(self._carry(near))

    async def _carry(self, near: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        host, port = self.target.split(":")
        with near, socket.socket() as far:
            far.setblocking(False)
            await loop.sock_connect(far, (host, int(port)))
            for log in (self.dialled, self.answered):
                log.append(bytearray())
            there = loop.create_task(self._pump(near, far, True, self.dialled[-1]))
            back = loop.create_task(self._pump(far, near, False, self.answered[-1]))
            try:
                await asyncio.wait((there, back), return_when=asyncio.FIRST_COMPLETED)
            finally:
                there.cancel()
                back.cancel()
                await asyncio.gather(there, back, return_exceptions=True)

    async def _pump(self, source: socket.socket, sink: socket.socket, there: bool, log: bytearray) -> None:
        loop = asyncio.get_running_loop()
        while data := await loop.sock_recv(source, 1 << 16):
            await self._flowing[there].wait()
            log += data
            await loop.sock_sendall(sink, self.change(there, data))


class MitmProxy(TcpProxy):
    """A man in the middle that terminates TLS with its own certificate and reads the traffic."""

    async def _carry(self, near: socket.socket) -> None:
        own = PeerCredentials.secret((b"not theirs",)).contexts.server
        for log in (self.dialled, self.answered):
            log.append(bytearray())
        with near, socket.socket() as far, suppress(ssl.SSLError, OSError):
            far.setblocking(False)
            host, port = self.target.split(":")
            await asyncio.get_running_loop().sock_connect(far, (host, int(port)))
            initiator = await RawClient(near).start_tls(own, answers=True)
            responder = await RawClient(far).start_tls()
            there = self._relay(initiator, responder, True, self.dialled[-1])
            back = self._relay(responder, initiator, False, self.answered[-1])
            await asyncio.gather(there, back)

    async def _relay(self, source: RawClient, sink: RawClient, there: bool, log: bytearray) -> None:
        while data := await source.receive():
            log += data
            await sink.write_bytes(self.change(there, data))
        sink.sock.shutdown(socket.SHUT_RDWR)
