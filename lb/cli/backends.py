"""`lb upstream` and `lb backend`: inspect and change backends at runtime, without a reload."""

from __future__ import annotations

import json
from math import inf
from time import monotonic
from typing import Any, ClassVar, Final

import click

from lb.cli.admin_client import Admin, Answer, ProblemError, find_admin, path_of, write
from lb.cli.completion import backend_names, upstream_names
from lb.cli.events import intent_of
from lb.cli.lifecycle import wait_for
from lb.cli.options import admin_options, all_of, note_option, output_option, query
from lb.cli.output import answer, milliseconds, print_json, print_table, put, say, wants_json
from lb.cli.param_types import DURATION, DURATION_OR_ALL, LABEL, in_units
from lb.cli.root import CommandGroup
from lb.errors import OperatorError, UsageError

HEADERS = (
    "BACKEND",
    "ADDRESS",
    "WEIGHT",
    "STATE",
    "HEALTH",
    "IN-FLIGHT",
    "REQUESTS",
    "ERRORS",
    "P50",
    "P99",
    "SOURCE",
    "REASON",
)


AWAY: Final = "possibly some requests (no response)"
# After this, an unresponsive member counts as down and cannot block a deploy.
AWAY_SECONDS: Final = 5.0
COUNTED_SECONDS: Final = 0.5  # Workers report in-flight counts only a few times per second.
PERHAPS: Final = "possibly some requests"  # For a member that has not applied the drain yet.


class BackendGroup(CommandGroup):
    """The `lb backend` group, with hints for command names that users often try."""

    MEANT: ClassVar[dict[str, str]] = {
        "show": "backend list",
        "weight": "backend set",
        "undrain": "backend enable",
        "ready": "backend enable",
        "maint": "backend disable",
        "delete": "backend remove",
        "del": "backend remove",
        "rm": "backend remove",
        "up": "backend force up",
        "down": "backend force down",
    }
    NEVER_GUESSED: ClassVar[frozenset[str]] = frozenset({"remove"})


@click.group(cls=CommandGroup)
def upstream() -> None:
    """List, show, export or remove upstreams.

    \b
    Examples:
      lb upstream list
      lb upstream show app
    """


@click.group(cls=BackendGroup)
def backend() -> None:
    """Add, change, drain or remove backends at runtime.

    Changes apply to all instances of the cluster and need no reload. In these commands, ADDRESS is
    the backend's name if it has one, and otherwise its address.

    \b
    Examples:
      lb backend add app 10.0.0.4:8080
      lb backend drain app 10.0.0.4:8080 --wait 60s
    """


read_options = all_of(
    admin_options,
    output_option,
    click.option(
        "--view",
        type=click.Choice(["cluster"]),
        help="Show each backend's health as seen by each cluster member.",
    ),
    click.option(
        "--consistent",
        is_flag=True,
        help=(
            "Read the cluster's latest committed state instead of this instance's copy. This"
            " requires a quorum."
        ),
    ),
)
wait_option = query(
    "--wait",
    type=click.Choice(["all"]),
    help=(
        "With `--wait all` ('all' is the only value), wait until all live cluster members have"
        " applied the change, and report any that have not."
    ),
)
for_option = query(
    "--for", type=DURATION, help="Revert the change automatically after this duration, such as 30m."
)
write_options = all_of(
    admin_options,
    output_option,
    query(
        "--force",
        is_flag=True,
        help="Apply the change even if it leaves an upstream without an active backend.",
    ),
    query(
        "--idempotency-key",
        metavar="KEY",
        help=(
            "Unique key that makes retries safe: repeating the command with the same key applies"
            " the change only once."
        ),
    ),
    query(
        "--if-match",
        metavar="REVISION",
        help="Apply the change only if the target has not changed since this revision (the "
        "change number that write commands print).",
    ),
    note_option,
)


