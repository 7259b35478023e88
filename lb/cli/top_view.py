"""The layout and key handling of `lb top`, without any terminal I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from textwrap import wrap
from typing import Any, Final, NamedTuple

from lb.cli.admin_client import path_of
from lb.cli.backends import seen_by
from lb.cli.events import intent_of, whose
from lb.cli.output import milliseconds, span, utc_time

KEYS: Final = "enter details  d drain  e enable  x disable  + - weight  / find  c clients  q quit"
CLIENT_KEYS: Final = "enter details  b block for an hour  u unblock  c backends  q quit"
NAME_MIN: Final = 16
WHY_MAX: Final = 24  # Optional columns are dropped to fit names and this much of the problem text.
EVER: Final = "requests", "errors", "retries", "ejections"
ESCAPE: Final = "\x1b"

Plain = dict[str, Any]
Row = tuple[str, str]  # (upstream, backend key), or ("", client).
Act = tuple[str, str, Plain | None, str]  # (method, path, body, success message)


class Line(NamedTuple):
    """A screen line. `tone` is its style: good, warn, bad, odd, faint, head or ""."""

    text: str
    tone: str = ""
    row: Row | None = None


class Column(NamedTuple):
    """A table column. If space is short, the highest `rank` is dropped first; rank 0 never is."""

    title: str
    form: str
    rank: int
    show: Callable[[Plain], object]


COLUMNS: Final = (
    Column("STATE", "<8", 0, lambda each: each["state"]),
    Column("HEALTH", "<9", 2, lambda each: "ejected" if each["ejected"] else each["health"]),
    Column("WEIGHT", ">6", 5, lambda each: each["weight"]),
    Column("REQ/S", ">7", 0, lambda each: f"{each['requests_per_s']:.1f}"),
    Column("IN-FLIGHT", ">9", 6, lambda each: each["in_flight"]),
    Column("FAIL/S", ">6", 1, lambda each: f"{each['failures_per_s']:.1f}"),
    Column("P50", ">7", 4, lambda each: milliseconds(each["p50_ms"])),
    Column("P99", ">7", 3, lambda each: milliseconds(each["p99_ms"])),
)
CLIENT_COLUMNS: Final = (
    Column("REQ/S", ">7", 0, lambda each: f"{each['requests_per_s']:.1f}"),
    Column("FAIL/S", ">6", 0, lambda each: f"{each['failures_per_s']:.1f}"),
    Column("CONNECTIONS", ">11", 0, lambda each: each["connections"]),
)


@dataclass(slots=True)
class Screen:
    """The UI state. `press` updates it and returns any API request for the caller to send."""

    overview: Plain = field(default_factory=dict)
    chosen: Row | None = None
    find: str = ""
    finding: bool = False
    note: str = ""
    done: bool = False
    clients: list[Plain] | None = None  # Set only in the client view.
    opened: bool = False  # Whether the selected row's detail view is shown.
    details: Plain = field(default_factory=dict)  # The response for the path from `asks_for`.

    def lines(self, width: int) -> Iterator[Line]:
        """Yield the lines below the header."""
        row = self._row() if self.opened else None
        if self.clients is not None:
            yield from _client(row, width) if row else _clients(self.clients, width)
        elif row:
            yield from _backend(row, self.details, width)
        else:
            yield from self._backends(width)

    def head(self, width: int) -> Iterator[Line]:
        """Yield the header lines: instance status, traffic and alarms."""
        for line in self._head():
            yield from _folded(line, width)

    def _head(self) -> Iterator[Line]:
        told = self.overview
        if not told:
            yield Line("connecting")
            return
        state = "stopping" if told["stopping"] else "ready" if told["ready"] else "not ready"
        group = told["cluster"]
        leads = (
            "is the leader" if group["role"] == "leader" else f"leader {group['leader'] or 'none'}"
        )
        tone = "good" if told["ready"] and group["quorum"] else "bad"
        quorum = "" if group["quorum"] else ", no quorum: writes are refused"
        yield Line(f"{told['name']}  {state}  {leads}{quorum}  up {span(told['uptime_s'])}", tone)
        traffic = told["traffic"]
        total = sum(traffic[each] for each in ("2xx", "3xx", "4xx", "5xx"))
        http2 = f" ({traffic['http2']:.1f} over HTTP/2)" if traffic.get("http2") else ""
        kept = sum(route.get("kept", 0.0) for route in told.get("routes", ()))
        hits = f", {min(kept / total, 1):.0%} from the cache" if kept and total else ""
        yield Line(
            f"{total:.1f} requests/s{http2}{hits}  {traffic['4xx']:.1f} 4xx  {traffic['5xx']:.1f}"
            f" 5xx  p50 {milliseconds(traffic['p50_ms'])}  p99 {milliseconds(traffic['p99_ms'])} "
            f" {traffic['connections']} connections"
        )
        if failures := traffic.get("failures"):
            yield Line(failures, "warn")
        for alarm in told.get("alarms", ()):
            yield Line(alarm["text"], "bad")
        for text in told.get("elsewhere", ()):
            yield Line(text, "warn")

    def foot(self) -> Line:
        """Return the bottom line: the search prompt, the last message or the key help."""
        if self.finding:
            return Line(f"find: {self.find}_")
        keys = KEYS if self.clients is None else CLIENT_KEYS
        if self.opened:
            keys = keys.replace("enter details", "enter back")
        return Line(self.note, "head") if self.note else Line(keys, "faint")

    def asks_for(self) -> str:
        """Return the API path for the open backend's details, or "" if no fetch is needed."""
        if not self.opened or self.details or self.chosen is None or self.clients is not None:
            return ""
        upstream, key = self.chosen
        return path_of("v1", "upstreams", upstream, "backends", key)

    def press(self, key: str) -> Act | None:
        """Handle a key: a character, or `up`, `down`, `enter` or `back`."""
        self.note, self.details = "", {}
        if self.finding:
            self._type(key)
            return None
        match key:
            case "q":
                self.done = True
            case "enter" | "back" | "\x1b":
                self._open(key == "enter" and not self.opened)
            case "/" if self.clients is None:
                self._open(False)
                self.finding, self.find = True, ""
            case "up" | "k":
                self._move(-1)
            case "down" | "j":
                self._move(1)
            case "c":
                self._open(False)
                self.clients, self.chosen = ([] if self.clients is None else None), None
            case "b" | "u" if self.clients is not None and self.chosen:
                return self._steer_client(key, self.chosen[1])
            case "d" | "e" | "x" | "+" | "-" if self.clients is None:
                return self._act(key)
            case _:
                pass  # Ignore other keys.
        return None

    def _backends(self, width: int) -> Iterator[Line]:
        upstreams = self.overview.get("upstreams", ())
        rows = [each for upstream in upstreams for each in upstream["backends"]]
        table = _Layout(COLUMNS, [(each["key"], _trouble(each)) for each in rows], width)
        yield table.titles("BACKEND")
        for upstream in upstreams:
            if self.find and not upstream["found"]:
                continue
            total = sum(upstream[each] for each in ("2xx", "3xx", "4xx", "5xx"))
            more = " over HTTP/2" if upstream.get("protocol") == "h2" else ""
            more += f", {upstream['queue']} queued" if upstream["queue"] else ""
            more += ", panic mode: health status is ignored" if upstream["panic"] else ""
            yield Line(
                f"{upstream['name']}  {upstream['usable']} of {upstream['all']} usable,"
                f" {total:.1f} requests/s{more}",
                "head" if upstream["usable"] == upstream["all"] else "warn",
            )
            for backend in upstream["backends"]:
                text = table.row(backend["key"], backend, _trouble(backend))
                yield Line(text, _tone(backend), (upstream["name"], backend["key"]))
            if (left := upstream["found"] - len(upstream["backends"])) > 0:
                yield Line(f"  and {left} more: press / to search", "faint")

    def _row(self) -> Plain | None:
        """Return the selected row's data, or None if it no longer exists."""
        if self.clients is not None:
            return next(
                (each for each in self.clients if ("", each["client"]) == self.chosen), None
            )
        for upstream in self.overview.get("upstreams", ()):
            for each in upstream["backends"]:
                if (upstream["name"], each["key"]) == self.chosen:
                    return {"upstream": upstream["name"], **each}
        return None

    def _open(self, opened: bool) -> None:
        if opened and self.chosen is None:
            self.note = "select a row with the arrow keys first"
            return
        self.opened = opened

    def _steer_client(self, key: str, client: str) -> Act:
        path = path_of("v1", "clients", client, "block")
        if key == "b":
            return (
                "PUT",
                path,
                None,
                f"{client} is blocked for an hour; its in-flight requests were aborted",
            )
        return "DELETE", path, None, f"{client} is unblocked"

    def _type(self, key: str) -> None:
        if key == "enter":
            self.finding = False
        elif key == ESCAPE:
            self.finding, self.find = False, ""
        elif key == "back":
            self.find = self.find[:-1]
        elif len(key) == 1 and key.isprintable():
            self.find += key

    def _move(self, step: int) -> None:
        """Move the selection by `step` rows, keeping the detail view open if it was."""
        opened, self.opened = self.opened, False
        known = [line.row for line in self.lines(80) if line.row]
        self._open(opened)
        if not known:
            return
        at = known.index(self.chosen) + step if self.chosen in known else 0
        self.chosen = known[max(0, min(at, len(known) - 1))]

    def _act(self, key: str) -> Act | None:
        row = self._row()
        if self.chosen is None or row is None:
            self.note = "select a backend with the arrow keys first"
            return None
        upstream, name = self.chosen
        path = path_of("v1", "upstreams", upstream, "backends", name)
        if key in "+-":
            weight = max(0, min(1000, row["weight"] + (1 if key == "+" else -1)))
            return "PATCH", path, {"weight": weight}, f"{name} has weight {weight}"
        state, done = {
            "d": ("draining", "is draining"),
            "e": ("active", "is active"),
            "x": ("disabled", "is disabled"),
        }[key]
        return "PATCH", path, {"state": state}, f"{name} {done}"


