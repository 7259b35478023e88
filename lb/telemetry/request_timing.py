"""
Divides the duration of a request into phases, for `lb explain` and `lb slow`.

The access log already has the times of the attempts. A request gets a `Delays` object only if it
waits for something else, so most requests cost nothing extra. This module reads no clock.
"""

from collections.abc import Mapping
from typing import Any, Final

DELAY_MIN_S: Final = 0.001  # A shorter wait is not worth recording.
_CONNECT_FAILURES: Final = frozenset(
    {"backend_refused", "backend_connect_timeout", "backend_dns", "backend_tls"}
)


class Delays:
    """The waits of one request that its attempts do not show. All times are in seconds."""

    __slots__ = (
        "attempt_offset_s",
        "blocked_at",
        "blocked_s",
        "body_ended_at",
        "client_s",
        "plugins",
        "queue_s",
        "queued_at",
        "response_plugins_s",
    )

    def __init__(self) -> None:
        self.client_s = 0.0
        self.plugins: dict[str, float] = {}  # The time in each plugin's hooks, by name.
        self.response_plugins_s = 0.0  # The part of `plugins` that followed the response headers.
        self.queue_s = 0.0
        self.blocked_s = 0.0  # The time for which the backend did not read the request body.
        self.attempt_offset_s = 0.0  # From the start of the request to that of its last attempt.
        # The monotonic times at which the current waits began, or 0.
        self.queued_at = 0.0
        self.blocked_at = 0.0
        self.body_ended_at = 0.0  # The monotonic time at which the last wait for the body ended, or 0.

    def add_hook(self, plugin: str, hook: str, seconds: float) -> None:
        """Count a call of a plugin's `on_request` or `on_response` hook."""
        self.plugins[plugin] = self.plugins.get(plugin, 0.0) + seconds
        if hook == "on_response":
            self.response_plugins_s += seconds

    def unblock(self, now: float) -> None:
        """End the wait for the backend to read the request body, if there is one."""
        if self.blocked_at:
            self.blocked_s += now - self.blocked_at
            self.blocked_at = 0.0

    def add_body_wait(self, seconds: float) -> None:
        """Attribute the first `seconds` of the request to the client, except for the other delays."""
        others = sum(self.plugins.values(), 0.0) + self.queue_s + self.blocked_s
        self.client_s = max(self.client_s, seconds - others)

    def without_upload(self, first_byte_s: float, attempt_started: float, connect_s: float | None) -> float:
        """
        Return an attempt's time to first byte, less the time for which it waited for the client's body.

        Backends are compared by this time, so that a slow client does not make its backend look slow.
        """
        upload_s = self.body_ended_at - attempt_started - (connect_s or 0.0) - self.blocked_s
        if upload_s < DELAY_MIN_S:
            return first_byte_s
        return max(first_byte_s - upload_s, DELAY_MIN_S)  # To a balancer, 0 would mean unknown.


def divide_duration(entry: Mapping[str, Any], delays: Delays) -> dict[str, Any]:
    """
    Return the `Timing` of a request, whose phases add up to its duration.

    Args:
        entry: The request's `AccessRecord`.
        delays: Its other waits.
    """
    total, first_byte, attempts = entry["duration_ms"], entry["first_byte_ms"], entry["tries"]
    sending = 0.0
    if first_byte is not None:
        offset = delays.attempt_offset_s * 1000 or sum(each["duration_ms"] for each in attempts[:-1])
        sending = total - offset - first_byte - delays.response_plugins_s * 1000
    measured = {
        "plugins_ms": sum(delays.plugins.values(), 0.0) * 1000,
        "queue_ms": delays.queue_s * 1000,
        "client_ms": delays.client_s * 1000,
        "connect_ms": _connect_ms(entry),
        "sending_ms": sending,
    }
    timing: dict[str, Any] = {"backend_ms": 0.0}
    rest = total
    for phase, value in measured.items():
        timing[phase] = round(max(0.0, min(value, rest)), 3)
        rest -= timing[phase]
    # Accord generates its own responses immediately, so only the client can have delayed them.
    last = "backend_ms" if attempts or first_byte is not None or entry.get("cache") else "client_ms"
    timing[last] = round(timing[last] + max(0.0, rest), 3)
    timing["slowest_plugin"] = max(delays.plugins, key=lambda name: delays.plugins[name], default=None)
    return timing


def _connect_ms(entry: Mapping[str, Any]) -> float:
    """Return the time spent connecting, including the attempts that never got a connection."""
    attempts, connected = entry["tries"], entry["connect_ms"]
    if connected is None and not entry["reused"] and attempts:
        attempts, connected = attempts[:-1], attempts[-1]["duration_ms"]
    failed = sum(each["duration_ms"] for each in attempts if each["outcome"] in _CONNECT_FAILURES)
    return float(failed + (connected or 0.0))