@upstream.command("list")
@admin_options
@output_option
def list_upstreams() -> None:
    """List all upstreams with their backend and request counts.

    \b
    Examples:
      lb upstream list
    """
    plain = find_admin().get("/v1/upstreams").plain
    rows = []
    for each in plain["upstreams"]:
        backends = each["backends"]
        active = sum(b["state"] == "active" for b in backends)
        usable = sum(b["usable"] for b in backends)
        requests = sum(b["requests"] for b in backends)
        counts = (len(backends), active, usable, each["revision"], requests)
        rows.append((each["name"], each["balance"] or "-", *map(str, counts)))
    headers = ("UPSTREAM", "BALANCE", "BACKENDS", "ACTIVE", "USABLE", "REVISION", "REQUESTS")
    answer(plain, lambda: print_table(headers, rows))


@upstream.command()
@read_options
@click.argument("upstream", required=False, shell_complete=upstream_names)
def show(upstream: str | None, consistent: bool, view: str | None) -> None:
    """Show the backends of one upstream, or of all upstreams.

    `lb backend list` and `lb upstream show` are the same command.

    \b
    Examples:
      lb upstream show app
      lb backend list
      lb backend list app --view cluster
    """
    path = path_of("v1", "upstreams", *([upstream] if upstream else []))
    plain = find_admin().get(path, consistent=consistent, view=view).plain
    answer(plain, lambda: (_print_upstream if upstream else _print_upstreams)(plain, view))


backend.add_command(show, "list")


def _print_upstreams(plain: dict[str, Any], view: str | None) -> None:
    for each in plain["upstreams"]:
        put(f"{each['name']}:")
        _print_upstream(each, view)


def _print_upstream(plain: dict[str, Any], view: str | None) -> None:
    if plain["panic"]:
        say("panic mode: too few backends are healthy, so health status is ignored")
    if view:
        _print_members(plain)
    else:
        width = len(HEADERS) - (not any(each["reason"] for each in plain["backends"]))
        print_table(HEADERS[:width], [_row(each)[:width] for each in plain["backends"]])
    for each in plain["backends"]:
        if each.get("changed") and (each["state"] != "active" or each.get("until")):
            say(f"{each['name'] or each['address']} is {intent_of(each)}")
    for each in plain["leaving"]:
        say(f"being removed: {each['address']}, {each['in_flight']} requests in flight")


@upstream.command()
@admin_options
@output_option
@click.argument("upstream", shell_complete=upstream_names)
def export(upstream: str) -> None:
    """Print an upstream's current backends as TOML for the config file.

    Backend states such as "draining" are not exported.

    \b
    Examples:
      lb upstream export app
    """
    plain = find_admin().get(path_of("v1", "upstreams", upstream)).plain
    entries = []
    for each in plain["backends"]:
        said: dict[str, Any] = {"address": each["address"]}
        said |= {"name": each["name"]} if each["name"] else {}
        said |= {"weight": each["weight"]} if each["weight"] != 1 else {}
        said |= {"backup": True} if each["backup"] else {}
        entries.append(said)
    if wants_json():
        print_json({"upstream": upstream, "backends": entries})
        return
    put(f"[upstream.{_toml_key(upstream)}]")
    put("backends = [")
    for said in entries:
        fields = ", ".join(f"{key} = {json.dumps(value)}" for key, value in said.items())
        put(f"  {{ {fields} }},")
    put("]")
    for each in plain["backends"]:
        if each["state"] != "active":
            say(f"{each['name'] or each['address']} is {each['state']}; the state is not exported")


@upstream.command("remove")
@write_options
@click.argument("upstream", shell_complete=upstream_names)
def remove_upstream(upstream: str) -> None:
    """Remove an upstream that is no longer in any config file.

    \b
    Examples:
      lb upstream remove old-app
    """
    tell(write("DELETE", path_of("v1", "upstreams", upstream)), f"removed upstream {upstream}")


