"""The layout and key handling of `lb top`, without any terminal I/O."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from textwrap import wrap
from typing import Final, NamedTuple

from lb.admin import api_types as api
from lb.cli.toolkit.admin_client import api_path
from lb.cli.toolkit.coverage import format_scope, is_measured, missing_member_warnings
from lb.cli.toolkit.formats import (
    format_actor,
    format_backend_health_on_member,
    format_backend_state,
    format_backend_state_in_full,
)
from lb.cli.toolkit.options import ALL_INSTANCES
from lb.cli.toolkit.output import format_count, format_utc
from lb.support.duration import format_ms, format_short_duration

KEY_HELP: Final = "enter info  d drain  e enable  +- weight  / find  c clients  q quit"
CLIENT_KEY_HELP: Final = "enter info  b block for an hour  u unblock  c backends  q quit"
NAME_WIDTH_MIN: Final = 16
REASON_WIDTH_MAX: Final = 22  # Optional columns are dropped to fit names and this much of the problem text.
ESSENTIAL_PRIORITY: Final = 3  # Columns up to this `drop_priority` always fit into 80 characters.
TOTAL_COUNTERS: Final = "requests", "errors", "retries", "ejections"
ESCAPE: Final = "\x1b"

RowKey = tuple[str, str]  # (upstream, backend key), or ("", client).
ApiAction = tuple[str, str, api.BackendSpec | None, str]  # (method, path, body, success message)


class Line(NamedTuple):
    """A screen line. `style` is its style: good, warn, bad, odd, faint, head or ""."""

    text: str
    style: str = ""
    row: RowKey | None = None


class Column[Row](NamedTuple):
    """
    A table column. If space is short, the highest `drop_priority` is dropped first; priority 0 never
    is.
    """

    title: str
    format_spec: str
    drop_priority: int
    get_value: Callable[[Row], object]
    is_traffic: bool = False


# The prefixes of this instance's problems that the table and the first line already describe.
SHOWN_ELSEWHERE: Final = "backend-", "upstream-", "no-quorum"
COLUMNS: Final[Sequence[Column[api.BackendRow]]] = (
    Column("STATE", "<8", 0, format_backend_state),
    Column(
        "HEALTH", "<9", 4, lambda each: "ejected" if each["ejected"] else each.get("role", each["health"])
    ),
    Column("WEIGHT", ">6", 5, lambda each: each["weight"]),
    Column("REQ/S", ">7", 0, lambda each: f"{each['requests_per_s']:.1f}", is_traffic=True),
    Column("IN-FLIGHT", ">9", 6, lambda each: each["in_flight"], is_traffic=True),
    Column("FAIL/S", ">6", 1, lambda each: f"{each['failures_per_s']:.1f}", is_traffic=True),
    Column("P50", ">7", 3, lambda each: format_ms(each["p50_ms"])),
    Column("P99", ">7", 2, lambda each: format_ms(each["p99_ms"])),
)
UNMEASURED_COLUMNS: Final = tuple(
    each._replace(get_value=lambda _: "-") if each.is_traffic else each for each in COLUMNS
)
CLIENT_COLUMNS: Final[Sequence[Column[api.Client]]] = (
    Column("REQ/S", ">7", 0, lambda each: f"{each['requests_per_s']:.1f}"),
    Column("FAIL/S", ">6", 0, lambda each: f"{each['failures_per_s']:.1f}"),
    Column("CONNECTIONS", ">11", 0, lambda each: each["connections"]),
)


@dataclass(slots=True)
class TopViewState:
    """The UI state. `handle_key` updates it and returns any API request for the caller to send."""

    overview: api.Overview | None = None
    member: str = ALL_INSTANCES  # Whose traffic is shown.
    selected: RowKey | None = None
    search: str = ""
    searching: bool = False
    message: str = ""
    done: bool = False
    clients: list[api.Client] | None = None  # Set only in the client view.
    details_open: bool = False  # Whether the selected row's detail view is shown.
    details: api.Backend | None = None  # The response for the path from `pending_details_api_path`.

    def body_lines(self, width: int) -> Iterator[Line]:
        """Yield the lines below the header."""
        opened = self.selected if self.details_open else None
        if self.clients is not None:
            client = next((each for each in self.clients if ("", each["client"]) == opened), None)
            yield from (
                _client_detail_lines(client, width) if client else _client_table_lines(self.clients, width)
            )
        elif opened and (row := self._selected_backend()):
            yield from _backend_detail_lines(opened[0], row, self.details, width)
        else:
            yield from self._backend_table_lines(width)

    def header_lines(self, width: int) -> Iterator[Line]:
        """Yield the header lines: instance status, traffic and alarms."""
        for line in self._unwrapped_header_lines():
            yield from _wrap_line(line, width)

    def _unwrapped_header_lines(self) -> Iterator[Line]:
        overview = self.overview
        if not overview:
            yield Line("connecting")
            return
        state = "stopping" if overview["stopping"] else "ready" if overview["ready"] else "not ready"
        cluster = overview["cluster"]
        leadership = (
            "is the leader" if cluster["role"] == "leader" else f"leader {cluster['leader'] or 'none'}"
        )
        style = "good" if overview["ready"] and cluster["quorum"] else "bad"
        quorum = "" if cluster["quorum"] else ", no quorum: writes are refused"
        yield Line(
            (
                f"{overview['name']}  {state}  {leadership}{quorum}  up "
                f"{format_short_duration(overview['uptime_s'])}"
            ),
            style,
        )
        traffic = overview["traffic"]
        total = _total_rate(traffic)
        rates = {"HTTP/2": traffic["http2"], "HTTP/3": traffic["http3"]}
        used = ", ".join(f"{rate:.1f} over {name}" for name, rate in rates.items() if rate)
        versions = f" ({used})" if used else ""
        cached = sum(route["cache_hits_per_s"] for route in overview["routes"])
        hits = f", {min(cached / total, 1):.0%} from the cache" if cached and total else ""
        coverage = overview["coverage"]
        figures = (
            f"{total:.1f} requests/s{versions}{hits}  {traffic['4xx']:.1f} 4xx  {traffic['5xx']:.1f}"
            f" 5xx  p50 {format_ms(traffic['p50_ms'])}  p99 {format_ms(traffic['p99_ms'])} "
            f" {format_count(traffic['connections'], 'connection')}"
        )
        yield Line(figures if is_measured(coverage) else "no traffic figures")
        switch = " (i: next instance)" if len(cluster["members"]) > 1 else ""
        yield Line(f"traffic of the {format_scope(coverage)}{switch}", "faint")
        for text in missing_member_warnings(coverage):
            yield Line(text, "warn")
        yield from _problem_lines(overview)

    def footer_line(self) -> Line:
        """Return the bottom line: the search prompt, the last message or the key help."""
        if self.searching:
            return Line(f"find: {self.search}_")
        keys = KEY_HELP if self.clients is None else CLIENT_KEY_HELP
        if self.details_open:
            keys = keys.replace("enter info", "enter back")
        return Line(self.message, "head") if self.message else Line(keys, "faint")

    def pending_details_api_path(self) -> str:
        """Return the API path for the open backend's details, or "" if no fetch is needed."""
        if not self.details_open or self.details or self.selected is None or self.clients is not None:
            return ""
        upstream, key = self.selected
        return api_path("v1", "upstreams", upstream, "backends", key)

    def handle_key(self, key: str) -> ApiAction | None:
        """Handle a key: a character, or `up`, `down`, `enter` or `back`."""
        self.message, self.details = "", None
        if self.searching:
            self._handle_search_key(key)
            return None
        match key:
            case "q":
                self.done = True
            case "enter" | "back" | "\x1b":
                self._set_details_open(key == "enter" and not self.details_open)
            case "/" if self.clients is None:
                self._set_details_open(False)
                self.searching, self.search = True, ""
            case "up" | "k" | "down" | "j":
                self._move_selection(-1 if key in ("up", "k") else 1)
            case "i":
                self._select_next_member()
            case "c":
                self._set_details_open(False)
                self.clients, self.selected = ([] if self.clients is None else None), None
            case "b" | "u" if self.clients is not None and self.selected:
                return self._block_or_unblock_request(key, self.selected[1])
            case "d" | "e" | "+" | "-" if self.clients is None:
                return self._backend_request_for_key(key)
            case _:
                pass  # Ignore other keys.
        return None

    def _backend_table_lines(self, width: int) -> Iterator[Line]:
        upstreams = self._upstreams()
        rows = [each for upstream in upstreams for each in upstream["backends"]]
        has_figures = is_measured(self.overview["coverage"] if self.overview else None)
        columns = COLUMNS if has_figures else UNMEASURED_COLUMNS
        table = _TableLayout(columns, [(each["key"], _format_problem(each)) for each in rows], width)
        yield table.header_line("BACKEND")
        for upstream in upstreams:
            if self.search and not upstream["matching"]:
                continue
            total = f"{_total_rate(upstream):.1f}" if has_figures else "-"
            unit = "TCP connections" if upstream["protocol"] == "tcp" else "requests"
            suffix = {"h2": " over HTTP/2", "fastcgi": " over FastCGI"}.get(upstream["protocol"] or "", "")
            suffix += f", {upstream['queue']} queued" if upstream["queue"] else ""
            suffix += ", panic mode: health status is ignored" if upstream["panic"] else ""
            if standby := upstream.get("served_by"):
                suffix += f", served by {standby['pool']}"
            yield Line(
                f"{upstream['name']}  {upstream['usable']} of {upstream['total']} usable,"
                f" {total} {unit}/s{suffix}",
                "head" if upstream["usable"] == upstream["total"] else "warn",
            )
            for backend in upstream["backends"]:
                text = table.format_row(backend["key"], backend, _format_problem(backend))
                yield Line(text, _backend_style(backend), (upstream["name"], backend["key"]))
            if (hidden := upstream["matching"] - len(upstream["backends"])) > 0:
                yield Line(f"  and {hidden} more: press / to search", "faint")

    def _select_next_member(self) -> None:
        members = self.overview["cluster"]["members"] if self.overview else []
        choices = [ALL_INSTANCES, *sorted(each["name"] for each in members)]
        following = choices.index(self.member) + 1 if self.member in choices else 0
        self.member = choices[following % len(choices)]

    def _upstreams(self) -> list[api.UpstreamRow]:
        return self.overview["upstreams"] if self.overview else []

    def _selected_backend(self) -> api.BackendRow | None:
        """Return the selected backend, or None if it no longer exists."""
        for upstream in self._upstreams():
            for each in upstream["backends"]:
                if (upstream["name"], each["key"]) == self.selected:
                    return each
        return None

    def _set_details_open(self, opened: bool) -> None:
        if opened and self.selected is None:
            self.message = "select a row with the arrow keys first"
            return
        self.details_open = opened

    def _block_or_unblock_request(self, key: str, client: str) -> ApiAction:
        path = api_path("v1", "clients", client, "block")
        if key == "b":
            return "PUT", path, None, f"{client} is blocked for an hour; its in-flight requests were aborted"
        return "DELETE", path, None, f"{client} is unblocked"

    def _handle_search_key(self, key: str) -> None:
        if key == "enter":
            self.searching = False
        elif key == ESCAPE:
            self.searching, self.search = False, ""
        elif key == "back":
            self.search = self.search[:-1]
        elif len(key) == 1 and key.isprintable():
            self.search += key

    def _move_selection(self, step: int) -> None:
        """Move the selection by `step` rows, keeping the detail view open if it was."""
        opened, self.details_open = self.details_open, False
        known = [line.row for line in self.body_lines(80) if line.row]
        self._set_details_open(opened)
        if not known:
            return
        index = known.index(self.selected) + step if self.selected in known else 0
        self.selected = known[max(0, min(index, len(known) - 1))]

    def _backend_request_for_key(self, key: str) -> ApiAction | None:
        row = self._selected_backend()
        if self.selected is None or row is None:
            self.message = "select a backend with the arrow keys first"
            return None
        upstream, name = self.selected
        path = api_path("v1", "upstreams", upstream, "backends", name)
        if key in "+-":
            weight = max(0, min(1000, row["weight"] + (1 if key == "+" else -1)))
            return "PATCH", path, {"weight": weight}, f"{name} has weight {weight}"
        if key == "d":
            return "PATCH", path, {"state": "draining"}, f"{name} is draining"
        return "PATCH", path, {"state": "active"}, f"{name} is active"


