"""
Open-loop load generator: sends requests on schedule, regardless of earlier responses.

A closed-loop client such as wrk sends nothing during a stall and so hides most of it (coordinated
omission). An open loop's 99th percentile reflects what users experience. Arrivals follow a Poisson
process and are the same in every run. A request that finds no free connection waits for one, and
its latency counts from its scheduled time.

    python bench/common/open_loop.py PORT REQUESTS_A_SECOND SECONDS
"""

import collections
import json
import random
import select
import socket
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.raw_client import answer_in

CONNECTIONS = 256
REQUEST = b"GET /1k HTTP/1.1\r\nHost: localhost\r\nUser-Agent: open-loop\r\nAccept: */*\r\n\r\n"
WAIT_TIMEOUT_S = 10.0  # How long to wait for the last responses.
READ_SIZE = 65536
SEED = 7


def ask(port: int, rate: float, seconds: float) -> tuple[list[float], int]:
    """Return each request's latency from its scheduled time, and the number of failures."""
    socks: dict[int, socket.socket] = {}
    for _ in range(CONNECTIONS):
        sock = socket.create_connection(("127.0.0.1", port))
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        socks[sock.fileno()] = sock
    poller = select.epoll()
    for number in socks:
        poller.register(number, select.EPOLLIN)
    free = collections.deque(socks)
    parts = dict.fromkeys(socks, b"")
    since: dict[int, float] = {}
    took: list[float] = []
    errors = 0
    arrivals = random.Random(SEED)
    due = time.perf_counter()
    end = due + seconds
    while True:
        now = time.perf_counter()
        while due <= now and free and due < end:
            number = free.popleft()
            since[number] = due
            socks[number].send(REQUEST)
            due += arrivals.expovariate(rate)
        if due >= end and (not since or now > due + WAIT_TIMEOUT_S):
            return took, errors + len(since)
        # epoll rounds timeouts to whole milliseconds, whereas select does not.
        wait = max(0.0, due - now) if free and due < end else 1.0
        if not select.select([poller], [], [], wait)[0]:
            continue
        for number, _ in poller.poll(0):
            if not (data := socks[number].recv(READ_SIZE)):
                raise SystemExit("a connection was closed")
            parts[number] += data
            whole = answer_in(parts[number])
            if whole is None:
                continue
            parts[number] = b""
            took.append(time.perf_counter() - since.pop(number))
            errors += not whole[0].startswith(b"HTTP/1.1 200")
            free.append(number)


def main() -> None:
    """Run the load and print the result as one line of JSON."""
    port, rate, seconds = int(sys.argv[1]), float(sys.argv[2]), float(sys.argv[3])
    took, errors = ask(port, rate, seconds)
    took.sort()
    result = {"requests": len(took), "errors": errors}
    for name, share in {"p50_us": 0.5, "p99_us": 0.99, "p999_us": 0.999}.items():
        result[name] = round(took[int(len(took) * share)] * 1e6)
    print(json.dumps(result))


if __name__ == "__main__":
    main()