@backend.command()
@write_options
@wait_option
@click.option(
    "--ttl",
    type=DURATION,
    help=(
        "Time to live, such as 15s. The backend is removed unless its registration "
        "(lease) is renewed within this time."
    ),
)
@click.option(
    "--weight",
    type=click.IntRange(0, 1000),
    help="Relative share of the upstream's traffic. Defaults to 1.",
)
@click.option(
    "--backup",
    is_flag=True,
    default=None,
    help="Use the backend only when no primary backend is available.",
)
@click.option(
    "--name",
    help=(
        "Stable name that identifies the backend in commands, API URLs, metrics and hashing."
        " Defaults to the address."
    ),
)
@click.option(
    "--state",
    type=click.Choice(["active", "draining", "disabled"]),
    help="State of the backend. A new backend is active by default.",
)
@click.option(
    "--label",
    "labels",
    type=LABEL,
    multiple=True,
    help="Label, written as key=value. Can be repeated.",
)
@click.option("--new", is_flag=True, help="Fail if the backend already exists.")
@click.argument("upstream", shell_complete=upstream_names)
@click.argument("address", shell_complete=backend_names)
def add(upstream: str, address: str, name: str | None, new: bool, **words: Any) -> None:
    """Add a backend to an upstream.

    If the backend already exists, its settings are replaced.

    \b
    Examples:
      lb backend add app 10.0.0.4:8080
      lb backend add app 10.0.0.5:8080 --name web-2 --weight 2 --wait all
    """
    body = _said(words)
    if name:
        body["address"] = address
    headers = {"If-None-Match": "*"} if new else {}
    written = write("PUT", _path(upstream, name or address), body, headers=headers)
    done = "added" if written.status == 201 else "updated existing backend"
    tell(written, f"{done} {name or address}")


@backend.command("set")
@write_options
@for_option
@wait_option
@click.option(
    "--ttl",
    type=DURATION,
    help=(
        "Time to live, such as 15s. The backend is removed unless its registration "
        "(lease) is renewed within this time."
    ),
)
@click.option(
    "--weight", type=click.IntRange(0, 1000), help="Relative share of the upstream's traffic."
)
@click.option(
    "--backup/--no-backup",
    default=None,
    help="Use the backend only when no primary backend is available.",
)
@click.option(
    "--address", "moved", metavar="ADDRESS", help="New address for a backend that has a name."
)
@click.option(
    "--label",
    "labels",
    type=LABEL,
    multiple=True,
    help="Label to set, written as key=value. Use key= to remove a label. Can be repeated.",
)
@click.argument("upstream", shell_complete=upstream_names)
@click.argument("address", shell_complete=backend_names)
def set_(upstream: str, address: str, moved: str | None, **words: Any) -> None:
    """Change a backend's weight, address or other settings.

    Settings that you do not specify are not changed. ADDRESS is the backend's name or address.

    \b
    Examples:
      lb backend set app web-2 --weight 5
      lb backend set app web-2 --weight 1 --for 30m
    """
    body = _said(words) | ({"address": moved} if moved else {})
    if not body:
        raise UsageError(
            "nothing to set: no backend setting was given",
            "add --weight, --backup, --address, --ttl or --label",
        )
    tell(write("PATCH", _path(upstream, address), body), f"changed {address}")


@backend.command()
@write_options
@for_option
@click.option(
    "--wait",
    type=DURATION_OR_ALL,
    help=(
        "Wait up to DURATION until no instance has requests in flight to the backend. With 'all',"
        " wait only until all live members have applied the change."
    ),
    metavar="DURATION|all",
)
@click.argument("upstream", shell_complete=upstream_names)
@click.argument("address", shell_complete=backend_names)
def drain(upstream: str, address: str, wait: float | str | None) -> None:
    """Stop sending new requests to a backend, and let in-flight requests finish.

    ADDRESS is the backend's name or address. To undo this, use `lb backend enable`.

    \b
    Examples:
      lb backend drain app 10.0.0.4:8080 --wait 60s
      lb backend drain app web-2 --for 30m --note "kernel update"
    """
    everywhere = "all" if wait == "all" else None
    written = _set_state(upstream, address, "draining", wait=everywhere)
    tell(written, f"draining {address}")
    if isinstance(wait, float):
        _wait_drained(find_admin(), upstream, address, wait, written.plain["revision"])


@backend.command()
@write_options
@for_option
@wait_option
@click.argument("upstream", shell_complete=upstream_names)
@click.argument("address", shell_complete=backend_names)
def enable(upstream: str, address: str) -> None:
    """Resume sending requests to a drained or disabled backend.

    ADDRESS is the backend's name or address.

    \b
    Examples:
      lb backend enable app 10.0.0.4:8080
    """
    tell(_set_state(upstream, address, "active"), f"enabled {address}")


