"""
Sends log lines to a syslog server or to journald.

`parse_receiver` interprets a log's `output`, and `frame_line` builds the message for one line. Both
are pure. `ReceiverSocket` blocks, so only the thread of `line_writer` uses it.

A server on the network gets RFC 5424 messages, one per datagram (RFC 5426) or one per line
(RFC 6587, section 3.4.2). A local socket gets the shorter format of syslog(3), because neither
rsyslog nor journald parses RFC 5424 there by default.

Python's `SysLogHandler` is not used, because it sends no RFC 5424 header and does not reconnect over TCP.
"""

# Not compiled: it runs only for timer ticks and occasional events.

import os
import re
import select
import socket
from collections import deque
from contextlib import suppress
from datetime import UTC, datetime
from itertools import islice
from time import monotonic
from typing import Final, Literal
from urllib.parse import parse_qsl, urlsplit

from lb.errors import OperatorError
from lb.support.fast_dataclass import dataclass

SYSLOG_SOCKET: Final = "/dev/log"
JOURNAL_SOCKET: Final = "/run/systemd/journal/socket"
SYSLOG_PORT: Final = 514
SOCKET_TIMEOUT_S = 10.0  # The limit for connecting, and the interval for checking a stalled receiver.
UNANSWERED_PACKETS_MAX: Final = 3  # After this many, a stalled TCP receiver counts as absent.
RECONNECT_DELAY_S = 1.0
UNSENT_BYTES_MAX = 4 << 20  # Messages that wait for an absent receiver. Any more are dropped.
MESSAGES_PER_SEND_MAX: Final = 32  # If a TCP connection fails, this many may arrive twice.
REJECTION_WAIT_S = 0.5  # How long a TCP receiver may take to reject the first message.
RESOLVE_INTERVAL_S: Final = 60.0  # UDP does not notice that a name has moved, so it is resolved again.
INFO: Final = 6  # The severity of access log lines (RFC 5424, section 6.2.1).
FACILITIES: Final = {"user": 1, "daemon": 3} | {f"local{number}": 16 + number for number in range(8)}

Transport = Literal["udp", "tcp", "unix", "journald"]

_TRANSPORTS: Final[dict[str, Transport]] = {
    "syslog": "udp",
    "syslog+udp": "udp",
    "syslog+tcp": "tcp",
    "syslog+unix": "unix",
}
# Other proxies' spellings match too, so that they are errors instead of file names.
_LOOKS_LIKE_RECEIVER: Final = re.compile(r"(syslog|journald?)([:?+@]|$)|[a-z+]+://|(udp|tcp|unix)[46]?[:@]")
_TAG: Final = re.compile(r"[A-Za-z0-9_.-]{1,32}")
_HINT: Final = (
    'write "syslog" for this machine\'s syslog, "syslog://HOST:PORT" for UDP, "syslog+tcp://HOST:PORT", '
    '"syslog+unix:///PATH" or "journald"; for a file with this name, put "./" before it'
)


@dataclass(frozen=True, slots=True)
class Receiver:
    """A syslog server or journald."""

    transport: Transport
    address: str  # A host, or the path of a Unix socket.
    port: int = 0
    facility: int = FACILITIES["daemon"]
    tag: str = ""  # The program name in each message, or "" for the log's default.


def parse_receiver(output: str) -> Receiver | None:
    """
    Return the receiver that a log's `output` names, or None if it names a file or a stream.

    Raises:
        OperatorError: `output` looks like a receiver, but is invalid.
    """
    if output == SYSLOG_SOCKET:  # A socket cannot be opened like a file.
        output = "syslog"
    if not _LOOKS_LIKE_RECEIVER.match(output):
        return None
    name, _, query = output.partition("?")
    transport, address, port = _parse_address(name)
    facility, tag = FACILITIES["daemon"], ""
    for key, value in parse_qsl(query, keep_blank_values=True):
        if key == "facility" and value in FACILITIES:
            facility = FACILITIES[value]
        elif key == "tag" and _TAG.fullmatch(value):
            tag = value
        else:
            raise OperatorError(
                f'"{key}={value}" is not a valid option of a log destination',
                f"use facility= with one of {', '.join(FACILITIES)}, or tag= with up to 32 letters, "
                "digits, dots, hyphens and underscores",
            )
    return Receiver(transport, address, port, facility, tag)


