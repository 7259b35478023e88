"""
Client and backend processes that stream a huge body without buffering it.

Run as a script: `body_streams.py ROLE PROGRESS HOW [PORT]`. The receiver starts reading when a line
arrives on its stdin. Each process records the bytes transferred so far in the file PROGRESS.
"""

import contextlib
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

HUGE = 1024 * 1024 * 1024
PIECE = bytes(256 * 1024)
SIPPED = 4 * 1024 * 1024  # This much is read in small pieces, slower than any sender.
SIP = 512
END = b"\r\n\r\n"


class ByteCounter:
    """A byte counter that another process can read."""

    def __init__(self, path: str) -> None:
        self._fd = os.open(path, os.O_CREAT | os.O_WRONLY)
        self.count = 0

    def add(self, count: int) -> None:
        self.count += count
        os.pwrite(self._fd, b"%020d" % self.count, 0)


def read_head(sock: socket.socket) -> bytes:
    """Read the headers, and return the body bytes that arrived with them."""
    data = b""
    while END not in data:
        more = sock.recv(65536)
        assert more, "the other side left within a head"
        data += more
    return data.partition(END)[2]


def swallow(sock: socket.socket, tally: ByteCounter, rest: bytes, end: bytes = b"") -> None:
    """Read a huge body, up to the last chunk if it is chunked."""
    tally.add(len(rest))
    room = memoryview(bytearray(len(PIECE)))
    last = rest[-len(end) :] if end else b""
    while not last.endswith(end) if end else tally.count < HUGE:
        got = sock.recv_into(room[:SIP] if tally.count < SIPPED else room)
        assert got, f"the other side left after {tally.count} bytes"
        tally.add(got)
        if end:
            last = (last + bytes(room[max(0, got - len(end)) : got]))[-len(end) :]


def pour(sock: socket.socket, tally: ByteCounter, *, chunked: bool) -> None:
    """Write a huge body."""
    piece = b"%x\r\n%b\r\n" % (len(PIECE), PIECE) if chunked else PIECE
    for _ in range(HUGE // len(PIECE)):
        left = memoryview(piece)
        while left:
            sent = sock.send(left)
            tally.add(sent)
            left = left[sent:]
    if chunked:
        sock.sendall(b"0\r\n\r\n")


def wait_for_word() -> None:
    """Wait for the test's signal to continue."""
    sys.stdin.readline()


def say(text: str) -> None:
    print(text, flush=True)


def backend(role: str, tally: ByteCounter, chunked: bool) -> None:
    """Receive or send one huge body as the backend."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        say(str(server.getsockname()[1]))
        sock, _ = server.accept()
    with sock:
        rest = read_head(sock)
        if role == "giver":
            length = b"Transfer-Encoding: chunked" if chunked else b"Content-Length: %d" % HUGE
            sock.sendall(b"HTTP/1.1 200 OK\r\n" + length + END)
            pour(sock, tally, chunked=chunked)
            return
        wait_for_word()
        swallow(sock, tally, rest, b"\r\n0\r\n\r\n" if chunked else b"")
        sock.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\ndone")


def client(role: str, tally: ByteCounter, port: int, chunked: bool) -> None:
    """Download or upload one huge body as the client."""
    with socket.create_connection(("127.0.0.1", port)) as sock:
        if role == "asker":
            sock.sendall(b"GET /huge HTTP/1.1\r\nHost: x\r\n\r\n")
            wait_for_word()
            swallow(sock, tally, read_head(sock), b"\r\n0\r\n\r\n" if chunked else b"")
            say("done")
            return
        length = b"Transfer-Encoding: chunked" if chunked else b"Content-Length: %d" % HUGE
        sock.sendall(b"POST /huge HTTP/1.1\r\nHost: x\r\n" + length + END)
        pour(sock, tally, chunked=chunked)
        read_head(sock)
        say("done")


def main(role: str, progress: str, how: str, port: str = "") -> None:
    """Run the role given on the command line."""
    tally = ByteCounter(progress)
    chunked = how == "chunked"
    if port:
        client(role, tally, int(port), chunked)
    else:
        backend(role, tally, chunked)


class PeerProcess:
    """A test's handle on a client or backend process."""

    def __init__(self, workdir: Path, role: str, how: str, port: int | None = None) -> None:
        self._progress = workdir / f"{role}.progress"
        words = [role, str(self._progress), how, *([] if port is None else [str(port)])]
        self.process = subprocess.Popen(
            [sys.executable, __file__, *words], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )

    @property
    def moved(self) -> int:
        """The number of bytes transferred so far."""
        return int(self._progress.read_bytes() or b"0") if self._progress.exists() else 0

    def go(self) -> None:
        """Let the process start reading."""
        assert self.process.stdin is not None
        self.process.stdin.write("\n")
        self.process.stdin.flush()

    def hear(self) -> str:
        """Return the process's next line of output."""
        assert self.process.stdout is not None
        return self.process.stdout.readline().strip()

    def end(self) -> None:
        """Stop the process and clean up."""
        self.process.kill()
        self.process.communicate()


@contextlib.contextmanager
def end_of(workdir: Path, role: str, how: str, port: int | None = None) -> Iterator[PeerProcess]:
    """Run a client or backend process for the duration of the block."""
    end = PeerProcess(workdir, role, how, port)
    try:
        yield end
    finally:
        end.end()


if __name__ == "__main__":
    main(*sys.argv[1:])
