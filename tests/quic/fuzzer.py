"""
Fuzzes the HTTP/3 binding under AddressSanitizer: `PYTHONPATH=tests python -m quic.fuzzer --seconds 60`.

Each seed is one connection, with random calls on both sides over a link that loses, repeats and reorders
datagrams. A hostile client also damages its packets before and after their encryption, and sends random
QUIC and HTTP/3 frames. If the client is honest, every response must arrive intact.

The libraries are not instrumented, but their allocations and their calls of `memcpy` are checked.
TLS draws its own random numbers, so a seed may need several attempts to repeat a failure.
"""

import argparse
import faulthandler
import logging
import os
import random
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from time import monotonic
from unittest.mock import patch

from aioquic.buffer import encode_uint_var
from aioquic.quic.crypto import CryptoPair
from aioquic.quic.exceptions import StreamStateError

from quic.link import OK, SECOND, Link, path_from
from quic.peer import CANCELLED, CONTROL_STREAM, DATA, HEADERS, frame, head, request

with suppress(ImportError):  # Without the binding, the tests that use this module are skipped.
    from lb.net import quic

ROOT = Path(__file__).resolve().parents[2]
BUILD = ROOT / "out/http3-sanitized"
SANITIZER_FLAGS = ("-fsanitize=address,undefined", "-fno-sanitize-recover=all", "-fwrapv", "-g", "-O1")
SEED_SECONDS_MAX = 60  # A seed that takes longer has hung.
ACTIONS_MAX = 150
INTEGERS = (0, 0, 1, 2, 3, 4, 6, 8, 10, 12, 63, 64, 1200, 16383, 16384, 2**30, 2**62 - 1)
SIZES = (0, 1, 2, 100, 1200, 5000, 40_000)
FRAME_TYPES = (DATA, HEADERS, 2, 3, 4, 5, 7, 0x0D, 0x21, 0x21 + 0x1F * 1000)
NAMES = (b"x", b"X", b"", b":path", b"content-length", b"priority", b"host", b"te", b"cookie")
VALUES = (b"", b"0", b"5", b"u=1, i", b" a", b"trailers", b"x" * 3000)


class InjectedError(Exception):
    """A failure of a callback."""


