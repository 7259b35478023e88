"""A one-line summary of recent failed requests, for `lb status`, `lb top` and the dashboard."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import Final

FAILURES: Final = "lb_failures_total"
LABELS: Final = ("upstream", "backend", "method", "code", "outcome")
KINDS_MAX: Final = 3  # Maximum number of failure kinds listed.
PLACES_MAX: Final = 3  # Maximum number of backends listed per kind.
STALE: Final = "backend_stale"

Place = tuple[str, str]  # (upstream, backend key)


def in_words(
    failures: Mapping[tuple[str, ...], float], requests: int, tries: Mapping[Place, int]
) -> str:
    """
    Return the summary line, or "" if no request failed.

    Args:
        failures: Failure counts, keyed by the values of `LABELS`.
        requests: The total number of requests in the same period.
        tries: The number of attempts sent to each backend.
    """
    kinds: defaultdict[str, Counter[Place]] = defaultdict(Counter)
    stale: Counter[str] = Counter()
    for (upstream, key, method, code, end), count in failures.items():
        kinds[f"returned {code}" if end == "ok" else end][upstream, key] += int(count)
        if end == STALE:
            stale[method] += int(count)
    if not kinds:
        return ""
    total = sum((places for places in kinds.values()), Counter[Place]())
    names = _names(total)
    worst = sorted(kinds, key=lambda kind: -kinds[kind].total())
    shared = len(total) == 1 and all(key for _, key in total)
    told = []
    for kind in worst[:KINDS_MAX]:
        at = "" if shared else _at(kinds[kind], names, tries)
        told.append(f"{kinds[kind].total()} {kind}{at}")
    if more := sum(kinds[kind].total() for kind in worst[KINDS_MAX:]):
        told.append(f"{more} other")
    line = f"{total.total()} of {max(requests, total.total())} recent requests failed: "
    line += ", ".join(told) + (f", all{_at(total, names, tries)}" if shared else "")
    if stale:
        methods = ", ".join(f"{count} {method}" for method, count in stale.most_common())
        who = " and ".join(names[place] for place, _ in kinds[STALE].most_common(PLACES_MAX))
        line += (
            f"; {who} closed an idle keep-alive connection instead of responding ({methods}): see "
            "keepalive.idle_max"
        )
    return line


def _names(places: Mapping[Place, int]) -> dict[Place, str]:
    """Return each backend's display name, prefixed with its upstream if there are several."""
    several = len({upstream for upstream, _ in places}) > 1
    return {
        (upstream, key): f"{upstream}/{key}" if several and key else key or upstream
        for upstream, key in places
    }


def _at(places: Counter[Place], names: Mapping[Place, str], tries: Mapping[Place, int]) -> str:
    """Return " at ..." listing the backends, or the upstream if no backend was tried."""
    told = []
    for place, count in places.most_common(PLACES_MAX):
        if place[1]:
            told.append(f"{names[place]} ({count} of its {max(count, tries.get(place, 0))})")
        elif place[0]:
            told.append(f"upstream {place[0]}")
    if not told:
        return ""
    if (more := len(places) - PLACES_MAX) > 0:
        told.append(f"{more} more")
    return f" at {' and '.join(told)}"
