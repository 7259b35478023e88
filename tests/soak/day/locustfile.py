"""
The shop's customers. Each visit has its own address, instance, domain and connection.

locust's own clients repeat a request if a reused connection fails, which would hide failures, so these
users have a plain one. `DAY_OUTPUT` is the directory with the journal, the domains and the CA's root.
"""

import http.client
import itertools
import json
import os
import random
import socket
import ssl
import time
import uuid
from pathlib import Path

from journal import DATABASE_ERROR, TRUNCATED, Journal, Request
from locust import User, constant_pacing, task

OUTPUT = Path(os.environ["DAY_OUTPUT"])
INSTANCES = list(json.loads(os.environ["DAY_INSTANCES"]).items())
JOURNAL = Journal(OUTPUT / "requests.jsonl")
TRUST = ssl.create_default_context(cafile=OUTPUT / "root.pem")
TIMEOUT_S = 70.0  # Longer than the proxy's timeouts, so that the proxy responds first.
VISIT_REQUESTS = (3, 30)
NUMBERS = itertools.count()
random.seed(int(os.environ["DAY_SEED"]))


class Customer(User):
    """Browses, orders, and asks for the receipt of the last acknowledged order."""

    wait_time = constant_pacing(1)

    def on_start(self) -> None:
        self.instance, self.address = INSTANCES[next(NUMBERS) % len(INSTANCES)]
        self.connection = http.client.HTTPConnection(self.address)
        self.requests_left = 0
        self.last_order = ""

    @task(2)
    def home(self) -> None:
        self.send("home", "/", b"<h1>Shop</h1>\n" * 200)

    @task(2)
    def static(self) -> None:
        self.send("static", "/static/site.css", b"h1 { color: teal }\n")

    @task(3)
    def search(self) -> None:
        name = uuid.uuid4().hex
        self.send("search", f"/search?{name}", b"<li>A chair</li>\n" * 500, name)

    @task(2)
    def order(self) -> None:
        name = uuid.uuid4().hex
        if self.send("order", f"/orders?{name}", name.encode(), name):
            self.last_order = name

    @task(1)
    def receipt(self) -> None:
        if self.last_order:
            name = uuid.uuid4().hex
            self.send("receipt", f"/orders/{self.last_order}?{name}", self.last_order.encode(), name)

    def begin_visit(self) -> None:
        self.connection.close()
        self.requests_left = random.randint(*VISIT_REQUESTS)
        domains = (OUTPUT / "domains.txt").read_text().split()
        self.domain = random.choice(random.choice([domains[:3], domains]))  # The first ones are the busiest.
        self.certificate = ""
        source = f"10.79.{random.randrange(256)}.{random.randrange(1, 255)}"
        sock = socket.create_connection((self.address, 443), TIMEOUT_S, (source, 0))
        self.connection.sock = TRUST.wrap_socket(sock, server_hostname=self.domain)
        self.certificate = self.connection.sock.getpeercert()["serialNumber"]

    def send(self, kind: str, target: str, expected: bytes, name: str = "") -> bool:
        """Send one request, record it, and return whether the response had the expected body."""
        began, release, body = time.monotonic(), "", b""
        try:
            if not self.requests_left or self.connection.sock is None:
                self.begin_visit()
            self.requests_left -= 1
            method, data = ("POST", name.encode()) if kind == "order" else ("GET", None)
            self.connection.request(method, target, data, {"Host": self.domain})
            response = self.connection.getresponse()
            release = response.getheader("X-Release", "")
            body = response.read()
        except (OSError, http.client.HTTPException) as raised:
            error = TRUNCATED if release else repr(raised)
            self.connection.close()
        else:
            error = error_of(response.status, body, expected)
        ended = time.monotonic()
        JOURNAL.append(
            Request(kind, self.instance, began, ended, error, name, release, self.domain, self.certificate)
        )
        self.environment.events.request.fire(
            request_type=self.instance,
            name=kind,
            response_time=1000 * (ended - began),
            response_length=len(body),
            exception=body[:200].decode(errors="replace") or error if error else None,
        )
        return not error


def error_of(status: int, body: bytes, expected: bytes) -> str:
    if status == 200:
        return "" if body == expected else "wrong body"
    return DATABASE_ERROR if body.startswith(DATABASE_ERROR.encode()) else str(status)