class Run:
    """One connection. `bodies` has what the server has sent on each stream with a response."""

    def __init__(self, rng: random.Random, link: Link, *, is_hostile: bool) -> None:
        self.rng, self.link, self.is_hostile = rng, link, is_hostile
        self.bodies: dict[int, bytes] = {}
        self.finished: set[int] = set()
        self.cancelled: set[int] = set()
        self.uploads: list[int] = []
        self.loss = rng.choice((0, 0.05, 0.3))
        self._late: tuple[list[bytes], list[bytes]] = [], []
        link.to_server = lambda datagram: self._carry(datagram, self._late[0], damages=is_hostile)
        link.to_client = lambda datagram: self._carry(datagram, self._late[1], damages=False)

    def _carry(self, datagram: bytes, late: list[bytes], *, damages: bool) -> list[bytes]:
        rng = self.rng
        arrived = [mutate(rng, datagram)] if damages and rng.random() < 0.2 else []
        if rng.random() < self.loss:
            late.append(datagram)
        if rng.random() >= self.loss:
            arrived.append(datagram)
        if late and rng.random() < 0.3:
            arrived.append(late.pop(rng.randrange(len(late))))
        return arrived

    def play(self) -> None:
        """Take random actions."""
        rng, link = self.rng, self.link
        actions = [self.step] * 4 + [self.send_request, self.respond] * 3 + [self.cancel, self.change_keys]
        if self.is_hostile:
            kinds = (self.send_quic_frames, self.send_http3_frames, self.misuse, self.move)
            actions += rng.sample(kinds, rng.randint(1, 2)) * 2
            link.on_callback = lambda: self.misuse() if rng.random() < 0.02 else None
        for _ in range(rng.randrange(ACTIONS_MAX)):
            rng.choice(actions)()
            assert min(link.server.held_bytes, link.server.library_bytes, link.server.incomplete_heads) >= 0
            if link.has_ended:
                break

    def check_responses(self) -> None:
        """Repair the link, and wait for the responses that are complete."""
        link, self.loss = self.link, 0
        responses = link.client.responses
        link.run_until(lambda: all(responses[each].ended for each in self.finished - self.cancelled))
        assert not link.has_ended
        for stream, body in self.bodies.items():
            received = responses[stream].body
            assert received == (body if stream in self.finished - self.cancelled else body[: len(received)])

    # What any client and server may do.

    def step(self) -> None:
        self.link.step(self.rng.choice((0, 1000, SECOND // 100, SECOND // 100, SECOND // 2)))

    def send_request(self) -> None:
        rng, client = self.rng, self.link.client
        if not self.uploads or rng.random() < 0.5:
            self.uploads.append(client.open(head(request(method=b"POST")), end=False))
        stream, ends = rng.choice(self.uploads), rng.random() < 0.6
        data = frame(DATA, bytes(rng.choice(SIZES[:-1]))) if rng.random() < 0.7 else b""
        if ends:
            self.uploads.remove(stream)
            data += head([(b"x", b"1")]) * rng.randrange(2)
        with suppress(StreamStateError):  # The server has stopped the upload.
            client.quic.send_stream_data(stream, data, ends)

    def respond(self) -> None:
        rng, server = self.rng, self.link.server
        if not (streams := [each for each in self.link.requests if each not in self.finished]):
            return
        stream, ends = rng.choice(streams), rng.random() < 0.3
        if stream not in self.bodies:
            if rng.random() < 0.1:
                server.send_headers(stream, [(b":status", b"103")], True, False)
            server.send_headers(stream, [*OK, (b"x", rng.choice(VALUES))], False, ends)
            self.bodies[stream] = b""
        elif ends and rng.random() < 0.3:
            server.send_headers(stream, [(b"x", b"1")], False, True)
        else:
            data = rng.randbytes(rng.choice(SIZES))
            self.bodies[stream] += bytearray(data)  # Only the binding may keep `data` itself alive.
            server.send_data(stream, data, ends)
        if ends:
            self.finished.add(stream)

    def cancel(self) -> None:
        link = self.link
        if link.requests:
            stream, client, server = self.rng.choice(link.requests), link.client.quic, link.server
            self.cancelled.add(stream)
            cancel = self.rng.choice(
                (client.reset_stream, client.stop_stream, server.reset_stream, server.stop_reading)
            )
            with suppress(StreamStateError):  # That direction has ended.
                cancel(stream, CANCELLED)

    def change_keys(self) -> None:
        client = self.link.client.quic
        if client._handshake_confirmed and self.rng.random() < 0.3:
            client.change_connection_id()
            if self.is_hostile:
                client.request_key_update()

    # What only a hostile client or a buggy caller does.

    def _integers(self) -> bytes:
        return b"".join(map(encode_uint_var, self.rng.choices(INTEGERS, k=self.rng.randrange(5))))

    def send_quic_frames(self) -> None:
        rng, link = self.rng, self.link
        if link.client.is_established:
            frames = bytes([rng.randrange(0x20)]) + self._integers() + rng.randbytes(rng.choice((0, 8, 40)))
            link.server.receive(link.client.packet_with(frames + bytes(8)), link.path, link.now)

    def send_http3_frames(self) -> None:
        rng, client = self.rng, self.link.client
        fields = request(
            b"/", *((rng.choice(NAMES), rng.choice(VALUES)) for _ in range(rng.choice((1, 3, 20))))
        )
        payload = self._integers() + rng.choice(VALUES)
        data = rng.choice((head(fields), frame(rng.choice(FRAME_TYPES), payload), payload))
        data = mutate(rng, data) if rng.random() < 0.3 else data
        new = client.quic.get_next_available_stream_id()
        stream = rng.choice((new, new, CONTROL_STREAM, CONTROL_STREAM, 6, 10, *self.uploads))
        cut = rng.randrange(min(len(data), 12) + 1)
        with suppress(StreamStateError):
            for piece, ends in (data[:cut], False), (data[cut:], rng.random() < 0.1):
                client.quic.send_stream_data(stream, piece, ends)
                self.step()

    def move(self) -> None:
        self.link.path = path_from(self.rng.randrange(1, 4))

    def misuse(self) -> None:
        rng, link, server = self.rng, self.link, self.link.server
        stream = rng.choice((-4, -1, 0, 1, 2, 3, 4, 7, 2**62, 2**63 - 1, *link.requests * 4))
        size, flag, other_flag = rng.choice((*INTEGERS, 2**64 - 1)), rng.random() < 0.5, rng.random() < 0.5
        fields = [(rng.choice(NAMES), rng.choice(VALUES)) for _ in range(rng.randrange(3))]
        calls = (
            lambda: server.send_headers(stream, fields, flag, other_flag),
            lambda: server.send_data(stream, rng.randbytes(rng.choice(SIZES)), flag),
            lambda: server.reset_stream(stream, size),
            lambda: server.stop_reading(stream, size),
            lambda: server.extend_stream_window(stream, size),
            lambda: server.extend_connection_window(size),
            lambda: server.send_goaway(flag),
            lambda: (server.expire_heads(size, link.now), server.is_blocked(stream, size)),
            lambda: server.dispatch(link),
            lambda: server.write(bytearray(rng.choice((0, 1500, 65536))), rng.choice((0, link.now))),
            lambda: server.receive(rng.randbytes(rng.choice(SIZES)), mutate(rng, link.path), 0),
            lambda: (server.send_window(stream), server.expiry, server.path, server.round_trip_ns),
        )
        if rng.random() < 0.02:
            raise InjectedError
        with suppress(OverflowError, ValueError, RuntimeError):
            if rng.random() < 0.02:
                server.close(size, link.now)
            rng.choice(calls)()


def mutate(rng: random.Random, data: bytes, *, keeps_size: bool = False) -> bytes:
    """Change a few bytes, which are mostly near the start, and perhaps the size."""
    changed = bytearray(data)
    for _ in range(rng.choice((1, 1, 2, 8)) if data else 0):
        index = rng.randrange(min(len(data), rng.choice((8, 64, 300, len(data)))))
        changed[index] = rng.choice((0, 0xFF, rng.randrange(256), changed[index] ^ 1 << rng.randrange(8)))
    if not keeps_size and rng.random() < 0.3:
        changed[rng.randrange(len(data) + 1) :] = rng.randbytes(rng.choice((0, 1, 100)))
    return bytes(changed)


@contextmanager
def damaging_plaintext(rng: random.Random, share: float) -> Iterator[None]:
    """Mutate a share of the client's packets before their encryption, so that they reach the parsers."""
    encrypt = CryptoPair.encrypt_packet

    def damage(pair: CryptoPair, header: bytes, payload: bytes, number: int) -> bytes:
        is_damaged = rng.random() < share
        return encrypt(pair, header, mutate(rng, payload, keeps_size=True) if is_damaged else payload, number)

    with patch.object(CryptoPair, "encrypt_packet", damage):
        yield


def fuzz_first_packet(rng: random.Random, link: Link) -> None:
    """Call everything that a listener may call before there is a connection."""
    secret = bytes(32)
    retry = quic.Initial(link._first[0], link.path).retry(secret, rng.randbytes(14), link.now)
    link.client.receive(retry, link.now / SECOND)
    for datagram in link.client.datagrams(link.now / SECOND) * 20:
        with suppress(ValueError):
            initial = quic.Initial(mutate(rng, datagram), link.path)
            initial.validate(secret, SECOND, link.now)
            initial.retry(secret, rng.randbytes(rng.randrange(22)), link.now)
            initial.refusal(rng.randrange(2**32))


def run_one(seed: int) -> int:
    """Fuzz one connection, and return the number of responses that were started."""
    rng = random.Random(seed)
    is_hostile = rng.random() < 0.8
    share, connects_first = rng.choice((0, 0, 0.03, 0.5)) * is_hostile, not is_hostile or rng.random() < 0.7
    with damaging_plaintext(rng, 0 if connects_first else share):
        link = Link(max_data=rng.choice((5000, 1 << 20)), max_stream_data=rng.choice((1000, 1 << 20)))
        link.run_until(lambda: link.client.quic._handshake_confirmed or not connects_first)
    with damaging_plaintext(rng, share):
        run = Run(rng, link, is_hostile=is_hostile)
        if not is_hostile:
            run.play()
            run.check_responses()
        elif not connects_first and rng.random() < 0.1:
            fuzz_first_packet(rng, link)
        else:
            with suppress(InjectedError, quic.ConnectionEnded):
                run.play()
    link.on_callback = lambda: None
    if rng.random() < 0.8:  # Otherwise the garbage collector frees it.
        link.close()
        assert (link.server.library_bytes, link.server.held_bytes) == (0, 0)
    return len(run.bodies)


def run_seeds(first: int, seconds: float) -> None:
    """Print each seed before running it, so that the last line names the one that has crashed."""
    logging.disable()
    seed, responses, deadline = first, 0, monotonic() + seconds
    while seed == first or monotonic() < deadline:
        print(f"seed {seed}", flush=True)
        faulthandler.dump_traceback_later(SEED_SECONDS_MAX, exit=True)
        responses += run_one(seed)
        seed += 1
    print(f"{seed - first} connections with {responses} responses passed, using {quic.__file__}")


def main() -> None:
    """Build an instrumented binding, and run the seeds in a process that uses it."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--seconds", type=float, default=0, help="how long to start further seeds")
    options = parser.parse_args()
    build = [sys.executable, str(ROOT / "tools/build_http3.py"), "--output", str(BUILD), *SANITIZER_FLAGS]
    subprocess.run(build, check=True, stdout=subprocess.DEVNULL)
    runtime = subprocess.check_output(["gcc", "-print-file-name=libasan.so"], text=True).strip()
    environment = {
        "LD_PRELOAD": runtime,
        "ASAN_OPTIONS": "detect_leaks=0:handle_abort=1",  # Python does not free everything at exit.
        "PYTHONMALLOC": "malloc",  # Python's own allocator would hide the use of a freed `bytes` object.
    }
    code = (
        f"import lb.net; lb.net.__path__.insert(0, {str(BUILD)!r}); from quic.fuzzer import run_seeds;"
        f" run_seeds({options.seed}, {options.seconds})"
    )
    result = subprocess.run(
        [sys.executable, "-c", code],
        env=os.environ | environment,
        stdout=subprocess.PIPE,
        text=True,
        check=False,
    )
    last = result.stdout.strip().rpartition("\n")[2]
    if result.returncode:
        sys.exit(f"The HTTP/3 fuzzer failed at {last or 'its start'}.")
    print(last)


if __name__ == "__main__":
    main()
