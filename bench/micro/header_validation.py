"""
Measure the cost of header validation per request, separately from parsing.

A browser's request and a small response are parsed by Accord's parser and by one that trusts its
input. The latter does only what any proxy must: parse the start line, select the headers to
forward, and find the body's length. The difference is the cost of validation. Headers identical to
the previous ones on a connection are only compared, so they need no validation.

    python bench/micro/header_validation.py [--seconds 0.5] [--before FOLDER]

`--before` names another checkout, whose parsers are measured alternately with these. The target is
to add no more than `TARGET_US` to its cost.
"""

import argparse
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterable
from pathlib import Path

from lb.http.header_policy import HOP_BY_HOP
from lb.http.message import RequestHead
from lb.http1.parser import parse_request_head, parse_response_head

TARGET_US = 2.0  # Allowed extra cost for request and response headers together.
TURNS = 3  # Runs per checkout.
SUM = "both, validated:"
ROUNDS = 5
BLOCK_COUNT = 64  # Distinct header blocks, used in rotation so that none repeats the previous one.

REQUEST = (
    b"GET /catalogue/chairs?n=%d HTTP/1.1\r\n"
    b"Host: shop.example.com\r\n"
    b"User-Agent: Mozilla/5.0 (X11; Linux x86_64; rv:128.0) Gecko/20100101 Firefox/128.0\r\n"
    b"Accept: text/html,application/xhtml+xml,application/xml;q=0.9,image/webp,*/*;q=0.8\r\n"
    b"Accept-Language: en-GB,en;q=0.7,de;q=0.3\r\n"
    b"Accept-Encoding: gzip, deflate, br\r\n"
    b"Referer: https://shop.example.com/catalogue/chairs?page=%d\r\n"
    b"Cookie: session=6f1ed002ab5595859014ebf0951522d9; theme=dark; seen=1718000000\r\n"
    b"Upgrade-Insecure-Requests: 1\r\n"
    b"Sec-Fetch-Dest: document\r\n"
    b"Sec-Fetch-Mode: navigate\r\n"
    b"Sec-Fetch-Site: same-origin\r\n"
    b'If-None-Match: "33a64df551425fcc55e4d42a148795d9"\r\n\r\n'
)
RESPONSE = (
    b"HTTP/1.1 200 OK\r\n"
    b"Server: nginx\r\n"
    b"Date: Mon, 01 Jan 2024 00:00:%02d GMT\r\n"
    b"Content-Type: text/plain\r\n"
    b"Content-Length: 1024\r\n"
    b"Connection: keep-alive\r\n\r\n"
)
Reader = Callable[[bytes], object]


def believe_request(data: bytes) -> object:
    """Parse request headers without validation."""
    line, _, rest = data.partition(b"\r\n")
    method, target, version = line.split(b" ")
    forwarded, host, length, chunked = [b""], b"", -1, False
    for field in rest[:-4].split(b"\r\n"):
        name, _, value = field.partition(b":")
        lower = name.lower()
        if lower == b"host":
            host = value.strip()
        elif lower == b"content-length":
            length = int(value)
        elif lower == b"transfer-encoding":
            chunked = True
        elif lower not in HOP_BY_HOP:
            forwarded.append(field)
    return method, target, version, host, length, chunked, b"\r\n".join(forwarded)


def believe_response(data: bytes) -> object:
    """Parse response headers without validation."""
    line, _, rest = data.partition(b"\r\n")
    version, status, _ = line.split(b" ", 2)
    forwarded, length, chunked = [b""], -1, False
    for field in rest[:-4].split(b"\r\n"):
        name, _, value = field.partition(b":")
        lower = name.lower()
        if lower == b"content-length":
            length = int(value)
        elif lower == b"transfer-encoding":
            chunked = True
        elif lower not in HOP_BY_HOP:
            forwarded.append(field)
    return version, int(status), length, chunked, b"\r\n".join(forwarded)


def validate_request(data: bytes) -> object:
    """Parse request headers with Accord's validating parser."""
    return parse_request_head(data, None, 8192, 100)


def validate_response(data: bytes) -> object:
    """Parse response headers with Accord's validating parser."""
    return parse_response_head(data, None)


def compare(before: RequestHead) -> Reader:
    """Return a reader that only compares the headers with the previous ones."""
    return lambda data: before if before.raw == data else None


def cost_us(read: Reader, header_blocks: list[bytes], seconds: float) -> float:
    """Return the microseconds per header block, as the median of several rounds."""
    runs = []
    for _ in range(ROUNDS):
        done, start = 0, time.perf_counter()
        while time.perf_counter() - start < seconds / ROUNDS:
            for data in header_blocks:
                read(data)
            done += len(header_blocks)
        runs.append((time.perf_counter() - start) * 1e6 / done)
    return statistics.median(runs)


def report(seconds: float) -> Iterable[str]:
    """Return a table, row by row, and whether the target is met."""
    requests = [REQUEST % (n, n) for n in range(BLOCK_COUNT)]
    responses = [RESPONSE % (n % 60) for n in range(BLOCK_COUNT)]
    first = parse_request_head(requests[0], None, 8192, 100)
    yield f"µs per header block; {BLOCK_COUNT} distinct blocks, median of {ROUNDS} rounds"
    yield f"{'':24} {'believed':>9} {'judged':>9} {'checks':>9}"
    total = 0.0
    ours = 0.0
    for name, header_blocks, believe, validate in (
        ("request, 12 fields", requests, believe_request, validate_request),
        ("response, 5 fields", responses, believe_response, validate_response),
    ):
        trusting, strict = (
            cost_us(believe, header_blocks, seconds),
            cost_us(validate, header_blocks, seconds),
        )
        total += strict - trusting
        ours += strict
        yield f"{name:24} {trusting:9.2f} {strict:9.2f} {strict - trusting:9.2f}"
    again = cost_us(compare(first), [requests[0]] * BLOCK_COUNT, seconds)
    yield f"{'the same head again':24} {'':>9} {again:9.2f} {'':>9}"
    yield f"checks of one request and its response: {total:.2f} µs"
    yield f"{SUM} {ours:.2f} µs"


def against(workdir: Path, seconds: float) -> str:
    """Measure this checkout and another alternately, and report the extra cost of this one."""
    here = Path(__file__).resolve().parent.parent.parent
    differences = []
    for _ in range(TURNS):
        both = []
        for root in (workdir, here):
            done = subprocess.run(
                [sys.executable, __file__, "--seconds", str(seconds)],
                env={**os.environ, "PYTHONPATH": str(root)},
                capture_output=True,
                text=True,
                check=True,
            )
            both.append(float(done.stdout.rpartition(SUM)[2].split()[0]))
        differences.append(both[1] - both[0])
    more = statistics.median(differences)
    result = "met" if more <= TARGET_US else "missed"
    return f"against before: {more:+.2f} µs per request; target {TARGET_US:g}: {result}"


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--seconds", type=float, default=0.5, help="for each reader")
    parser.add_argument("--before", type=Path, metavar="DIR", help="another checkout")
    given = parser.parse_args()
    for line in report(given.seconds):
        print(line, flush=True)
    if given.before is not None:
        print(against(given.before, given.seconds))


if __name__ == "__main__":
    main()
