"""
The layout of the load records, and the figures that any process can derive from them.

Each endpoint and each upstream has a record in the `RecordTable`. The workers update it without a lock,
so a race can lose one sample. Times are monotonic, in seconds. A "log duration" is the natural logarithm
of a duration in seconds plus `FLOOR_S`, so a difference between two of them is a ratio.
"""

from math import exp
from typing import Final

from lb.balance.record_table import Words

# The words of an endpoint's record. The first two are the totals of the workers' counts.
ACTIVE: Final = 0  # The requests in flight that count as load.
LASTING: Final = 1  # All others: tunnels, TCP connections, old requests, and requests with affinity.
MARKED_UNTIL: Final = 2  # After this time, errors, slowness and doubt have no effect, and need not be read.
ERROR_RATE: Final = 3  # The moving average of the fraction of attempts that failed.
DEBT: Final = 4  # The errors that counted as load at FAILED_AT.
DEBT_S: Final = 5  # The time constant with which DEBT fades.
FAILED_AT: Final = 6
PASSED_AT: Final = 7  # When the latest successful attempt started.
LATENCY: Final = 8  # The moving average of the log duration, or 0 without a sample.
SLOWNESS: Final = 9  # The moving average of its excess over the upstream's TYPICAL, at SAMPLED_AT.
SAMPLED_AT: Final = 10
DOUBTFUL: Final = 11  # 1 if the endpoint responds so fast that it may not be doing the work.
ANSWERED_AT: Final = 12  # When it last sent response headers, to within a tick.
SELECTED_AT: Final = 13  # When a balancer last selected it, to within a tick.
SKIPPED: Final = 14  # The turns that it has lost since then.
LOSSES: Final = 15  # A fading count of the turns that it lost while they were in order.
TURN: Final = 16  # The turn of the balancer whose first candidate this is.
REMOTE: Final = 17  # The load from other instances. Only the controller writes it.
EVIDENCE: Final = 18  # The first of the eleven words of `outlier_evidence`.
MEAN_S: Final = 29  # The arithmetic mean of the duration, in which a few pages show among many assets.
RUN: Final = 30  # The errors since the last success.
RATE_BEFORE_RUN: Final = 31  # ERROR_RATE at the last success.
BRIEF_STREAMS: Final = 32  # A fading count of the streams that ended soon after they opened, at BRIEF_AT.
BRIEF_AT: Final = 33
DROPS_UNTIL: Final = 34  # Until this time, having few open streams earns the endpoint no further ones.
INSTANT_RATE: Final = 35  # The moving average of the fraction of successes that took unusually little time.
REMOTE_MEAN: Final = 36  # With zones, the part of the other instances' mean load that REMOTE leaves out.

# The words of an upstream's record.
TYPICAL: Final = 0  # The moving average of the log duration of all endpoints.
SAMPLES: Final = 1
BASELINE: Final = 2  # TYPICAL when the endpoints were last about equally fast, or 0.
RANDOM_UNTIL: Final = 3  # Until this time, `auto` draws the turns at random.
REMOTE_UNTIL: Final = 4  # Until this time, REMOTE is valid. Only the controller writes it.
USUAL_MEAN_S: Final = 5  # The median of MEAN_S when the endpoints last agreed on it.
OUTAGE_SINCE: Final = 6  # The first of Accord's own errors since any endpoint answered, or 0.
OUTAGE_SEEN_AT: Final = 7  # The latest of those errors.
PREFERS_ZONE: Final = 8  # 1 if the members prefer their own zones, for which they need REMOTE_MEAN.
REMOTE_MEAN_UNTIL: Final = 9  # Until this time, REMOTE_MEAN is valid. Only the controller writes both.
USES: Final = 10  # A counter that keeps changing while any worker uses the upstream. Its value means nothing.
QUEUE_TURNS: Final = 11  # A fading count of the requests that got a place, at QUEUE_COUNTED_AT.
QUEUE_GIVE_UPS: Final = 12  # The same for the clients that gave up. See `queue_order`.
QUEUE_COUNTED_AT: Final = 13
NEWEST_FIRST_UNTIL: Final = 14
WATCHED_UNTIL: Final = 15  # Until this time, all workers measure the requests for `lb.balance.overload`.
# These are for `lb.balance.standby`, and only an upstream with a standby has them.
LEVEL_ANSWERED_AT: Final = 16  # When the level last gave a client a response that is no failure.
LEVEL_SERVED_AT: Final = 17  # When the latest request started that it has served.
LEVEL_STALLED_AT: Final = 18  # When it was last found not to answer a probe.
BUSY_S: Final = 19  # The longest silence after which it has proved to be only busy.
BUSY_UNTIL: Final = 20  # Until this time, BUSY_S is valid.
LEVEL_PROBED_AT: Final = 21  # When a level that has been left was last probed.
LEVEL_TRIED_AT: Final = 22  # When it last got a client's request as a trial.
# These are for `lb.balance.overload.patience`.
AVERAGE_PATIENCE_S: Final = 23  # The moving average of the waits after which clients have given up.
LONGEST_PATIENCE_S: Final = 24  # The longest one in the queue, during the current trial.

