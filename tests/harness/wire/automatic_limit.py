"""Imposes the automatic limit on a proxy, without the collapse that normally precedes it."""

from itertools import product
from math import inf
from time import monotonic

from harness.wire.proxy import Proxy, until
from lb.balance.load_figures import WATCHED_UNTIL
from lb.balance.overload.figures import BEFORE_TRIAL_S, GOVERNED_AT, GOVERNOR, PLACE_S, PLACES
from lb.balance.overload.kinds import RequestKinds
from lb.balance.record_table import RecordLease
from lb.http.request_kind import request_kind

FAILING = b"/ /page /other /slow /cached /report /hangs /queued /cart /news /user".split()


def impose_limit(proxy: Proxy, places: float, place_s: float = inf, before_trial_s: float = 0.0) -> None:
    """Act as another worker that governs the upstream `app`, and wait until the proxy follows it."""
    upstream = proxy.server.config.upstreams["app"]

    def govern() -> None:
        words = RecordLease(upstream.load.table, "overload app", monotonic()).words
        words[GOVERNOR], words[GOVERNED_AT], words[PLACES], words[PLACE_S] = -1.0, inf, float(places), place_s
        words[BEFORE_TRIAL_S] = float(before_trial_s)
        upstream.load.words[WATCHED_UNTIL] = inf
        proxy.server.worker.deadlines.wake()

    proxy.call(govern)
    until(lambda: proxy.call(lambda: upstream.overload.places == places), "the automatic limit")
    proxy.call(lambda: collapse(upstream.overload._watch.kinds))


def collapse(kinds: RequestKinds) -> None:
    """Let requests for the `FAILING` paths fail, so that the limit holds further ones."""
    for method, path, _ in product((b"GET", b"POST", b"QUERY"), FAILING, range(3)):
        kinds.record(request_kind(method, path), 0.0, 5.0, 5.0, is_served=False, is_limited=False)


def await_queue(proxy: Proxy, length: int) -> None:
    """Wait until this many requests of the upstream `app` are queued."""
    queue = proxy.server.config.upstreams["app"].dispatcher.queue
    until(lambda: proxy.call(lambda: len(queue) == length), f"{length} queued requests")
