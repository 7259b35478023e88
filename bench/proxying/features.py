"""
Compare Accord with nginx and HAProxy on one feature at a time: fixed responses, plugins and the cache.

    python bench/proxying/features.py --lb out/compiled/venv/bin/lb     # all rows, about a minute
    python bench/proxying/features.py --rows reply-deny,plugin-cors --also base=old/bin/lb

The fixtures are those of `edge.py`, and the clients use TLS and HTTP/1.1. bench/README.md explains the rows.
"""

import contextlib
import itertools
import random
import socket
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.proxy_configs import BenchError, run_script
from common.raw_client import field_of

from proxying.edge import format_peer_row, row_parser, running_testbed, table_header
from proxying.edge_traffic.testbed import PEERS, PROXY_CORE, Samples, Server, Testbed
from proxying.feature_rows.client import connect, read_response, send_request, wait_until_ready
from proxying.feature_rows.configs import ConfigWriter, Site, start_backend
from proxying.feature_rows.rows import ROWS, Row

CLIENTS = 24
TRAILING_WORK_S = 0.02  # A proxy may log or mirror a request after it has responded.
_request_numbers = itertools.count()


@dataclass(frozen=True)
class Contender:
    """A running proxy, and its site for one row."""

    proxy: Server
    site: Site


class Clients:
    """The connections of one round to one proxy."""

    def __init__(self, row: Row, contender: Contender, socks: list[socket.socket]) -> None:
        self._row = row
        self._contender = contender
        self._headers = {sock: list(row.headers) for sock in socks}

    def take_turn(self, status: int) -> list[bytes]:
        """Send a request on each connection, and return the headers of the responses."""
        row, contender = self._row, self._contender
        for (sock, headers), number in zip(self._headers.items(), _request_numbers, strict=False):
            login = [row.credential(contender.proxy.name, contender.site, number)] if row.credential else []
            send_request(sock, f"{row.path}{number}", headers + login, row.method)
        return [read_response(sock, status) for sock in self._headers]

    def warm_up(self) -> None:
        """Make the proxy open its backend connections, and check that its feature acts."""
        row = self._row
        responses = self.take_turn(row.first_status or row.status)
        if row.returns_cookie:
            for headers, response in zip(self._headers.values(), responses, strict=True):
                cookie = field_of(response, "set-cookie").partition(";")[0]
                if not cookie:
                    raise BenchError(f"expected a cookie, but got {response!r}")
                headers.append(f"Cookie: {cookie}")
        for response in self.take_turn(row.status):
            if f"\r\n{row.response_header}".encode() not in response.lower():
                raise BenchError(f"expected the header {row.response_header!r}, but got {response!r}")


def request_cost(row: Row, contender: Contender, round_number: int) -> float:
    """Return the CPU microseconds per request. Each round has new clients, which no rate limit knows."""
    numbers = range(round_number * CLIENTS, (round_number + 1) * CLIENTS)
    with contextlib.ExitStack() as stack:
        socks = [stack.enter_context(connect(contender.site.ports.web, number)) for number in numbers]
        clients = Clients(row, contender, socks)
        clients.warm_up()
        before = contender.proxy.cpu_seconds()
        for _ in range(row.turns):
            clients.take_turn(row.status)
        time.sleep(TRAILING_WORK_S)
        return (contender.proxy.cpu_seconds() - before) * 1e6 / (row.turns * CLIENTS)


def measure(name: str, contenders: list[Contender], rounds: int) -> Samples:
    """Return each proxy's CPU microseconds per request in each round. The proxies take turns."""
    samples: Samples = {each.proxy.name: [] for each in contenders}
    for round_number in range(1 + rounds):
        for contender in random.sample(contenders, len(contenders)):
            try:
                cost = request_cost(ROWS[name], contender, round_number)
            except BenchError as error:
                raise BenchError(f"{contender.proxy.name} failed in the row {name}: {error}") from error
            if round_number:  # The first round is a warm-up.
                samples[contender.proxy.name].append(cost)
    return samples


@contextlib.contextmanager
def running_proxies(testbed: Testbed, backend: int, rows: list[str]) -> Iterator[list[Contender]]:
    """Run each proxy with a site for each of the rows whose feature it has. The site has the row's name."""
    writer = ConfigWriter(testbed, backend)
    contenders = []
    with contextlib.ExitStack() as stack:
        for name in testbed.names:
            if sites := [Site(row, ROWS[row].feature) for row in rows if ROWS[row].feature.is_in(name)]:
                write = {"nginx": writer.nginx, "haproxy": writer.haproxy}.get(name, writer.accord)
                proxy = testbed.server(name, sites[0].ports, write(sites))
                stack.enter_context(proxy.running(PROXY_CORE))
                contenders += [Contender(proxy, site) for site in sites]
        for each in contenders:
            if each.proxy.name in PEERS:
                each.proxy.wait_until_listening(each.site.ports.web)
            else:
                wait_until_ready(each.proxy)
        yield contenders


def main() -> int:
    """Run the benchmark, and print each row when it is complete."""
    parser = row_parser(__doc__ or "", ROWS, rounds=9)
    arguments = parser.parse_args()
    with running_testbed(arguments) as (testbed, stack):
        backend, builds = start_backend(testbed.directory, stack), list(testbed.builds)
        notes = f"TLS 1.3, HTTP/1.1, access logs on. Medians of {arguments.rounds} rounds, with quartiles."
        print(table_header(arguments.lb, builds, notes, "{} / peer"), flush=True)
        # A private credential costs every site of an instance some time, so such rows get their own proxies.
        for _, group in itertools.groupby(arguments.rows, lambda name: ROWS[name].has_private_credential):
            rows = list(group)
            with running_proxies(testbed, backend, rows) as contenders:
                for name in rows:
                    samples = measure(
                        name, [each for each in contenders if each.site.name == name], arguments.rounds
                    )
                    title = f"{ROWS[name].title}: µs per request"
                    print(format_peer_row(name, title, ROWS[name].target, samples, builds), flush=True)
    return 0


if __name__ == "__main__":
    run_script(main)
