"""A UDP socket that exchanges datagrams together with their paths, in the form that `lb.net.quic` uses."""

# Not compiled: it is loaded only for HTTP/3, and ngtcp2 does the work.

import errno
import socket
import struct
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

from lb.net.ip import normalise_peer_ip

DATAGRAM_BYTES_MAX: Final = 2048  # Clients find this limit by path MTU discovery.
PATHS_CACHED_MAX: Final = 4096
_CONTROL_BYTES: Final = socket.CMSG_SPACE(20)
_SOCKADDR: Final = struct.Struct("=H2s4x16sI")
_IP_PKTINFO: Final = 8
_UDP_SEGMENT: Final = 103
_MAPPED: Final = bytes(10) + b"\xff\xff"  # The prefix of an IPv4 address in IPv6 form.

Control = tuple[int, int, bytes]


def endpoints(path: bytes) -> tuple[tuple[str, int], tuple[str, int]]:
    """Return the local and the remote address of a path, each with its port."""
    local, remote = (
        (normalise_peer_ip(socket.inet_ntop(socket.AF_INET6, host)), int.from_bytes(port))
        for _, port, host, _ in _SOCKADDR.iter_unpack(path)
    )
    return local, remote


@lru_cache(maxsize=PATHS_CACHED_MAX)
def _pack_path(port: int, packet_info: bytes, peer: tuple[Any, ...]) -> bytes:
    if len(peer) == 2:
        local, remote, scope = _MAPPED + packet_info[8:12], _MAPPED + socket.inet_aton(peer[0]), 0
    else:
        local, scope = packet_info[:16], peer[3]
        remote = socket.inet_pton(socket.AF_INET6, peer[0].partition("%")[0])
    own = _SOCKADDR.pack(socket.AF_INET6, port.to_bytes(2), local, 0)
    return own + _SOCKADDR.pack(socket.AF_INET6, peer[1].to_bytes(2), remote, scope)


@lru_cache(maxsize=PATHS_CACHED_MAX)
def _unpack_path(path: bytes, is_ipv4: bool) -> tuple[Control, tuple[Any, ...]]:
    """Return the control message that sets the source address, and the destination."""
    (_, _, local, _), (_, port, remote, scope) = _SOCKADDR.iter_unpack(path)
    if is_ipv4:
        source = socket.IPPROTO_IP, _IP_PKTINFO, bytes(4) + local[12:] + bytes(4)
        return source, (socket.inet_ntoa(remote[12:]), int.from_bytes(port))
    peer = socket.inet_ntop(socket.AF_INET6, remote), int.from_bytes(port), 0, scope
    return (socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, local + bytes(4)), peer


class QuicSocket:
    """Replies from the address that the client used, which matters if the socket is bound to a wildcard."""

    def __init__(self, sock: socket.socket) -> None:
        sock.setblocking(False)
        self.sock = sock
        self._port = sock.getsockname()[1]
        self._is_ipv4 = sock.family == socket.AF_INET
        self._can_segment = True

    def receive(self) -> tuple[bytes, bytes] | None:
        """Return the next datagram and its path, or None if none is waiting."""
        try:
            datagram, controls, _, peer = self.sock.recvmsg(DATAGRAM_BYTES_MAX, _CONTROL_BYTES)
        except OSError:
            return None
        return datagram, _pack_path(self._port, controls[0][2] if controls else b"", peer)

    def send(self, data: bytes | memoryview, path: bytes, segment: int = 0) -> None:
        """Send datagrams of `segment` bytes each. QUIC treats one that cannot be sent as lost."""
        source, peer = _unpack_path(path, self._is_ipv4)
        if self._can_segment and 0 < segment < len(data):
            try:
                self.sock.sendmsg(
                    [data], [source, (socket.SOL_UDP, _UDP_SEGMENT, struct.pack("H", segment))], 0, peer
                )
            except BlockingIOError:
                return
            except OSError as error:
                self._can_segment = error.errno != errno.EIO  # The device cannot compute checksums.
            else:
                return
        step = segment or len(data) or 1
        for start in range(0, len(data), step):
            with suppress(OSError):
                self.sock.sendmsg([data[start : start + step]], [source], 0, peer)
