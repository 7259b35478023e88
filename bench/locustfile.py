"""
Locust scenario that simulates the users of a shop, to test Accord under mixed traffic.

Locust reaches only a few thousand requests per second per core, so it cannot saturate the proxy;
compare.py uses wrk for that. Use this file for traffic mixes, load shapes, failures and reloads
under load.

`make load` sets LOAD_APPLICATIONS to the instance that serves realistic application responses.

Settings come from the environment, because a load shape overrides locust's options:

    LOAD_SHAPE      steps (the default) | spike | soak
    LOAD_SECONDS    total duration; 60
    LOAD_USERS      peak number of users; 50
    LOAD_FAIL_MAX   maximum fraction of failed requests; 0.001
    LOAD_P99_MS_MAX maximum 99th percentile of the response time, in milliseconds; 500

Both limits apply to each request type separately. If one is exceeded, the exit status is 1.
"""

import json
import os
import random
import time
from typing import Any

from locust import FastHttpUser, LoadTestShape, constant_throughput, events, task

SHAPE = os.environ.get("LOAD_SHAPE", "steps")
APPLICATIONS = os.environ.get("LOAD_APPLICATIONS")
SECONDS = float(os.environ.get("LOAD_SECONDS", "60"))
USERS = int(os.environ.get("LOAD_USERS", "50"))
FAIL_MAX = float(os.environ.get("LOAD_FAIL_MAX", "0.001"))
P99_MS_MAX = float(os.environ.get("LOAD_P99_MS_MAX", "500"))

UPLOAD_BYTES = 256 * 1024
STREAM_BYTES = 1024 * 1024
STREAM_PIECE_BYTES = 64 * 1024
EVENT_PIECE_BYTES = 32  # Less than one event, so that a read never waits for the second.
PAGES = ("/", "/catalogue/chairs?page=3", "/catalogue/tables", "/about")
BROWSER = {
    "accept": "text/html,application/xhtml+xml;q=0.9,*/*;q=0.8",
    "accept-language": "en-GB,en;q=0.7",
    "cookie": "theme=dark; seen=1",
}


class BaseUser(FastHttpUser):
    """Base class that gives all users their timeouts."""

    abstract = True
    connection_timeout = 5.0
    network_timeout = 15.0


class Browse(BaseUser):
    """Opens pages at a slow pace."""

    weight = 6
    wait_time = constant_throughput(5)

    @task
    def page(self) -> None:
        with self.client.get(
            random.choice(PAGES), name="browse", headers=BROWSER, catch_response=True
        ) as response:
            expect(response, response.content != b"", "an empty page")


class Api(BaseUser):
    """Reads and writes small JSON, quickly."""

    weight = 3
    wait_time = constant_throughput(10)

    @task(3)
    def read(self) -> None:
        path = f"/api/items/{random.randrange(1000)}"
        with self.client.get(path, name="api read", catch_response=True) as response:
            expect(response, response.content != b"", "an empty answer")

    @task(1)
    def write(self) -> None:
        body = json.dumps({"name": "chair", "count": random.randrange(10)})
        with self.client.post(
            "/api/items",
            name="api write",
            data=body,
            headers={"content-type": "application/json"},
            catch_response=True,
        ) as response:
            expect(response, True, "")


class Visit(BaseUser):
    """Requests realistic application responses, with all their headers and cookies."""

    weight = 3 if APPLICATIONS else 0
    wait_time = constant_throughput(10)

    @task(5)
    def read(self) -> None:
        with self.client.get(f"{APPLICATIONS}/mixed", name="applications", catch_response=True) as response:
            expect(response, response.content != b"", "an empty answer")

    @task(1)
    def follow(self) -> None:
        """Read an event stream to its end, and report the time until its first event.

        The backend spreads its events over 2.6 s, so the total time does not measure the proxy.
        """
        started = time.perf_counter()
        with self.client.get(
            f"{APPLICATIONS}/events", name="first event", stream=True, catch_response=True
        ) as response:
            pieces = response.iter_content(EVENT_PIECE_BYTES, decode_content=False)
            body = next(pieces, b"")
            response.request_meta["response_time"] = (time.perf_counter() - started) * 1000
            body += b"".join(pieces)
            expect(response, body.count(b"event: price") > 1, "no events")


class Upload(BaseUser):
    """Uploads a large body."""

    weight = 1
    wait_time = constant_throughput(1)

    @task
    def send(self) -> None:
        with self.client.post(
            "/upload", name="upload", data="x" * UPLOAD_BYTES, catch_response=True
        ) as response:
            expect(response, True, "")


class Stream(BaseUser):
    """Reads a megabyte from the demo backends in pieces, like a media player."""

    weight = 1
    wait_time = constant_throughput(1)

    @task
    def listen(self) -> None:
        with self.client.get(
            f"/bytes/{STREAM_BYTES}", name="stream", stream=True, catch_response=True
        ) as response:
            got = sum(map(len, response.iter_content(STREAM_PIECE_BYTES)))
            expect(response, got == STREAM_BYTES, f"{got} bytes of {STREAM_BYTES}")


def expect(response: Any, sound: bool, otherwise: str) -> None:
    """Record a response as a success if its status is 2xx and `sound` is true."""
    if not 200 <= response.status_code < 300:
        response.failure(f"status {response.status_code}")
    elif not sound:
        response.failure(otherwise)
    else:
        response.success()


# Locust uses the only shape class that it finds, so one class wraps the selected function. Each
# function returns the number of users at a given fraction of the run.


def steps(share: float) -> int:
    """Increase the load in five steps, to find where performance degrades."""
    return USERS * (int(share * 5) + 1) // 5


def spike(share: float) -> int:
    """Raise the load tenfold during the middle third, to test recovery."""
    return USERS if 1 / 3 <= share < 2 / 3 else max(1, USERS // 10)


def soak(share: float) -> int:
    """Ramp up quickly and then hold the load, to reveal leaks."""
    return max(1, min(USERS, int(USERS * share * 20)))


SHAPES = {"steps": steps, "spike": spike, "soak": soak}
if SHAPE not in SHAPES:
    raise SystemExit(f"LOAD_SHAPE={SHAPE}: one of {', '.join(SHAPES)}")


class Shape(LoadTestShape):
    """The load shape selected by LOAD_SHAPE."""

    def tick(self) -> tuple[int, float] | None:
        """Return the user count and spawn rate, or None to end the run."""
        passed = self.get_run_time()
        if passed >= SECONDS:
            return None
        return max(1, SHAPES[SHAPE](passed / SECONDS)), max(1.0, USERS / 5)


@events.quitting.add_listener
def check_limits(environment: Any, **_: Any) -> None:
    """Fail the run if any request type exceeds a limit.

    Each type is evaluated separately, so that frequent requests cannot hide a rare, broken type.
    """
    problems = []
    if not environment.stats.total.num_requests:
        problems.append("no request received a response")
    if environment.runner.exceptions:
        problems.append("a simulated user raised an exception; see the report")
    for entry in environment.stats.entries.values():
        p99 = entry.get_response_time_percentile(0.99) or 0
        if entry.fail_ratio > FAIL_MAX:
            problems.append(
                f"{entry.name}: {entry.fail_ratio:.2%} of requests failed; the limit is {FAIL_MAX:.2%}"
            )
        if p99 > P99_MS_MAX:
            problems.append(f"{entry.name}: p99 is {p99:.0f} ms; the limit is {P99_MS_MAX:.0f} ms")
    for problem in problems:
        print(f"load: {problem}")
    environment.process_exit_code = 1 if problems else 0