class _TableLayout[Row]:
    """Selects the columns that fit next to the names and the problem text."""

    def __init__(self, columns: Sequence[Column[Row]], rows: list[tuple[str, str]], width: int) -> None:
        longest = 2 + max([len(name) for name, _ in rows], default=0)
        reason = min(REASON_WIDTH_MAX, max([len(reason) for _, reason in rows], default=0))
        self._columns = list(columns)
        for column in sorted(columns, key=lambda each: each.drop_priority, reverse=True):
            # Long names are shortened before an essential column is dropped.
            names = longest if column.drop_priority > ESSENTIAL_PRIORITY else NAME_WIDTH_MIN
            if self._columns_width() + names + reason < width or not column.drop_priority:
                break
            self._columns.remove(column)
        self._name_width = max(NAME_WIDTH_MIN, min(longest, width - self._columns_width() - reason - 1))

    def header_line(self, first: str) -> Line:
        texts = [f"{each.title:{each.format_spec}}" for each in self._columns]
        return Line(" ".join((first.ljust(self._name_width), *texts)), "faint")

    def format_row(self, name: str, data: Row, reason: str) -> str:
        texts = [f"{each.get_value(data):{each.format_spec}}" for each in self._columns]
        fitted = f"  {_truncate_middle(name, self._name_width - 2)}".ljust(self._name_width)
        return " ".join((fitted, *texts, f" {reason}")).rstrip()

    def _columns_width(self) -> int:
        return sum(1 + int(each.format_spec[1:]) for each in self._columns)


