"""`lb backend drain --wait`: wait until no instance has requests in flight to the drained backends."""

from collections.abc import Callable, Mapping, Sequence
from math import inf
from time import monotonic
from typing import Final, NamedTuple

from lb.admin import api_types as api
from lb.cli.toolkit.admin_client import AdminClient, ApiProblemError, api_path
from lb.cli.toolkit.options import ALL_INSTANCES
from lb.cli.toolkit.output import echo_err, format_count
from lb.cli.toolkit.writes import require_confirmation, wait_for_effect
from lb.errors import UnconfirmedError
from lb.support.duration import format_short_duration

STATS_DELAY_S: Final = 0.5  # Workers report in-flight counts only a few times per second.
POLLED_SINGLY_MAX: Final = 4  # Backends of one upstream. A slow member delays each of their requests.


class Use(NamedTuple):
    """One member's view of a drained backend. `backend` names it in messages."""

    upstream: str
    backend: str
    member: str
    view: api.BackendView
    is_removed: bool = False


class Poll(NamedTuple):
    """The members' views of the drained backends, and the members whose state the views do not show."""

    uses: Sequence[Use]
    unreachable: Sequence[str]
    behind: Sequence[str] = ()


def poll_backend(instance: AdminClient, upstream: str, address: str) -> Poll:
    """Ask every member about one backend."""
    data = instance.get(api.Backend, backend_path(upstream, address), view="cluster")
    standalone: api.BackendView = {"in_flight": data["in_flight"]}
    views = data.get("members") or {"this instance": standalone}
    return Poll([Use(upstream, address, *each) for each in views.items()], data.get("unreachable", []))


class GroupPoller:
    """Polls the backends of a machine or a zone, including removed ones that still have requests."""

    def __init__(self, place: Mapping[str, str], backends: Sequence[api.GroupBackend], revision: int) -> None:
        self._place = place
        self._revision = revision
        self._knows_removed = False
        self._keys: dict[str, dict[str, None]] = {}  # By upstream, in order.
        for each in backends:
            self._keys.setdefault(each["upstream"], {})[each["backend"]] = None

    def poll(self, instance: AdminClient) -> Poll:
        """Ask every member about the backends."""
        search = Poll([], []) if self._knows_removed else self._find_removed(instance)
        # The search reads the figures of all backends, so it ends once it has nothing more to tell.
        self._knows_removed = not (search.uses or search.unreachable or search.behind)
        polls = [search]
        for name, keys in self._keys.items():
            polls += _poll_some(instance, name, list(keys))
        unreachable = {member for poll in polls for member in poll.unreachable}
        return Poll([use for poll in polls for use in poll.uses], sorted(unreachable), search.behind)

    def _find_removed(self, instance: AdminClient) -> Poll:
        """Add the removed backends that have requests, and return the requests of those that have moved."""
        # A member that lags may not know yet that a backend has moved.
        query = {"revision": self._revision, "wait": "0s"}
        applied = instance.get(api.RevisionConfirmation, "/v1/confirmation", **query)
        try:
            data = instance.get(api.RemovedBackends, "/v1/removed-backends", **self._place)
        except ApiProblemError as error:
            if error.code != "not-found":
                raise
            # An operator may drain a machine before its instance is upgraded.
            echo_err("warning: this instance's version cannot report the requests of removed backends")
            return Poll([], [])
        for name, keys in data["backends"].items():
            self._keys.setdefault(name, {}).update(dict.fromkeys(keys))
        uses = [
            _use_of_removed(each["upstream"], f"{each['backend']} at {each['address']}", each["in_flight"])
            for each in data["moved"]
        ]
        return Poll(uses, data["unreachable"], applied.get("behind", ()))


def _poll_some(instance: AdminClient, upstream: str, keys: Sequence[str]) -> list[Poll]:
    """Ask about a few backends one by one, because their upstream may have thousands."""
    if len(keys) <= POLLED_SINGLY_MAX:
        try:
            return [_poll_one(instance, upstream, key) for key in keys]
        except ApiProblemError as error:
            if error.code != "not-found":  # Only its upstream lists the requests of a removed backend.
                raise
    return [_poll_all(instance, upstream, keys)]


def _poll_one(instance: AdminClient, upstream: str, key: str) -> Poll:
    data = instance.get(api.Backend, backend_path(upstream, key), view="cluster")
    uses = [
        _use(upstream, key, member, view) for member, view in data["members"].items() if "error" not in view
    ]
    return Poll(uses, data["unreachable"])


def _poll_all(instance: AdminClient, upstream: str, keys: Sequence[str]) -> Poll:
    path = api_path("v1", "upstreams", upstream)
    data = instance.get(api.Upstream, path, view="cluster", instance=ALL_INSTANCES)
    leaving = {each["address"]: each["in_flight"] for each in data["leaving"]}
    uses = []
    for key in keys:
        for member, seen in data["members"].items():
            if "error" not in seen:
                view: api.BackendView = {**seen["backends"].get(key, {}), "revision": seen["revision"]}
                uses.append(_use(upstream, key, member, view))
        if key in leaving:  # It was removed, before the wait or during it.
            uses.append(_use_of_removed(upstream, key, leaving[key]))
    return Poll(uses, data["unreachable"])


