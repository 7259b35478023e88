"""`lb slow` and `lb tail`: list the slow requests of all instances, or follow their requests live."""

import os
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping

import click

from lb.admin import api_types as api
from lb.cli.observe.explain import timing_phases
from lb.cli.toolkit.admin_client import AdminClient, resolve_admin_client
from lb.cli.toolkit.exit_codes import TEMPORARY
from lb.cli.toolkit.options import ALL_INSTANCES, api_options, combine_options
from lb.cli.toolkit.output import echo, echo_err, format_count, print_result, print_table, wants_json
from lb.cli.toolkit.param_types import DURATION
from lb.errors import OperatorError
from lb.ipc.worker_reports import SLOW_S, SLOW_WINDOW_S, TAIL_LEASE_S, TAILS_MAX
from lb.support.duration import format_ms, to_api_duration
from lb.support.sanitize import to_safe_json
from lb.support.wall_clock import wall_time

POLL_INTERVAL_S = 0.5
TARGET_CHARS_MAX = 60  # In a table, where one long path would widen every row.

Filters = Mapping[str, str | float | None]

filter_options = combine_options(
    click.option("--site", metavar="NAME", help="Show only requests to this site."),
    click.option("--route", metavar="NAME", help="Show only requests on this route."),
    click.option("--backend", metavar="NAME", help="Show only requests that were sent to this backend."),
    click.option("--status", metavar="LIST", help="Show only these statuses or classes, such as 404,5xx."),
    click.option("--client", metavar="ADDRESS", help="Show only requests from this IP address or network."),
    click.option(
        "--duration-min",
        type=DURATION,
        help="Show only requests that took at least this long.",
    ),
    click.option("--instance", metavar="NAME", help="Show only requests that the named instance handled."),
)


@click.command()
@api_options
@filter_options
@click.option(
    "-n",
    "--limit",
    type=click.IntRange(1, 100),
    default=10,
    show_default=True,
    help="Maximum number of rows in each of the two lists (paths and requests).",
)
def slow(limit: int, **filters: str | float | None) -> None:
    """Show the paths that take the most time, and recent slow requests.

    The report covers the last five minutes on all instances. A request is slow if it takes at least 100
    ms. WebSockets, event streams and TCP connections are left out. The statistics for each path are
    estimated from a sample of the requests. A * in a path stands for an identifier, such as a number.

    The MOSTLY column names the phase in which a request spent the most time, and BACKEND names the
    backend that took longest. To see all phases and attempts, run `lb explain ID`.

    \b
    Examples:
      lb slow
      lb slow --site shop --duration-min 2s
      lb slow --instance lb-2 -n 50
    """
    data = resolve_admin_client().get(api.Requests, "/v1/requests", select="slow", **_to_query(filters))
    data["requests"], data["paths"] = data["requests"][:limit], data["paths"][:limit]
    print_result(data, lambda: _print_slow(data))


@click.command()
@api_options
@filter_options
def tail(**filters: str | float | None) -> None:
    """Follow the requests of all instances live, until Ctrl-C.

    Prints each request or TCP connection when it ends, even if the access log is off. Each line has
    the time (UTC), instance, client, status, duration, request, backend and request ID, and the reason
    for any failed attempt. With -o json, each line is a JSON object.

    At most about 400 requests per second are shown. If there are more, the number of skipped requests
    is reported on standard error. Filters are applied before this limit, so a filter can find rare
    requests even in heavy traffic.

    \b
    Examples:
      lb tail
      lb tail --site shop --status 5xx
      lb tail --client 203.0.113.0/24 --duration-min 500ms -o json
    """
    try:
        for request in _follow(resolve_admin_client(), _to_query(filters)):
            echo(to_safe_json(request) if wants_json() else _format_line(request))
    except KeyboardInterrupt:
        echo_err("")


def _to_query(filters: Filters) -> dict[str, str]:
    given = {name: value for name, value in filters.items() if value}
    return {"instance": ALL_INSTANCES} | {
        name: to_api_duration(value) if isinstance(value, float) else value for name, value in given.items()
    }