def _problem_lines(overview: api.Overview) -> Iterator[Line]:
    """The screen is small, so show one problem of each kind."""
    lines: dict[tuple[str, ...], Line] = {}
    for each in overview["problems"]:
        kind, instances = each["kind"], each["instances"]
        if kind.startswith(SHOWN_ELSEWHERE) and instances in ([], [overview["name"]]):
            continue
        is_own_alarm = overview["name"] in instances and each["severity"] != "info"
        key = kind, *(each["subjects"] if kind == "requests-queued" else instances)
        lines.setdefault(key, Line(each["text"], "bad" if is_own_alarm else "warn"))
    yield from lines.values()


def _client_table_lines(clients: list[api.Client], width: int) -> Iterator[Line]:
    rows = [(each["client"], "blocked" if each["blocked"] else "") for each in clients]
    table = _TableLayout(CLIENT_COLUMNS, rows, width)
    yield table.header_line("CLIENT")
    for each, (name, blocked) in zip(clients, rows, strict=True):
        yield Line(table.format_row(name, each, blocked), "warn" if blocked else "", ("", name))


def _total_rate(rates: api.StatusRates) -> float:
    return rates["2xx"] + rates["3xx"] + rates["4xx"] + rates["5xx"]


def _truncate_middle(name: str, width: int) -> str:
    """Shorten a name in the middle, because host names can differ at either end."""
    if len(name) <= width:
        return name
    tail = (width - 1) // 2
    return f"{name[: width - 1 - tail]}~{name[len(name) - tail :]}"


