"""
The steps of a client connection's graceful shutdown: a notice GOAWAY, then one with the last stream ID.

Requests may be in transit between the two (RFC 9113 6.8). Some clients fail their in-flight requests on
any GOAWAY, so each one waits briefly for a moment without streams. Clients that are known to do so get a
single GOAWAY in such a moment. To create that moment, their new requests are held and then reported as
unprocessed, so that the client can retry them.
"""

from collections.abc import Mapping
from enum import Enum, auto
from math import inf
from typing import Final

GOAWAY_DELAY_S: Final = 1.0  # Seconds to wait for a moment without open streams before each GOAWAY.
FINAL_GOAWAY_S: Final = 10.0  # Seconds from the shutdown notice until new streams are refused.
# The SETTINGS fingerprint of Python's `h2`, which cannot continue after a GOAWAY. It explicitly
# sends the defaults of HEADER_TABLE_SIZE, INITIAL_WINDOW_SIZE and MAX_FRAME_SIZE.
PYTHON_H2_SETTINGS: Final = ((1, 4096), (4, 65535), (5, 16384))
# Lowering MAX_CONCURRENT_STREAMS instead can stall such clients. Other clients get no hold, because
# some of them would not resend the held requests.
HOLD_S: Final = 2.0  # While draining, such a client's new requests are held for this long.
HOLD_EVERY_S: Final = 10.0  # interval between those holds
FRAGILE_DRAIN_S: Final = 45.0  # how long to keep trying: longer than the usual drain of an upgrade


class ShutdownAction(Enum):
    """What a connection that is shutting down does next."""

    WAIT = auto()
    HOLD_REQUESTS = auto()  # Start no request, and close once none is running.
    START_REQUESTS = auto()  # A hold has not emptied the connection, so its requests run until the next.
    SEND_NOTICE = auto()
    SEND_FINAL_GOAWAY = auto()
    CLOSE = auto()


class GracefulShutdown:
    """
    The stage of one connection's shutdown. All times are monotonic, in seconds.

    Attributes:
        has_started: The connection is draining.
        holds_requests: New requests must not start, because the last action was `HOLD_REQUESTS`.
    """

    __slots__ = (
        "_final_at",
        "_fragile_drain_s",
        "_is_fragile",
        "_notice_at",
        "_started_at",
        "has_started",
        "holds_requests",
    )

    def __init__(self) -> None:
        self.has_started = False
        self.holds_requests = False
        self._is_fragile = False  # A GOAWAY makes this client fail its in-flight requests.
        self._fragile_drain_s = FRAGILE_DRAIN_S
        self._started_at = inf
        self._notice_at = inf
        self._final_at = inf

    @property
    def has_sent_notice(self) -> bool:
        """Whether `advance` has returned `SEND_NOTICE`."""
        return self._notice_at != inf

    @property
    def has_sent_final(self) -> bool:
        """Whether `advance` has returned `SEND_FINAL_GOAWAY`."""
        return self._final_at != inf

    def identify_client(self, settings: Mapping[int, int]) -> None:
        """Find out from the client's first SETTINGS frame whether it can continue after a GOAWAY."""
        self._is_fragile = all(settings.get(key) == value for key, value in PYTHON_H2_SETTINGS)

    def start(self, now: float) -> None:
        """Start the shutdown. Call this only once."""
        self.has_started = True
        self._started_at = now

    def start_if_harmless(self, now: float, longest_request_s: float) -> bool:
        """
        Start a shutdown that is not urgent, and so must fail no request. Return `has_started`.

        If a request has already run for longer than a hold lasts, holds would only delay the others.
        """
        if not self.has_started and not (self._is_fragile and longest_request_s > HOLD_S):
            self._fragile_drain_s = inf
            self.start(now)
        return self.has_started

    def advance(self, now: float, open_streams: int, unstarted: int = 0) -> ShutdownAction:
        """
        Return the next action of a shutdown that has started. The caller must carry it out.

        `unstarted` is the number of open streams whose requests have not started.
        """
        elapsed = now - self._started_at
        if self._is_fragile and elapsed < self._fragile_drain_s:
            self.holds_requests = not open_streams or elapsed % HOLD_EVERY_S < HOLD_S
            return ShutdownAction.HOLD_REQUESTS if self.holds_requests else ShutdownAction.START_REQUESTS
        if self._is_fragile and not unstarted and not self.has_sent_notice:
            self.holds_requests = True  # A long transfer can finish, unless another request must wait for it.
            return ShutdownAction.HOLD_REQUESTS
        self.holds_requests = False
        if not self.has_sent_notice:
            if not open_streams or now >= self._started_at + GOAWAY_DELAY_S:
                self._notice_at = now
                return ShutdownAction.SEND_NOTICE
        elif not open_streams and now >= self._notice_at + GOAWAY_DELAY_S:
            return ShutdownAction.CLOSE
        elif now >= self._notice_at + FINAL_GOAWAY_S:
            self._final_at = now
            return ShutdownAction.SEND_FINAL_GOAWAY
        return ShutdownAction.WAIT
