"""
Search for outages after which a backend does not return within the times of docs/reference/algorithms.md.

    PYTHONPATH=tests:bench python -m balance.recovery --count 300

Each outage is tried with every algorithm. The exit status is 1 if a backend is late.
"""

import argparse
import gc
import sys
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from functools import partial

from balancing.scenarios import FOREVER

from balance.simulated_proxy import DEFAULTS, SimulatedProxy
from balance.simulation import BOOT_S
from balance.situations import Outage, generate_outage
from lb.balance import LOAD_BLIND_POLICIES, POLICIES

# The documented times are repeated here, so that a changed constant cannot weaken the property.
TRIAL_S = 5.0
OPEN_TRIAL_S = 10.0
AVOIDED_BY_AUTO_S = 5.0
AVOIDED_S = 30.0
ARRIVAL_S = 3.0  # Once a request is due, a suitable one must still arrive.
STEP_S = 0.1
FIRST = "127.0.0.1:1"


def lateness(outage: Outage, balance: str) -> str:
    """Return how the first backend has missed its time, or "" if it has not."""
    with ExitStack() as stack:
        policy = replace(DEFAULTS, balance=balance)
        proxy = SimulatedProxy(stack, outage.row, policy, outage.workers, outage.seconds, 1)
        for request in outage.requests(1):
            proxy.clock.call_at(BOOT_S + request.at, partial(proxy.send, request))
        proxy.clock.advance(outage.recovers + STEP_S)  # A report may be on its way.

        if ejection := proxy.ejections.active.get(FIRST):
            pause_s = max(0.0, ejection.until - proxy.clock.now)
            trial_s = OPEN_TRIAL_S if outage.aftermath == "endless calls" else TRIAL_S
            if not _happens(proxy, lambda: FIRST not in proxy.ejections.active, pause_s + trial_s):
                return "it stays ejected"

        pages = proxy.backends[0].received
        count = len(pages)
        compares_open = balance != "auto" and balance not in LOAD_BLIND_POLICIES
        avoided_s = (
            AVOIDED_S
            if compares_open
            else max(AVOIDED_BY_AUTO_S, proxy.workers[0].upstream.load.age_period_s())
        )
        if _happens(proxy, lambda: len(pages) > count, avoided_s):
            return ""
        return "" if compares_open and _is_busier_than_a_working_backend(proxy, outage) else "it stays unused"


def _happens(proxy: SimulatedProxy, condition: Callable[[], bool], seconds: float) -> bool:
    deadline = proxy.clock.now + seconds + ARRIVAL_S
    while not condition() and proxy.clock.now < deadline:
        proxy.clock.advance(STEP_S)
    return condition()


def _is_busier_than_a_working_backend(proxy: SimulatedProxy, outage: Outage) -> bool:
    endpoints = proxy.workers[0].upstream.endpoints_named({str(each.index) for each in proxy.backends})
    stay_broken = outage.other_period[1] == FOREVER and outage.other_symptom != "slow"
    working = endpoints[outage.faulty if stay_broken else 1 :]
    return any(endpoints[0].load.open_attempts() > each.load.open_attempts() for each in working)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--first", type=int, default=0, help="the number of the first outage")
    parser.add_argument("--count", type=int, default=300, help="how many outages to run")
    options = parser.parse_args()
    gc.freeze()  # Collections would otherwise scan the imported modules again and again.
    late = 0
    for number in range(options.first, options.first + options.count):
        for balance in POLICIES:
            if problem := lateness(generate_outage(number), balance):
                late += 1
                print(f"{number}, {balance}: {problem}\n    {generate_outage(number)}", flush=True)
    print(f"The backend was late in {late} of {options.count * len(POLICIES)} runs.")
    return int(late > 0)


if __name__ == "__main__":
    sys.exit(main())