class _Layout:
    """Selects the columns that fit next to the names and the problem text."""

    def __init__(self, columns: Sequence[Column], rows: list[tuple[str, str]], width: int) -> None:
        longest = 2 + max([len(name) for name, _ in rows], default=0)
        why = min(WHY_MAX, max([len(why) for _, why in rows], default=0))
        self._columns = list(columns)
        for column in sorted(columns, key=lambda each: each.rank, reverse=True):
            if self._taken() + longest + why < width or not column.rank:
                break
            self._columns.remove(column)
        self._name = max(NAME_MIN, min(longest, width - self._taken() - why - 1))

    def titles(self, first: str) -> Line:
        texts = [f"{each.title:{each.form}}" for each in self._columns]
        return Line(" ".join((first.ljust(self._name), *texts)), "faint")

    def row(self, name: str, plain: Plain, why: str) -> str:
        texts = [f"{each.show(plain):{each.form}}" for each in self._columns]
        fitted = f"  {_fitted(name, self._name - 2)}".ljust(self._name)
        return " ".join((fitted, *texts, f" {why}")).rstrip()

    def _taken(self) -> int:
        return sum(1 + int(each.form[1:]) for each in self._columns)


def _clients(clients: list[Plain], width: int) -> Iterator[Line]:
    rows = [(each["client"], "blocked" if each["blocked"] else "") for each in clients]
    table = _Layout(CLIENT_COLUMNS, rows, width)
    yield table.titles("CLIENT")
    for each, (name, blocked) in zip(clients, rows, strict=True):
        yield Line(table.row(name, each, blocked), "warn" if blocked else "", ("", name))