def _use(upstream: str, key: str, member: str, view: api.BackendView) -> Use:
    if "draining" in view:  # Its other endpoints stay in service.
        view = {**view, "in_flight": view["draining"]}
    return Use(upstream, f"{upstream} {key}", member, view)


def _use_of_removed(upstream: str, backend: str, in_flight: int) -> Use:
    return Use(upstream, f"{upstream} {backend}", "the instances", {"in_flight": in_flight}, is_removed=True)


def wait_drained(subject: str, revision: int, poll: Callable[[AdminClient], Poll]) -> None:
    """
    Wait until every member has applied `revision`, and has no request in flight to the polled backends.

    `subject` names what the operator is about to stop. Raises UnconfirmedError if that is not safe yet.
    """
    shown: dict[tuple[str, str], str] = {}
    uses: Sequence[Use] = ()
    unconfirmed: api.Confirmation = {}
    idle_since = inf

    def is_drained(instance: AdminClient) -> bool:
        nonlocal idle_since, shown, uses, unconfirmed
        idle_before, idle_since = idle_since, inf  # A failed poll interrupts the idle time.
        uses, unreachable, behind = poll(instance)
        behind = [*behind, *(each.member for each in uses if each.view.get("revision", revision) < revision)]
        unconfirmed = {"behind": list(dict.fromkeys(behind)), "unreachable": list(unreachable)}
        remaining = {(each.backend, each.member): text for each in uses if (text := _remaining(each.view))}
        for each in uses:
            key = each.backend, each.member
            if key in remaining and remaining[key] != shown.get(key):
                closing = _describe_closing(each.view)
                echo_err(f"{each.backend}: {remaining[key]} on {each.member}" + (closing and f"; {closing}"))
        shown, now = remaining, monotonic()
        idle_since = inf if remaining or any(unconfirmed.values()) else min(idle_before, now)
        return now - idle_since >= STATS_DELAY_S

    is_idle = wait_for_effect(is_drained, 2 * STATS_DELAY_S) or idle_since < inf
    require_confirmation(unconfirmed, f"do not stop {subject} yet")
    _report(subject, uses, is_idle=is_idle)


def _report(subject: str, uses: Sequence[Use], *, is_idle: bool) -> None:
    for use in uses:
        if other := use.view.get("used_as"):
            raise UnconfirmedError(
                f"do not stop {subject} yet: {use.member} does not use upstream {use.upstream}, but sends"
                f" requests to the same address through upstream {other}",
                f"load the current config on every member, or drain the address in {other} too",
            )
    if not is_idle:
        amounts = (
            _count_requests(each.view)
            + ("" if each.backend == subject else f" to {each.backend}")
            + f" on {each.member}"
            for each in uses
            if each.view.get("in_flight")
        )
        hint = "wait longer, or lower drain.timeout and reload"
        if not any(each.is_removed for each in uses):  # A backend cannot be removed twice.
            hint = "wait longer, lower drain.timeout and reload, or abort them with `lb backend remove --now`"
        latest = max((each.view for each in uses), key=_seconds_until_closed, default=None)
        if closing := latest and _describe_closing(latest):
            hint = f"{closing}; {hint}"
        raise UnconfirmedError(
            f"{subject} is not drained yet: {', '.join(amounts) or 'its requests are unknown'}", hint
        )
    for other in sorted({each.view["also_in"] for each in uses if "also_in" in each.view}):
        echo_err(
            f"warning: upstream {other} uses the same address; drain it there too before you stop the server"
        )
    echo_err(f"{subject} has no requests left")


def _remaining(view: api.BackendView) -> str:
    """Describe what keeps a member from having finished with a drained backend, or return ""."""
    if other := view.get("used_as"):
        return f"still in use through upstream {other}"
    return f"{_count_requests(view)} left" if view.get("in_flight") else ""


def _count_requests(view: api.BackendView) -> str:
    websockets = view["websockets"]["count"] if "websockets" in view else 0
    counts = {"request": view["in_flight"] - websockets, "WebSocket": websockets}
    return " and ".join(format_count(count, noun) for noun, count in counts.items() if count > 0)


def _seconds_until_closed(view: api.BackendView) -> float:
    return (view["websockets"]["closed_in_s"] or 0.0) if "websockets" in view else -inf


def _describe_closing(view: api.BackendView) -> str:
    """Say when a member closes its WebSockets to a drained backend, or return ""."""
    websockets = view.get("websockets")
    if websockets is None or websockets["closed_in_s"] is None:
        return ""
    first, last = (
        format_short_duration(each) for each in (websockets["closing_in_s"], websockets["closed_in_s"])
    )
    start = f", starting in {first}" if websockets["closing_in_s"] else ""
    return f"WebSockets will be closed within {last} (drain.timeout){start}"


def backend_path(upstream: str, address: str) -> str:
    """Return a backend's path in the admin API."""
    return api_path("v1", "upstreams", upstream, "backends", address)