def _print_slow(data: api.Requests) -> None:
    window = f"in the last {SLOW_WINDOW_S / 60:.0f} minutes"
    if data["paths"]:
        echo(f"Paths that took the most time {window} (estimated):")
        paths = [
            (
                _shorten(each["path"]),
                each["route"] or "-",
                f"{each['total_s']:.1f} s",
                f"{each['requests']:.0f}",
                format_ms(1000 * each["total_s"] / each["requests"] if each["requests"] else None),
            )
            for each in data["paths"]
        ]
        print_table(("PATH", "ROUTE", "TOTAL", "REQUESTS", "MEAN"), paths)
        echo("")
    if data["requests"]:
        echo("Slow requests, newest first:")
        headers = ("TIME (UTC)", "INSTANCE", "DURATION", "MOSTLY", "STATUS", "BACKEND", "REQUEST", "ID")
        print_table(headers, [_slow_row(each) for each in data["requests"]])
    else:
        echo(f"No matching request took {SLOW_S * 1000:.0f} ms or more {window}.")
    for notice in _notices(data):
        echo_err(notice)


def _slow_row(request: api.Request) -> tuple[str, ...]:
    phases = timing_phases(request)
    return (
        request["ts"][11:19],
        request["instance"],
        format_ms(request["duration_ms"]),
        max(phases, key=lambda name: phases[name], default="-"),
        str(request["status"]),
        _slowest_backend(request),
        _shorten(f"{request['method']} {request['host']}{request['path']}"),
        request["id"],
    )


def _slowest_backend(request: api.Request) -> str:
    """Return the backend whose attempts took longest. After a retry, another one may have responded."""
    times: defaultdict[str, float] = defaultdict(float)
    for attempt in request["tries"]:
        times[attempt["backend"]] += attempt["duration_ms"]
    return max(times, key=lambda backend: times[backend], default=request["backend"]) or "-"


def _shorten(text: str) -> str:
    return text if len(text) <= TARGET_CHARS_MAX else text[: TARGET_CHARS_MAX - 3] + "..."


def _format_line(request: api.Request) -> str:
    query = f"?{request['query']}" if request["query"] else ""
    outcome = "" if request["outcome"] == "ok" else f" ({request['outcome']})"
    if "grpc_status" in request:
        outcome += f" (gRPC status {request['grpc_status']})"
    error = f"  {request['backend_error']}" if "backend_error" in request else ""
    return (
        f"{request['ts'][11:23]}  {request['instance']}  {request['client']}  {request['status']}{outcome}  "
        f"{format_ms(request['duration_ms'])}  {request['method']} {request['host']}{request['path']}{query}"
        f"  {request['backend'] or '-'}  {request['id']}{error}"
    )


def _notices(data: api.Requests) -> list[str]:
    """Return the warnings, and a notice for each member whose requests are not in the list."""
    reasons = {
        **dict.fromkeys(data["unreachable"], "it does not respond"),
        **dict.fromkeys(data["refused"], f"it already serves {TAILS_MAX} other tails"),
    }
    return [
        *(f"warning: {each}" for each in data["warnings"]),
        *(f"the requests of instance {name} are missing, because {why}" for name, why in reasons.items()),
    ]


class DropCounter:
    """Counts the requests that matched but did not arrive, including those in lost responses."""

    def __init__(self) -> None:
        self._matched: dict[str, int] = {}

    def count(self, data: api.Requests) -> int:
        """Return the number of requests that were dropped since the previous response."""
        new = sum(total - self._matched.get(buffer, 0) for buffer, total in data["matched"].items())
        self._matched |= data["matched"]
        return new - len(data["requests"])


def _follow(instance: AdminClient, query: dict[str, str]) -> Iterator[api.Request]:
    """Yield requests indefinitely, oldest first, and report on standard error what is missing."""
    query = query | {"select": "tail", "follower": os.urandom(16).hex()}
    drops = DropCounter()
    reported: list[str] = []
    polled_at: float | None = None
    while True:
        try:
            data = instance.get(api.Requests, "/v1/requests", **query)
        except OperatorError as error:
            if polled_at is None or error.exit_status not in TEMPORARY:
                raise  # On the first poll, a wrong address is more likely than an outage.
            notices = [f"{error.message}; retrying"]
        else:
            now = wall_time()  # Unlike the monotonic clock, it advances while a laptop sleeps.
            if polled_at is None:
                echo_err("following requests; press Ctrl-C to stop")
            elif now - polled_at > TAIL_LEASE_S:
                echo_err(f"the tail was interrupted for {now - polled_at:.0f} s, so requests may be missing")
            polled_at = now
            if dropped := drops.count(data):
                echo_err(f"dropped {format_count(dropped, 'line')}; narrow the filters to see all")
            yield from reversed(data["requests"])
            notices = _notices(data)
        for notice in notices:
            if notice not in reported:
                echo_err(notice)
        reported = notices
        time.sleep(POLL_INTERVAL_S)
