"""A one-line summary of recent failed requests, for `lb status`, `lb top` and the dashboard."""

from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import Final, NamedTuple

FAILURES: Final = "lb_failures_total"
LABELS: Final = ("upstream", "backend", "method", "code", "outcome")
KINDS_MAX: Final = 3  # Maximum number of failure kinds listed.
BACKENDS_MAX: Final = 3  # Maximum number of backends listed per kind.
CLIENT_LEFT: Final = "499"  # This code is only logged and counted; it is not a response.
STALE: Final = "backend_stale"

BackendKey = tuple[str, str]  # (upstream, backend key)


class Attempts(NamedTuple):
    """The number of attempts sent to a backend, and of those that failed, even if a retry then succeeded."""

    sent: int = 0
    failed: int = 0


def format_failures(
    failures: Mapping[tuple[str, ...], float], requests: int, attempts: Mapping[BackendKey, Attempts]
) -> str:
    """
    Return the summary line, or "" if no request failed.

    Args:
        failures: Failure counts, keyed by the values of `LABELS`.
        requests: The total number of requests in the same period.
        attempts: The attempts of each backend.
    """
    kinds: defaultdict[str, Counter[BackendKey]] = defaultdict(Counter)
    stale: Counter[str] = Counter()
    for (upstream, key, method, code, outcome), count in failures.items():
        kinds[_describe_kind(code, outcome)][upstream, key] += int(count)
        if outcome == STALE:
            stale[method] += int(count)
    if not kinds:
        return ""
    total = sum((backends for backends in kinds.values()), Counter[BackendKey]())
    names = _display_names(total)
    counts = {each: _format_count(count, attempts.get(each, Attempts())) for each, count in total.items()}
    worst = sorted(kinds, key=lambda kind: -kinds[kind].total())
    shared = len(total) == 1 and all(key for _, key in total)
    parts = []
    for kind in worst[:KINDS_MAX]:
        at = "" if shared else _format_failing_backends(kinds[kind], names, counts)
        parts.append(f"{kinds[kind].total()} {kind}{at}")
    if more := sum(kinds[kind].total() for kind in worst[KINDS_MAX:]):
        parts.append(f"{more} other")
    line = f"{total.total()} of {max(requests, total.total())} recent requests failed: "
    line += ", ".join(parts) + (f", all{_format_failing_backends(total, names, counts)}" if shared else "")
    if stale:
        methods = ", ".join(f"{count} {method}" for method, count in stale.most_common())
        who = " and ".join(names[backend] for backend, _ in kinds[STALE].most_common(BACKENDS_MAX))
        line += (
            f"; {who} closed an idle keep-alive connection instead of responding ({methods}): see "
            "keepalive.idle_max"
        )
    return line


def _describe_kind(code: str, outcome: str) -> str:
    if code == CLIENT_LEFT:
        return "unanswered until the client left"
    return f"returned {code}" if outcome == "ok" else outcome


def _display_names(backends: Mapping[BackendKey, int]) -> dict[BackendKey, str]:
    """Return each backend's display name, prefixed with its upstream if there are several."""
    several = len({upstream for upstream, _ in backends}) > 1
    return {
        (upstream, key): f"{upstream}/{key}" if several and key else key or upstream
        for upstream, key in backends
    }


def _format_count(failed_requests: int, attempts: Attempts) -> str:
    """Return a backend's own count of failures, which is the one that its row and a deploy show."""
    failed = max(failed_requests, attempts.failed)
    note = " failed, before any retry" if failed > failed_requests else ""
    return f"{failed} of its {max(failed, attempts.sent)}{note}"


def _format_failing_backends(
    backends: Counter[BackendKey], names: Mapping[BackendKey, str], counts: Mapping[BackendKey, str]
) -> str:
    """Return " at ..." listing the backends, or the upstream if no backend was tried."""
    parts = []
    for backend, _ in backends.most_common(BACKENDS_MAX):
        if backend[1]:
            parts.append(f"{names[backend]} ({counts[backend]})")
        elif backend[0]:
            parts.append(f"upstream {backend[0]}")
    if not parts:
        return ""
    if (more := len(backends) - BACKENDS_MAX) > 0:
        parts.append(f"{more} more")
    return f" at {' and '.join(parts)}"