@backend.command()
@write_options
@for_option
@wait_option
@click.argument("upstream", shell_complete=upstream_names)
@click.argument("address", shell_complete=backend_names)
def disable(upstream: str, address: str) -> None:
    """Stop sending any requests to a backend, without removing it.

    The proxy treats disabled and drained backends alike: neither gets new requests, and
    in-flight requests have the same time to finish. The state only records the operator's intent.

    ADDRESS is the backend's name or address. To undo this, use `lb backend enable`.

    \b
    Examples:
      lb backend disable app 10.0.0.4:8080 --note "disk failure"
    """
    tell(_set_state(upstream, address, "disabled"), f"disabled {address}")


@backend.command()
@write_options
@wait_option
@query("--now", is_flag=True, help="Abort the backend's in-flight requests.")
@click.argument("upstream", shell_complete=upstream_names)
@click.argument("address", shell_complete=backend_names)
def remove(upstream: str, address: str) -> None:
    """Remove a backend from an upstream.

    ADDRESS is the backend's name or address. In-flight requests are allowed to finish unless you
    use --now.

    \b
    Examples:
      lb backend remove app 10.0.0.4:8080
    """
    tell(write("DELETE", _path(upstream, address)), f"removed {address}")


@backend.command()
@admin_options
@output_option
@note_option
@click.argument("to", metavar="up|down|auto", type=click.Choice(["up", "down", "auto"]))
@click.argument("upstream", shell_complete=upstream_names)
@click.argument("address", shell_complete=backend_names)
def force(to: str, upstream: str, address: str) -> None:
    """Force a backend up or down on this instance only.

    The override takes precedence over health checks and over the backend's state in the cluster. It
    works without a quorum, is not replicated, and is lost on restart. Use "auto" to clear it.

    \b
    Examples:
      lb backend force down app 10.0.0.4:8080
      lb backend force auto app 10.0.0.4:8080
    """
    plain = write("POST", f"{_path(upstream, address)}/force", {"to": to}).plain
    where = f"on instance {plain['member']} only"
    done = f"{address} is forced {to} {where}; to undo, use `lb backend force auto`"
    if to == "auto":
        done = f"{address} is no longer forced on instance {plain['member']}"
    answer(plain, done)


def _set_state(upstream: str, address: str, state: str, **more: Any) -> Answer:
    try:
        return write("PATCH", _path(upstream, address), {"state": state}, **more)
    except ProblemError as error:
        if error.code == "no-quorum":
            to = "up" if state == "active" else "down"
            force = (
                f"`lb backend force {to} {upstream} {address}` works without a quorum, on one"
                " instance"
            )
            error.hint = "; ".join(filter(None, (error.hint, force)))
        raise


def tell(written: Answer, done: str) -> None:
    """Print the result of a write, and report instances that have not applied it yet."""
    plain = written.plain
    answer(plain, f"{done} (revision {plain['revision']})", lambda: _say_who_is_behind(plain))


def _say_who_is_behind(plain: dict[str, Any]) -> None:
    if behind := plain.get("behind"):
        say(
            f"committed, but not yet applied by all workers of these instances: {', '.join(behind)}"
        )
    if unreachable := plain.get("unreachable"):
        say(f"committed, but these instances are unreachable: {', '.join(unreachable)}")
    if behind or unreachable:
        return
    own = plain.get("backend") or {}
    if "expires" in own and own["reason"]:  # The response format for register tokens.
        say(f"the backend receives no traffic: {own['reason']}")
    elif not plain["routed"]:
        say("committed, but not yet applied by all workers; run `lb status` to see why")


