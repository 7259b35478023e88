"""
The instance's listening sockets, which the supervisor binds, holds and passes to the workers.

A TCP address has one SO_REUSEPORT socket per worker slot, so the kernel distributes connections and
workers do not contend. A Unix socket has one accept queue that all workers share.

SO_REUSEPORT would also let a second daemon of the same user silently share the port, so each
address is first bound with a probe socket that does not set the option.
"""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import stat
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from ipaddress import ip_address

from lb.errors import StartError

BACKLOG = 4096  # The kernel caps this at net.core.somaxconn.
ADDRESSES_MAX = 1024  # Each address costs one file descriptor per worker slot.
PROBE_PATIENCE = 2.0  # seconds to wait for an exiting predecessor to release the port
PROBE_STEP = 0.1
LISTENER_MODE = 0o666  # for Unix sockets; the directory's permissions control access
OWN_MODE = 0o660

_FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}


@dataclass(frozen=True, slots=True)
class SocketAddress:
    """A configured listen address, in the form that bind(2) takes."""

    family: socket.AddressFamily
    sockaddr: tuple[str, int] | str
    dual: bool = False  # a dual-stack wildcard socket, for both IPv4 and IPv6


def parse(address: str) -> SocketAddress:
    """Parse `ip:port`, `[ip6]:port`, `:port` or `unix:/path`, or raise StartError."""
    if address.startswith("unix:"):
        return SocketAddress(socket.AF_UNIX, address.removeprefix("unix:"))
    host, colon, digits = address.rpartition(":")
    try:
        port = int(digits)
        if not host and not colon:
            raise ValueError("the listen address has no colon before its port")
        if not host and socket.has_dualstack_ipv6():
            return SocketAddress(socket.AF_INET6, ("::", port), dual=True)
        ip = ip_address(host.strip("[]") or "0.0.0.0")
        return SocketAddress(_FAMILIES[ip.version], (str(ip), port))
    except ValueError:
        raise StartError(
            f"{address!r} is not a valid listen address",
            'write "127.0.0.1:80", ":80", "[::1]:80" or "unix:/path"',
        ) from None


@dataclass(slots=True)
class Held:
    """The listening sockets of one address, in slot order. A Unix address has only one."""

    sockets: list[socket.socket]
    file: tuple[str, int, int] | None = None  # path, device and inode of our socket file
    own: bool = False  # for the controller, not the workers
    shared: bool = False  # one accept queue for all workers (Unix or socket activation)
    given: bool = False  # from socket activation; the service manager keeps it open

    def of(self, slot: int) -> socket.socket:
        """Return the socket on which a slot's worker accepts connections."""
        return self.sockets[slot if len(self.sockets) > 1 else 0]


@dataclass(slots=True)
class Sockets:
    """All listening sockets of the instance. Only child processes accept on them."""

    slots: int = 1
    held: dict[str, Held] = field(default_factory=dict)
    given: list[socket.socket] = field(default_factory=list)  # from socket activation
    theirs: bool = False  # During an upgrade, the other supervisor owns the socket files.

    async def ensure(
        self, addresses: Iterable[str], *, own: bool = False, patience: float = PROBE_PATIENCE
    ) -> list[str]:
        """
        Bind those of `addresses` that are not yet held, all or nothing, and return them.

        `own` marks them as the controller's. An address that is in use is retried for `patience`
        seconds.

        Raises:
            StartError: An address cannot be bound. The message names it.
        """
        new: list[str] = []
        try:
            for address in dict.fromkeys(addresses):
                if address in self.held:
                    if self.held[address].own != own:
                        raise StartError(
                            f"{address} is used both by a listener and by the admin API or cluster"
                        )
                    continue
                if len(self.held) >= ADDRESSES_MAX:
                    raise StartError(f"too many listen addresses (limit {ADDRESSES_MAX})")
                self.held[address] = await self._bind(address, own, patience)
                new.append(address)
        except StartError:
            self.forget(new)
            raise
        return new

    def forget(self, addresses: Iterable[str]) -> None:
        """Close our descriptors. Queued connections are reset only when the last copy closes."""
        for address in addresses:
            held = self.held.pop(address, None)
            if held is None:
                continue
            for sock in held.sockets:
                sock.close()
            if held.file is not None and not self.theirs:
                _remove_file(*held.file)

    def adopt(self, address: str, held: Held) -> None:
        """
        Take over an address from the old supervisor, adjusting its sockets to our slot count.

        Surplus sockets stay with the old workers, which drain them. Additional sockets are bound
        but do not listen until one of our workers opens them, because our workers may fail to
        start.
        """
        if not held.own and not held.shared:
            while len(held.sockets) > self.slots:
                held.sockets.pop().close()
            try:
                more = self.slots - len(held.sockets)
                held.sockets += _bind_slots(parse(address), more, listen=False)
            except OSError as error:
                for sock in held.sockets:
                    sock.close()
                raise _explained(address, error) from None
        self.held[address] = held

    def unused(self) -> list[str]:
        """Return the addresses of activated sockets that the config does not use."""
        held = [each.sockets[0].getsockname() for each in self.held.values() if each.given]
        names = [sock.getsockname() for sock in self.given]
        return [str(name) for name in names if name not in held]

    def listeners(self) -> list[str]:
        """Return the addresses that are passed to the workers."""
        return [address for address, held in self.held.items() if not held.own]

    def close(self, keep: Collection[str] = ()) -> None:
        """Close all addresses except `keep`, at shutdown."""
        self.forget([address for address in self.held if address not in keep])

    async def _bind(self, address: str, own: bool, patience: float) -> Held:
        place = parse(address)
        for sock in self.given:
            if _is_at(sock, place):
                return Held([sock.dup()], own=own, shared=True, given=True)
        deadline = asyncio.get_running_loop().time() + patience
        while True:
            try:
                if place.family == socket.AF_UNIX:
                    return _bind_unix(str(place.sockaddr), own)
                if not self._widens(place):
                    _probe(place)
                return Held(_bind_slots(place, 1 if own else self.slots), own=own)
            except OSError as error:
                if error.errno != errno.EADDRINUSE or asyncio.get_running_loop().time() >= deadline:
                    raise _explained(address, error) from None
            await asyncio.sleep(PROBE_STEP)

    def _widens(self, place: SocketAddress) -> bool:
        """
        Whether we already hold this port, and the old or the new address is a wildcard.

        A probe would then conflict with our own socket. Listening on both briefly is harmless.
        """
        if place.family == socket.AF_UNIX:
            return False
        places = [parse(address) for address, held in self.held.items() if not held.shared]
        ours = [each for each in places if each.sockaddr[1] == place.sockaddr[1]]
        return bool(ours) and any(map(_is_everywhere, (*ours, place)))