def _fitted(name: str, width: int) -> str:
    """Shorten a name in the middle, because host names can differ at either end."""
    if len(name) <= width:
        return name
    tail = (width - 1) // 2
    return f"{name[: width - 1 - tail]}~{name[len(name) - tail :]}"


def _trouble(backend: Plain) -> str:
    """Return a backend's problem, or else how it differs from the other backends."""
    return backend["reason"] or "; ".join(backend.get("unlike", {}).values())


def _tone(backend: Plain) -> str:
    if backend["usable"]:
        return "warn" if backend["reason"] else "odd" if backend.get("unlike") else ""
    return "warn" if backend["state"] != "active" else "bad"


# Detail views


def _client(client: Plain, width: int) -> Iterator[Line]:
    block = client["blocked"]
    until = f"until {utc_time(block['until'])} {whose(block['changed']['by'])}" if block else "no"
    yield from _facts(
        {
            "client": client["client"],
            "requests": f"{client['requests_per_s']:.1f}/s,"
            f" {client['failures_per_s']:.1f}/s failing",
            "connections": str(client["connections"]),
            "blocked": until,
        },
        width,
    )


def _backend(row: Plain, more: Plain, width: int) -> Iterator[Line]:
    check = more.get("last_check")
    members = more.get("members", {}).items()
    yield from _facts(
        {
            "upstream": row["upstream"],
            "backend": row["key"],
            "address": row["address"],
            "state": intent_of(more or row),
            "weight": f"{row['weight']}{', backup' if row['backup'] else ''}",
            "health": f"{row['health']}{', ejected' if row['ejected'] else ''}",
            "last check": f"{check['reason']}, at {utc_time(check['at'])}" if check else "",
            "problem": row["reason"],
            "anomalies": "; ".join(row.get("unlike", {}).values()),
            "requests": f"{row['requests_per_s']:.1f}/s, {row['failures_per_s']:.1f}/s failing",
            "in flight": str(row["in_flight"]),
            "latency": f"p50 {milliseconds(row['p50_ms'])}, p99 {milliseconds(row['p99_ms'])}",
            "totals": ", ".join(f"{row[each]} {each}" for each in EVER),
            "downtime": span(row["down_s"]),
            **{f"seen by {name}": said.get("error") or seen_by(said) for name, said in members},
        },
        width,
    )


def _facts(facts: dict[str, str], width: int) -> Iterator[Line]:
    names = 2 + max(map(len, facts))
    for name, text in facts.items():
        if text:
            yield from _folded(Line(f"{name:<{names}}{text}"), width, " " * names)


def _folded(line: Line, width: int, indent: str = "  ") -> Iterator[Line]:
    """Wrap a long line, because the screen does not scroll horizontally."""
    for text in wrap(line.text, max(width - 1, NAME_MIN), subsequent_indent=indent):
        yield line._replace(text=text)