def _wait_drained(
    instance: Admin, upstream: str, address: str, seconds: float, revision: int
) -> None:
    """Wait until every reachable member has applied the drain and has no request in flight."""
    shown: dict[str, str] = {}
    calm_since = inf

    def drained() -> bool:
        nonlocal calm_since
        left = _left(instance, upstream, address, revision)
        for member, what in left.items():
            if what not in (PERHAPS, AWAY, shown.get(member)):
                say(f"{address}: {what} left on {member}")
        shown.clear()
        shown.update(left)
        now = monotonic()
        calm_since = inf if {*left.values()} - {AWAY} else min(calm_since, now)
        return now - calm_since >= (AWAY_SECONDS if left else COUNTED_SECONDS)

    if not wait_for(drained, max(seconds, 2 * COUNTED_SECONDS)) and shown:
        places = ", ".join(f"{what} on {member}" for member, what in shown.items())
        hint = "wait longer, or abort the requests with `lb backend remove --now`"
        if {PERHAPS, AWAY} & {*shown.values()}:
            hint = (
                "instances that have not confirmed the drain may still send requests; see `lb"
                " cluster status`"
            )
        raise OperatorError(f"{address} is not drained after {seconds:g} s: {places}", hint)
    unasked = f"; unreachable instances were not checked: {', '.join(shown)}" if shown else ""
    say(f"{address} has no requests left{unasked}")


def _left(instance: Admin, upstream: str, address: str, revision: int) -> dict[str, str]:
    """Describe a backend's remaining requests by instance. One behind `revision` may send more."""
    plain = instance.get(_path(upstream, address), view="cluster").plain
    left, alone = {}, {**plain, "revision": revision}
    for name, each in (plain.get("members") or {"this instance": alone}).items():
        if each.get("in_flight"):
            left[name] = _requests(int(each["in_flight"]))
        elif "in_flight" not in each:
            left[name] = AWAY
        elif each["revision"] < revision:
            left[name] = PERHAPS
    return left


def _requests(count: int) -> str:
    return "1 request" if count == 1 else f"{count} requests"


def _path(upstream: str, address: str) -> str:
    return path_of("v1", "upstreams", upstream, "backends", address)


def _said(words: dict[str, Any]) -> dict[str, Any]:
    """Return the backend fields that the options set, omitting options that were not given."""
    fields = ("weight", "backup", "state")
    said = {name: words[name] for name in fields if words.get(name) is not None}
    said |= {"ttl": in_units(words["ttl"])} if words.get("ttl") is not None else {}
    return said | ({"labels": dict(words["labels"])} if words["labels"] else {})


def how_it_is(each: dict[str, Any]) -> str:
    """Return a backend's health for display. Being forced or ejected takes precedence."""
    if each.get("forced"):
        return f"forced {each['forced']}"
    return "ejected" if each.get("ejected") else str(each["health"])


def _row(each: dict[str, Any]) -> tuple[str, ...]:
    latency = each["latency_ms"]
    return (
        each["name"] or each["address"],
        each["address"],
        f"{each['weight']}{' backup' if each['backup'] else ''}",
        each["state"],
        how_it_is(each),
        str(each["in_flight"]),
        str(each["requests"]),
        str(each["errors"]),
        milliseconds(latency["p50"]),
        milliseconds(latency["p99"]),
        each["source"],
        each["reason"],
    )


def _print_members(plain: dict[str, Any]) -> None:
    """Print each member's view of each backend, and list unresponsive or lagging members."""
    members: dict[str, dict[str, Any]] = plain["members"]
    headers = ("BACKEND", "WEIGHT", "STATE", *members)
    rows = []
    for each in plain["backends"]:
        key = each["name"] or each["address"]
        seen = [seen_by(said.get("backends", {}).get(key)) for said in members.values()]
        rows.append((key, str(each["weight"]), each["state"], *seen))
    print_table(headers, rows)
    for name, said in members.items():
        if "error" in said:
            say(f"{name}: {said['error']}")
        elif said["revision"] < plain["revision"]:
            say(
                f"{name} is still at revision {said['revision']}; this listing is from revision"
                f" {plain['revision']}"
            )


def seen_by(said: dict[str, Any] | None) -> str:
    """Format one member's view of a backend."""
    if not said or not said.get("health"):
        return "-"
    how = said["health"] if said["usable"] else f"unusable: {said['reason']}"
    return f"{how}, {said['in_flight']} in flight" if said["in_flight"] else how


def _toml_key(name: str) -> str:
    bare = all(letter.isalnum() or letter in "_-" for letter in name)
    return name if bare else json.dumps(name)