def _parse_address(name: str) -> tuple[Transport, str, int]:
    if name == "syslog":
        return "unix", SYSLOG_SOCKET, 0
    if name == "journald":
        return "journald", JOURNAL_SOCKET, 0
    with suppress(ValueError):  # The port or the host name is invalid.
        url = urlsplit(name)
        transport = _TRANSPORTS.get(url.scheme)
        if transport == "unix":
            if not url.netloc and url.path.startswith("/"):
                return transport, url.path, 0
        elif transport and url.hostname and url.port != 0 and not (url.path or url.username or url.fragment):
            return transport, url.hostname.encode("idna").decode(), url.port or SYSLOG_PORT
    raise OperatorError(f'"{name}" is not a valid log destination', _HINT)


@dataclass(frozen=True, slots=True)
class Sender:
    """What a message says about its origin."""

    tag: bytes
    hostname: bytes
    pid: int
    timestamp: bytes  # RFC 3339


def frame_line(receiver: Receiver, sender: Sender, severity: int, text: bytes) -> bytes:
    """Return the message for `text`, which contains no newline. `severity` is from 0 to 7."""
    if receiver.transport == "journald":  # See "Native Journal Protocol" in systemd's documentation.
        fields = (severity, receiver.facility, sender.tag, text)
        return b"PRIORITY=%d\nSYSLOG_FACILITY=%d\nSYSLOG_IDENTIFIER=%b\nMESSAGE=%b\n" % fields
    priority = 8 * receiver.facility + severity
    if receiver.transport == "unix":
        return b"<%d>%b[%d]: %b" % (priority, sender.tag, sender.pid, text)
    header = b"<%d>1 %b %b %b %d - - " % (priority, sender.timestamp, sender.hostname, sender.tag, sender.pid)
    return header + text + (b"\n" if receiver.transport == "tcp" else b"")