FLOOR_S: Final = 0.01  # With this, a few milliseconds make no difference.
TOLERANCE: Final = 0.4  # The SLOWNESS that has no effect, which is a factor of 1.5.
FORGET_S: Final = 10.0  # The time constant with which SLOWNESS and BRIEF_STREAMS fade.
MARGIN: Final = 0.5  # A difference in load is clear if it exceeds this many requests.
FAILING_S: Final = 2.0  # An endpoint is failing if its errors fade this much more slowly than a request.


def upstream_record_name(upstream: str) -> str:
    """Return the name of the record of an upstream, or of the child `UPSTREAM/HOST`."""
    return f"upstream {upstream}"


def endpoint_record_name(upstream: str, key: str, address: str) -> str:
    """Return the name of an endpoint's record. `key` is that of its backend."""
    return f"endpoint {upstream} {key} {address}"


def typical_s(upstream: Words) -> float:
    """Return the typical duration of an upstream's requests plus `FLOOR_S`, in seconds."""
    typical: float = upstream[TYPICAL]
    return exp(typical) if typical else FLOOR_S


def debt(endpoint: Words, now: float) -> float:
    """Return the number of an endpoint's errors that have not faded yet."""
    errors: float = endpoint[DEBT]
    age: float = now - endpoint[FAILED_AT]
    fade_s: float = endpoint[DEBT_S]
    return errors * exp(-max(0.0, age) / fade_s) if fade_s else 0.0


def error_load(endpoint: Words, now: float) -> float:
    """Return the requests that an endpoint's errors count as. A later success suspends them."""
    return 0.0 if endpoint[PASSED_AT] >= endpoint[FAILED_AT] else debt(endpoint, now)


def is_failing(endpoint: Words, upstream: Words, now: float) -> bool:
    """Whether an endpoint fails clearly more than the others, and has not succeeded since."""
    fade_s: float = endpoint[DEBT_S]
    return fade_s > typical_s(upstream) + FAILING_S and error_load(endpoint, now) > MARGIN / 2


def is_silent(endpoint: Words, upstream: Words, now: float) -> bool:
    """Whether an endpoint holds requests, and has not responded for far longer than they should take."""
    silence_s: float = now - endpoint[ANSWERED_AT]
    return silence_s > FAILING_S + 10 * typical_s(upstream) and endpoint[ACTIVE] > 0


def slowness(endpoint: Words, now: float) -> float:
    """Return an endpoint's SLOWNESS as it has faded by `now`."""
    value: float = endpoint[SLOWNESS]
    age: float = now - endpoint[SAMPLED_AT]
    return value * exp(-max(0.0, age) / FORGET_S)


def brief_streams(endpoint: Words, now: float) -> float:
    """Return an endpoint's BRIEF_STREAMS as it has faded by `now`."""
    count: float = endpoint[BRIEF_STREAMS]
    age: float = now - endpoint[BRIEF_AT]
    return count * exp(-max(0.0, age) / FORGET_S)