def _format_problem(backend: api.BackendRow) -> str:
    """Return a backend's problem, or else how it differs from the other backends."""
    return backend["reason"] or "; ".join(backend["anomalies"].values())


def _backend_style(backend: api.BackendRow) -> str:
    if backend["replaced"]:
        return ""
    if backend["usable"]:
        return "warn" if backend["reason"] else "odd" if backend["anomalies"] else ""
    return "warn" if backend["state"] != "active" else "bad"


# Detail views


def _client_detail_lines(client: api.Client, width: int) -> Iterator[Line]:
    block = client["blocked"]
    until = f"until {format_utc(block['until'])} {format_actor(block['changed']['by'])}" if block else "no"
    yield from _key_value_lines(
        {
            "client": client["client"],
            "requests": f"{client['requests_per_s']:.1f}/s, {client['failures_per_s']:.1f}/s failing",
            "connections": str(client["connections"]),
            "blocked": until,
        },
        width,
    )


def _backend_detail_lines(
    upstream: str, row: api.BackendRow, details: api.Backend | None, width: int
) -> Iterator[Line]:
    check = details["last_check"] if details else None
    members = details.get("members", {}).items() if details else ()
    yield from _key_value_lines(
        {
            "upstream": upstream,
            "backend": row["key"],
            "address": row["address"],
            "state": format_backend_state_in_full(
                row, details["changed"] if details else None, details and details.get("set_by")
            ),
            "weight": f"{row['weight']}{', backup' if row['backup'] else ''}",
            "health": f"{row['health']}{', ejected' if row['ejected'] else ''}",
            "last check": f"{check['reason']}, at {format_utc(check['at'])}" if check else "",
            "problem": row["reason"],
            "anomalies": "; ".join(row["anomalies"].values()),
            "requests": f"{row['requests_per_s']:.1f}/s, {row['failures_per_s']:.1f}/s failing",
            "in flight": str(row["in_flight"]),
            "latency": f"p50 {format_ms(row['p50_ms'])}, p99 {format_ms(row['p99_ms'])}",
            "totals": ", ".join(f"{row[each]} {each}" for each in TOTAL_COUNTERS),
            "downtime": format_short_duration(row["down_s"]),
            **{
                f"seen by {name}": view.get("error") or format_backend_health_on_member(view)
                for name, view in members
            },
        },
        width,
    )


def _key_value_lines(fields: dict[str, str], width: int) -> Iterator[Line]:
    label_width = 2 + max(map(len, fields))
    for name, text in fields.items():
        if text:
            yield from _wrap_line(Line(f"{name:<{label_width}}{text}"), width, " " * label_width)


def _wrap_line(line: Line, width: int, indent: str = "  ") -> Iterator[Line]:
    """Wrap a long line, because the screen does not scroll horizontally."""
    for text in wrap(line.text, max(width - 1, NAME_WIDTH_MIN), subsequent_indent=indent):
        yield line._replace(text=text)
