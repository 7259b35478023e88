"""A purge is a single write that applies to all workers of all instances."""

import threading
import time
from collections.abc import Iterable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Self

from e2e.conftest import MakeGroup
from harness.daemons.cluster import Instance
from harness.daemons.daemon import HttpResponse, until
from harness.daemons.programs import lb


def purge(instance: Instance, query: str = "", **expected: str) -> HttpResponse:
    return instance.admin(f"/v1/cache/purges{query}", "POST", body=expected, timeout=20.0)


class Shop:
    """A slow backend that returns the price as it was when the request arrived."""

    def __init__(self) -> None:
        self.price = 0
        self.asked = 0
        self.closed = threading.Event()
        shop = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_GET(self) -> None:
                price, shop.asked = shop.price, shop.asked + 1
                if shop.asked % 3 == 0:
                    shop.closed.wait(0.3)
                body = str(price).encode()
                self.send_response(200)
                self.send_header("Content-Length", str(len(body)))
                self.send_header("Cache-Control", "max-age=3600")
                self.send_header("Cache-Tag", "prices, product-17")
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, *_: object) -> None:
                """Suppress request logging."""

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.address = f"127.0.0.1:{self._server.server_port}"
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.05,))
        self._thread.start()

    def close(self) -> None:
        self.closed.set()
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()


class Customers:
    """Clients that query all instances continuously, over new connections to reach every worker."""

    def __init__(self, instances: Iterable[Instance]) -> None:
        self.seen: list[tuple[float, int]] = []  # Pairs of request time and price seen.
        self._over = threading.Event()
        self._threads = [threading.Thread(target=self._run, args=(each,)) for each in instances]

    def __enter__(self) -> Self:
        for each in self._threads:
            each.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        for each in self._threads:
            each.join()

    def come(self) -> None:
        """Wait for more responses."""
        before = len(self.seen)
        until(lambda: len(self.seen) > before + 60, "customers")

    def _run(self, instance: Instance) -> None:
        while not self._over.is_set():
            began = time.monotonic()
            self.seen.append((began, int(instance.ask("/product/17").text)))


CACHED = """
[cache]
memory = "16MiB"
[listener.web]
address = "127.0.0.1:{{port}}"
[route.shop]
upstream = "shop"
cache = true
[upstream.shop]
backends = ["{}"]
"""
DEPLOYS = 8


def test_no_stale_response_is_served_after_a_purge(group: MakeGroup) -> None:
    """This holds on every worker of every instance, even with old responses in flight."""
    shop = Shop()
    try:
        three = group(CACHED.format(shop.address), workers=4).start()
        # Pairs of purge time and lowest price allowed after it.
        purged: list[tuple[float, int]] = []
        with Customers(three) as customers:
            for number in range(DEPLOYS):
                customers.come()
                shop.price += 1
                deployed = three["abc"[number % 3]]
                result = lb(deployed, "cache", "purge", "--tag", "product-17", "--wait", "30s")
                assert result.status == 0, result.err
                purged.append((time.monotonic(), shop.price))
            customers.come()
        late = [
            (began, price, least)
            for began, price in customers.seen
            for at, least in purged
            if began > at and price < least
        ]
        assert late == []
        assert shop.asked < len(customers.seen) / 2, "they were kept at all"
    finally:
        shop.close()