class ReceiverSocket:
    """
    A connection to a receiver, which is opened on demand, and the messages that wait for it.

    `problem` is why the receiver does not get them, or "".
    """

    def __init__(self, receiver: Receiver, *, is_daemon_log: bool) -> None:
        """Each line of the daemon log starts with its severity, such as `<6>`."""
        self.problem = ""
        self._receiver = receiver
        self._is_daemon_log = is_daemon_log
        self._tag = (receiver.tag or ("lb" if is_daemon_log else "lb-access")).encode()
        self._hostname = re.sub(r"[^!-~]", "", socket.gethostname()).encode() or b"-"
        self._socket: socket.socket | None = None
        self._connected_at = self._retry_at = 0.0
        self._unsent: deque[bytes] = deque()
        self._unsent_bytes = 0
        self._rejections = 0  # Consecutive connections that the receiver closed after the first message.
        self._lost = 0  # Lines that `write` has not reported yet.

    @property
    def retry_in(self) -> float | None:
        """The seconds after which `write` must be called even without new lines, or None."""
        return max(0.0, self._retry_at - monotonic()) if self._unsent else None

    def write(self, chunk: bytes, count: int) -> int:
        """Send the `count` lines of `chunk` after any that are waiting, and return how many were lost."""
        lines = chunk.split(b"\n")[:count]
        messages = self._frame(lines)
        self._unsent += messages
        self._unsent_bytes += sum(map(len, messages))
        if monotonic() >= self._retry_at:
            self._try_to_send()
        if self.problem and self._is_daemon_log:  # Otherwise, nothing could report the problem.
            with suppress(OSError):
                os.write(2, b"".join(line[3:] + b"\n" for line in lines))
        # Over UDP, each retry would lose a line unnoticed.
        while self._unsent_bytes > (0 if self._receiver.transport == "udp" else UNSENT_BYTES_MAX):
            self._unsent_bytes -= len(self._unsent.pop())
            self._lost += 1
        lost, self._lost = self._lost, 0
        return lost

    def close(self) -> int:
        """Try once more to send the waiting messages, close the connection, and return how many were lost."""
        self._try_to_send()
        self._disconnect()
        return self._lost + len(self._unsent)

    def _try_to_send(self) -> None:
        try:
            if self._unsent:
                self._send_or_reconnect()
                self.problem = ""
        except OSError as error:
            self._disconnect()
            self.problem = f"the receiver is not available: {error.strerror or error}"
            self._retry_at = monotonic() + RECONNECT_DELAY_S

    def _disconnect(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def _frame(self, lines: list[bytes]) -> list[bytes]:
        timestamp = datetime.now(UTC).isoformat(timespec="milliseconds").encode()
        sender = Sender(self._tag, self._hostname, os.getpid(), timestamp)
        if self._is_daemon_log:
            return [frame_line(self._receiver, sender, int(line[1:2]), line[3:]) for line in lines]
        return [frame_line(self._receiver, sender, INFO, line) for line in lines]

    def _send_or_reconnect(self) -> None:
        if self._socket is not None and not self._is_stale(self._socket):
            # The receiver may have restarted since the last message.
            with suppress(ConnectionError):
                self._send(self._socket, len(self._unsent))
        while self._unsent:
            self._disconnect()
            self._socket, self._connected_at = self._connect(), monotonic()
            if self._receiver.transport != "tcp" or self._accepts_first_message(self._socket):
                self._send(self._socket, len(self._unsent))

    def _accepts_first_message(self, sock: socket.socket) -> bool:
        """
        Send one message over TCP, and return whether the receiver keeps the connection open.

        Syslog has no acknowledgements, so a receiver that expects another framing can only close the
        connection. One such connection may be a restart, but a second in a row raises ConnectionError.
        """
        self._send(sock, 1)
        self._rejections = self._rejections + 1 if _is_closed_within(sock, REJECTION_WAIT_S) else 0
        if self._rejections < 2:
            return self._rejections == 0
        self._lost += 2 if self._rejections == 2 else 1
        raise ConnectionError(
            "it closes each connection after the first message; configure it to accept one message per line"
        )

    def _is_stale(self, sock: socket.socket) -> bool:
        if self._receiver.transport == "udp":
            return monotonic() - self._connected_at >= RESOLVE_INTERVAL_S
        # The first write to a connection that the receiver has closed would be lost without an error.
        return _is_closed_within(sock, 0.0)

    def _send(self, sock: socket.socket, count: int) -> None:
        """Send the first `count` waiting messages, and remove them once they have been sent."""
        unsent, is_stream = self._unsent, self._receiver.transport == "tcp"
        while count:
            size = min(count, MESSAGES_PER_SEND_MAX) if is_stream else 1
            data = b"".join(islice(unsent, size))
            while data:
                data = data[self._send_when_ready(sock, data) :]
            count -= size
            # A closed UDP port is reported only after the datagram has been sent.
            if not (count or is_stream) and (code := sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)):
                raise OSError(code, os.strerror(code))
            self._unsent_bytes -= sum(len(unsent.popleft()) for _ in range(size))

    def _send_when_ready(self, sock: socket.socket, data: bytes) -> int:
        """
        Send some of `data`, and return how many bytes were sent.

        This waits for as long as the receiver exists. Giving up on one that is merely busy would
        discard the whole queue, and could leave half a line in its log.
        """
        while True:
            try:
                return sock.send(data)
            except TimeoutError as error:
                # Only the kernel's own timeout, which ends the connection, has an error number.
                if error.errno or (self._receiver.transport == "tcp" and _is_unreachable(sock)):
                    raise

    def _connect(self) -> socket.socket:
        receiver = self._receiver
        if receiver.transport == "tcp":
            return socket.create_connection((receiver.address, receiver.port), SOCKET_TIMEOUT_S)
        family, address = socket.AF_UNIX, receiver.address
        if receiver.transport != "udp":
            return _connect_datagram_socket(family, address)
        found = socket.getaddrinfo(address, receiver.port, type=socket.SOCK_DGRAM)
        # UDP cannot try one address after another, and most syslog servers listen on IPv4.
        family, _, _, _, endpoint = min(found, key=lambda each: each[0] != socket.AF_INET)
        return _connect_datagram_socket(family, endpoint)


def _is_closed_within(sock: socket.socket, seconds: float) -> bool:
    """Whether the peer has closed the connection, or does so within this time."""
    poll = select.poll()
    poll.register(sock, select.POLLRDHUP)
    return bool(poll.poll(seconds * 1000))


def _is_unreachable(sock: socket.socket) -> bool:
    """Whether the peer of a TCP connection has stopped acknowledging data and window probes."""
    _, _, retransmits, probes = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 4)  # See tcp(7).
    return max(retransmits, probes) >= UNANSWERED_PACKETS_MAX


def _connect_datagram_socket(family: int, address: str | tuple[object, ...]) -> socket.socket:
    sock = socket.socket(family, socket.SOCK_DGRAM)
    try:
        sock.settimeout(SOCKET_TIMEOUT_S)
        sock.connect(address)
    except OSError:
        sock.close()
        raise
    return sock
