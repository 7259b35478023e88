"""Commands for the running instance: `status`, `reload` and `stop`."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import Any

import click

from lb.cli.admin_client import Admin, ProblemError, UnreachableError, find_admin, write
from lb.cli.cluster_status import alarms, in_short
from lb.cli.events import intent_of, now, told_of
from lb.cli.options import admin_options, note_option, output_option, query
from lb.cli.output import answer, colour, milliseconds, put, say, span, wants_json
from lb.cli.param_types import DURATION, in_units
from lb.errors import OperatorError, UsageError

LOOK_SECONDS = 0.1  # Polling interval.
LOOK_SECONDS_MAX = 2.0  # Timeout of one polling request.
STOP_MARGIN = 10.0  # Extra seconds allowed for a stop, beyond the grace and drain periods.
READY_SECONDS = 60.0
RELOAD_SECONDS_MAX = 60.0  # Covers the separate timeouts for parsing, binding, DNS and workers.
CHECKED_SECONDS = 1.5  # After a reload, wait this long for new backends' first health checks.
BACK = "; to restore the previous config, run `lb reload --undo`"
ELSEWHERE_MAX = 6  # Maximum number of lines about other members.
BACKENDS_NAMED_MAX = 10  # Maximum number of problem backends listed; the rest are counted.
CERTIFICATES_NAMED_MAX = 10  # Likewise. Hundreds of domains may have moved elsewhere.


@click.command()
@admin_options
@output_option
@click.option(
    "--wait",
    metavar="ready",
    type=click.Choice(["ready"]),
    help="Wait up to DURATION (default: 60s) until the instance is ready.",
)
@click.argument("within", metavar="[DURATION]", type=DURATION, required=False)
def status(wait: str | None, within: float | None) -> None:
    """Show the status of the instance, or wait until it is ready.

    Shows readiness, config, workers, cluster state, traffic, and any backends with problems. The
    exit status is 1 if the instance is not ready.

    \b
    Examples:
      lb status
      lb status --wait ready 60s
    """
    if within is not None and wait is None:
        raise UsageError(
            "a duration requires --wait ready", "for example: lb status --wait ready 60s"
        )
    instance = find_admin()
    if wait:
        wait_until_ready(instance, READY_SECONDS if within is None else within)
    plain = instance.get("/v1/status").plain
    answer(
        plain,
        lambda: _print_status(plain, instance.get("/v1/upstreams").plain["upstreams"]),
        status=0 if plain["ready"] else 1,
    )


@click.command()
@admin_options
@output_option
@query("--dry-run", expose=True, is_flag=True, help="Show what would change without applying it.")
@query(
    "--undo",
    expose=True,
    is_flag=True,
    help="Restore the config that was active before the last reload.",
)
@query(
    "--force",
    is_flag=True,
    help="Reload even if that leaves an upstream without an active backend.",
)
@note_option
def reload(dry_run: bool, undo: bool) -> None:
    """Reload the config file without dropping requests.

    If the file is invalid, the errors are reported and the running config stays active.

    To revert a reload, use --undo, which restores the previous config and its backends. It does not
    change the file, so fix the file before the next reload or restart.

    \b
    Examples:
      lb reload --dry-run
      lb reload
      lb reload --undo
    """
    try:
        plain = write("POST", "/v1/config/reload", seconds=RELOAD_SECONDS_MAX).plain
    except ProblemError as error:
        if error.status == 422:
            answer(error.problem)
        raise
    answer(plain, lambda: print_reload(plain, dry_run))
    if plain.get("changed") and not dry_run and not wants_json():
        _say_what_is_down(find_admin(), "" if undo else BACK)
    if undo and not dry_run:
        say("the config file was not changed: fix it before the next reload or restart")
    click.get_current_context().exit(5 if plain.get("refused") else 0)


@click.command()
@admin_options
@output_option
@click.option(
    "--drain",
    type=DURATION,
    help="Maximum time to wait for in-flight requests. Defaults to node.drain_timeout.",
)
@click.option(
    "--no-wait",
    is_flag=True,
    help="Return immediately instead of waiting for the instance to exit.",
)
def stop(drain: float | None, no_wait: bool) -> None:
    """Shut down the instance gracefully.

    The instance fails its readiness check, stops accepting connections, finishes in-flight
    requests, and exits.

    \b
    Examples:
      lb stop
      lb stop --drain 10s
    """
    instance = find_admin()
    body = {} if drain is None else {"drain": in_units(drain)}
    plain = instance.ask("POST", "/v1/stop", body).plain
    answer(plain)
    if no_wait:
        return
    # Just after an upgrade, the previous version drains first, so allow for two drains.
    seconds = plain["grace_s"] + 2 * plain["drain_s"] + STOP_MARGIN
    if not wait_for(lambda: _is_gone(instance, plain["pid"]), seconds):
        raise OperatorError(f"the instance is still running after {seconds:.0f} s", "check its log")
    say("stopped")


def wait_until_ready(instance: Admin, seconds: float) -> None:
    """Wait until the instance is ready. Retry connection errors, because it may be starting."""
    last = ["the instance does not respond"]
    unreachable: list[UnreachableError] = []

    def ready() -> bool:
        try:
            is_ready, last[0] = instance.readiness(max(1.0, min(5.0, seconds)))
        except UnreachableError as error:
            unreachable[:] = [error]
            return False
        unreachable.clear()
        return is_ready

    if not wait_for(ready, seconds):
        if unreachable:
            raise unreachable[0]
        raise OperatorError(f"not ready after {seconds:g} s: {last[0]}")


def wait_for(reached: Callable[[], bool], seconds: float) -> bool:
    """Poll until `reached` returns True. Return False on timeout."""
    deadline = time.monotonic() + seconds
    while not reached():
        if time.monotonic() >= deadline:
            return False
        time.sleep(LOOK_SECONDS)
    return True


def print_changes(plain: dict[str, Any]) -> None:
    """Print the differences between two configs, or between a config and the live state."""
    for line in plain.get("changed", []):
        put(line)
    for line in plain.get("needs_restart", []):
        put(f"{line} (needs a restart)")
    for line in plain.get("live", []):
        put(line)


def print_reload(plain: dict[str, Any], dry_run: bool) -> None:
    """Print the result of a reload or sync, or of its dry run."""
    print_changes(plain)
    for line in plain.get("warnings", []):
        say(f"warning: {line}")
    for each in plain.get("stale", []):
        say(
            f"{each['upstream']}: {each['backend']} was skipped because this config file "
            "is older than the cluster's backend list (stale-file)"
        )
    for each in plain.get("differs", []):
        say(
            f"{each['upstream']}: {each['backend']} differs from the cluster's backend "
            "list, which takes precedence the first time that an instance loads a config "
            "file; to apply the file, run `lb config sync`"
        )
    for each in plain.get("refused", []):
        say(f"refused: {each['upstream']} keeps its backends: {each.get('detail', each['reason'])}")
    if pending := plain.get("pending"):
        say(f"pending: backends of {', '.join(pending['upstreams'])}: {pending['reason']}")
    done = "done" if plain.get("changed") else "done, nothing changed in the config"
    if plain.get("refused"):
        done = "done, except for the refused changes"
    say("nothing was changed: this was a dry run" if dry_run else done)


def _say_what_is_down(instance: Admin, back: str) -> None:
    """Warn about upstreams without a usable backend, which the operator might not notice."""
    upstreams: list[dict[str, Any]] = []

    def checked() -> bool:
        upstreams[:] = instance.get("/v1/upstreams").plain["upstreams"]
        return all(b["health"] != "checking" for each in upstreams for b in each["backends"])

    with suppress(OperatorError):  # The reload succeeded, but may have revoked our access.
        wait_for(checked, CHECKED_SECONDS)
    for each in upstreams:
        if (
            each["configured"]
            and each["backends"]
            and not any(b["usable"] for b in each["backends"])
        ):
            say(f"warning: {each['name']} has no usable backend now (see `lb status`){back}")


def _is_gone(instance: Admin, pid: int) -> bool:
    """Return whether the admin address is unreachable and the process has exited."""
    try:
        # Avoid /readyz, because readiness probes make a stop wait for `node.shutdown_delay`.
        instance.ask("GET", "/livez", seconds=LOOK_SECONDS_MAX)
    except UnreachableError:
        return not runs_here(pid)
    except ProblemError:
        pass  # An error response means that it is still running.
    return False


def runs_here(pid: int) -> bool:
    """
    Return whether `pid` is an `lb run` process on this machine.

    The PID of a remote or containerized instance may belong to an unrelated local process.
    """
    try:
        words = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
    except OSError:
        return False
    return b"run" in words and any(word.endswith((b"/lb", b"lb.cli")) for word in words)


def _print_status(plain: dict[str, Any], upstreams: list[dict[str, Any]]) -> None:
    state = "stopping" if plain["stopping"] else "ready" if plain["ready"] else "not ready"
    put(
        f"{plain['name']}  {colour(state)}  version {plain['version']}  up"
        f" {span(plain['uptime_s'])}"
    )
    if plain["not_ready_reason"]:
        put(f"  not ready: {plain['not_ready_reason']}")
    _print_config(plain)
    up = sum(worker["up"] for worker in plain["workers"])
    restarts = sum(worker["restarts"] for worker in plain["workers"])
    put(
        f"workers    {up} of {len(plain['workers'])} up"
        + (f", restarts: {restarts}" if restarts else "")
    )
    _print_changed(plain["changed"])
    _print_group(plain)
    _print_traffic(plain["traffic"])
    alarmed = [each["text"] for each in plain["alarms"]]
    alarmed += map(_of_split, plain["splits"])
    troubled = [each for each in plain["certificates"] if each["trouble"]]
    troubled.sort(key=lambda each: each["expires"] or inf)  # Issued certificates first.
    refused = [f"certificate {each['trouble']}" for each in troubled]
    for line in (*alarmed, *refused[:CERTIFICATES_NAMED_MAX]):
        put(f"  {line}")
    if len(refused) > CERTIFICATES_NAMED_MAX:
        put(
            f"  and {len(refused) - CERTIFICATES_NAMED_MAX} more certificates; see `lb status -o"
            " json`"
        )
    for each in plain["forced"]:
        put(f"  {each['upstream']}/{each['backend']} is forced {each['to']} on this instance only")
    for upstream in upstreams:
        _print_upstream(upstream)


def _print_config(plain: dict[str, Any]) -> None:
    config = plain["config"]
    rolled_out = config["own_file_differs"] is not None
    put(
        f"config     generation {config['generation']}, {config['source']}"
        + ("" if rolled_out else f", on disk: {config['on_disk']}")
    )
    if rolled_out:
        _print_own_file(config)
    if plain.get("upgrade") and plain["upgrade"]["error"]:
        put(f"upgrade    the last upgrade failed: {plain['upgrade']['error']}")
    if config["error"]:
        put("  the last reload failed:")
        for line in config["error"].splitlines():
            put(f"    {line}")


def _print_own_file(config: dict[str, Any]) -> None:
    """Explain how the local config file is used while a rollout is active."""
    says = "match the rollout"
    if config["own_file_differs"]:
        says = "differ from the rollout (see `lb config diff`)"
    put(
        f"  only the per-instance sections of {config['files'][0]} are used; its other settings"
        f" {says}"
    )
    if config["on_disk"] not in ("same", "changed"):
        put(f"  that file is {config['on_disk']}")


def _print_changed(changes: list[dict[str, Any]]) -> None:
    """Print the latest change of each kind."""
    for at, each in enumerate(changes):
        more = "; see `lb events` for more" if each is changes[-1] else ""
        put(f"{'' if at else 'changed':<10} {span(now() - each['at'])} ago: {told_of(each)}{more}")


def _print_group(plain: dict[str, Any]) -> None:
    """Print the cluster status and the problems of other members."""
    put(f"cluster    {in_short(plain['cluster'])}")
    elsewhere = plain.get("elsewhere", [])
    for line in (*alarms(plain["cluster"]), *elsewhere[:ELSEWHERE_MAX]):
        put(f"  {line}")
    if len(elsewhere) > ELSEWHERE_MAX:
        put(f"  and {len(elsewhere) - ELSEWHERE_MAX} more; see `lb cluster status`")


def _of_split(split: dict[str, Any]) -> str:
    shares = ", ".join(f"{100 * share:.4g}% to {name}" for name, share in split["shares"].items())
    since = intent_of({"state": f"split {shares}", "changed": split["changed"]})
    return f"route {split['route']} is {since}; to undo, run `lb split reset {split['route']}`"


def _print_traffic(traffic: dict[str, Any]) -> None:
    latency = traffic["latency_ms"]
    put(
        f"traffic    {traffic['requests']} requests, {traffic['errors']} errors,"
        f" {traffic['connections']} connections, p50 {milliseconds(latency['p50'])}, p99"
        f" {milliseconds(latency['p99'])}"
    )
    if failures := traffic.get("failures"):
        put(f"  {failures}")
    if blocked := traffic.get("clients_blocked"):
        put(f"  blocked clients: {blocked}; see `lb client list`")


def _print_upstream(upstream: dict[str, Any]) -> None:
    backends = upstream["backends"]
    usable = sum(backend["usable"] for backend in backends)
    line = f"upstream   {upstream['name']}: {usable} of {len(backends)} backends usable"
    put(line + (", panic mode: health status is ignored" if upstream["panic"] else ""))
    silent = [backend["name"] or backend["address"] for backend in backends if backend["suspect"]]
    if silent:
        put(
            "  lease expired, but still receiving traffic:"
            f" {', '.join(silent[:BACKENDS_NAMED_MAX])}; too many leases expired together, so"
            " these backends are removed one at a time while other leases are being renewed"
        )
    troubled = sorted(
        (each for each in backends if each["reason"]), key=lambda each: each["usable"]
    )
    for backend in troubled[:BACKENDS_NAMED_MAX]:
        put(f"  {backend['name'] or backend['address']}  {_trouble_of(backend)}")
    if len(troubled) > BACKENDS_NAMED_MAX:
        put(f"  and {len(troubled) - BACKENDS_NAMED_MAX} more")


def _trouble_of(backend: dict[str, Any]) -> str:
    if backend["usable"]:
        return f"in use, but {backend['reason']}"
    health = colour(backend["health"])
    if backend["state"] != "active" and not backend["forced"]:
        return f"{intent_of(backend)}, {health}"
    return f"{colour(backend['state'])}, {health}: {backend['reason']}"