def _is_everywhere(place: SocketAddress) -> bool:
    return place.sockaddr[0] in ("::", "0.0.0.0")


def _is_at(sock: socket.socket, place: SocketAddress) -> bool:
    """Whether an activated socket is bound to `place`."""
    if sock.family != place.family:
        return False
    name = sock.getsockname()
    return bool((name if sock.family == socket.AF_UNIX else name[:2]) == place.sockaddr)


def _probe(place: SocketAddress) -> None:
    """
    Raise EADDRINUSE if another socket is listening, even one that has SO_REUSEPORT.

    Both the probe and our listeners set SO_REUSEADDR. Otherwise a predecessor's connections in
    TIME_WAIT would look like a listener.
    """
    with _bound(place, share=False):
        pass


def _bind_slots(place: SocketAddress, slots: int, *, listen: bool = True) -> list[socket.socket]:
    made: list[socket.socket] = []
    try:
        for _ in range(slots):
            made.append(_bound(place, share=True))
            if listen:
                made[-1].listen(BACKLOG)
    except OSError:
        for sock in made:
            sock.close()
        raise
    return made


def _bound(place: SocketAddress, *, share: bool) -> socket.socket:
    sock = socket.socket(place.family, socket.SOCK_STREAM)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if share:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        if place.family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, int(not place.dual))
        sock.setblocking(False)
        sock.bind(place.sockaddr)
    except OSError:
        sock.close()
        raise
    return sock


def _bind_unix(path: str, own: bool) -> Held:
    _remove_stale(path)
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    mask = os.umask(0o777 & ~(OWN_MODE if own else LISTENER_MODE))
    try:
        sock.setblocking(False)
        sock.bind(path)
        sock.listen(BACKLOG)
    except OSError:
        sock.close()
        raise
    finally:
        os.umask(mask)
    made = os.stat(path)
    return Held([sock], (path, made.st_dev, made.st_ino), own, shared=True)


def _remove_stale(path: str) -> None:
    """Remove a stale socket file left by a killed daemon. Raise OSError if the path is in use."""
    try:
        if not stat.S_ISSOCK(os.lstat(path).st_mode):
            raise FileExistsError(errno.EEXIST, "the path exists and is not a socket", path)
    except FileNotFoundError:
        return
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as caller:
        caller.setblocking(False)
        try:
            caller.connect(path)
        except ConnectionRefusedError:
            os.unlink(path)
            return
        except BlockingIOError:
            pass  # A listener exists, and its accept queue is full.
    raise OSError(errno.EADDRINUSE, "another process is listening on the socket", path)


def _remove_file(path: str, device: int, inode: int) -> None:
    """Remove our socket file, unless a successor has replaced it."""
    try:
        now = os.stat(path)
        if (now.st_dev, now.st_ino) == (device, inode):
            os.unlink(path)
    except OSError:
        return  # The directory is gone or inaccessible; a stale file is harmless.


def _explained(address: str, error: OSError) -> StartError:
    """Return a StartError with the address, the reason that binding failed, and a hint."""
    unix = address.startswith("unix:")
    match error.errno:
        case errno.EADDRINUSE if unix:
            why = "another program is listening on that socket"
            hint = "find it with `ss -lxp`, or choose another address"
        case errno.EADDRINUSE:  # by a listener, or as a connection's ephemeral port
            port = address.rpartition(":")[2]
            why = "another program is using that port"
            hint = f"find it with `ss -tanp 'sport = :{port}'`, or choose another address"
        case errno.EACCES | errno.EPERM if not unix:
            why = "permission denied"
            hint = "ports below 1024 need CAP_NET_BIND_SERVICE; grant it, or choose a higher port"
        case errno.EADDRNOTAVAIL:
            why = "this machine does not have that address"
            version = 6 if address.startswith("[") else 4
            hint = (
                "check `ip address`; if the address is assigned later, for example by keepalived, "
                f"set net.ipv{version}.ip_nonlocal_bind=1"
            )
        case errno.EAFNOSUPPORT:
            why = "IPv6 is disabled on this machine"
            hint = "use an IPv4 address"
        case errno.ENOENT if unix:
            why = "the socket's directory does not exist"
            hint = "create the directory first"
        case errno.EMFILE | errno.ENFILE:
            why = "out of file descriptors"
            hint = "raise `ulimit -n`"
        case _:
            why = error.strerror or str(error)
            hint = ""
    return StartError(f"cannot listen on {address}: {why}", hint)
