"""The output of `lb status`: sections of facts, and then the controller's list of problems."""

from collections import Counter

from lb.admin import api_types as api
from lb.cli.toolkit.coverage import format_scope, is_measured, missing_member_warnings
from lb.cli.toolkit.formats import (
    format_admin_state,
    format_backend_state_in_full,
    format_change,
    now,
)
from lb.cli.toolkit.output import colourize_state, echo, format_count
from lb.support.duration import format_ms, format_short_duration
from lb.telemetry.alarm_kinds import ALARMS, UPGRADE_ADVICE

SUBJECTS_LISTED_MAX = 3  # Maximum number of subjects listed for one kind of problem.
BACKENDS_LISTED_MAX = 10  # Maximum number of problem backends listed; the rest are counted.


def print_status(data: api.Status, upstreams: list[api.Upstream]) -> None:
    """Print the responses of `/v1/status` and `/v1/upstreams`."""
    state = "stopping" if data["stopping"] else "ready" if data["ready"] else "not ready"
    echo(
        f"{data['name']}  {colourize_state(state)}  version {data['version']}  up "
        f"{format_short_duration(data['uptime_s'])}"
    )
    _print_config_status(data["config"])
    up = sum(worker["up"] for worker in data["workers"])
    restarts = sum(worker["restarts"] for worker in data["workers"])
    echo(f"workers    {up} of {len(data['workers'])} up" + (f", restarts: {restarts}" if restarts else ""))
    if data.get("has_old_workers"):
        echo("  old workers from before an upgrade are still finishing requests")
    _print_recent_changes(data["recent_changes"])
    _print_cluster(data)
    _print_traffic(data)
    for line in (
        *map(_format_maintenance, data["maintenance"]),
        *map(_format_place, data.get("out_of_service", ())),
        *map(_format_split, data["splits"]),
    ):
        echo(f"  {line}")
    _print_hosts(data["hosts"])
    _print_address_lists(data["address_lists"])
    for deploy in data["deploys"]:
        echo(f"deploy     {deploy['id']} of {deploy['upstream']} {deploy['summary']}")
    for upstream in upstreams:
        _print_upstream(upstream)
    if "problems" in data:
        _print_problems(data, upstreams)
    else:
        _print_problems_of_previous_release(data)


def _print_problems(data: api.Status, upstreams: list[api.Upstream]) -> None:
    """Print a heading for each kind and severity, and the descriptions."""
    # These have a line in the sections above. With many backends, that line is newer than their alarm.
    listed = {("maintenance", each["site"]) for each in data["maintenance"]} | {
        ("backend", f"{upstream['name']}/{each['name'] or each['address']}")
        for upstream in upstreams
        for each in upstream["backends"]
        if upstream["configured"] and each["reason"]
    }
    groups: dict[tuple[str, str, str], list[api.ActiveProblem]] = {}
    for each in data["problems"]:
        label = "alarm" if each["instances"] else "problem"
        groups.setdefault((label, each["kind"], each["severity"]), []).append(each)
    for (label, kind, severity), group in groups.items():
        starts = [each["since"] for each in group if each["since"] is not None]
        age = f" for {_format_age(min(starts))}" if starts else ""
        subjects = dict.fromkeys(subject for each in group for subject in each["subjects"])
        echo(f"{label:<10} {kind} ({severity}){age}: {_abridge(list(subjects))}")
        topic = ALARMS[kind].topic if kind in ALARMS else ""
        for each in group:
            is_local = each["instances"] in ([], [data["name"]])
            if not (is_local and (topic or kind, *each["subjects"]) in listed):
                for line in (each["text"], *each["notes"]):
                    echo(f"  {line}")


def _print_problems_of_previous_release(data: api.Status) -> None:
    """After a failed upgrade, the installed `lb` must still show the problems of the running instance."""
    traffic = data["traffic"]
    # The traffic has the problems of requests too, but for all selected instances.
    alarms = [each for each in data["alarms"] if not each["alarm"].startswith("requests-")]
    for each in alarms:
        echo(f"alarm      {each['alarm']} ({each['severity']}): {each['text']}")
        if each["alarm"] == "upgrade-failed":
            echo(f"  {UPGRADE_ADVICE}")
    texts = (
        *data["member_problems"],
        data["cluster"]["detail"] if data["cluster"]["quorum"] else "",  # Otherwise an alarm has it.
        *traffic["slowdowns"],
        traffic["failures"],
    )
    for text in filter(None, dict.fromkeys(texts)):
        if all(text != each["text"] for each in alarms):
            echo(f"problem    {text}")


def _format_age(start: float) -> str:
    return format_short_duration(max(0.0, now() - start))


def _abridge(names: list[str]) -> str:
    return ", ".join(names[:SUBJECTS_LISTED_MAX]) + (
        " and others" if len(names) > SUBJECTS_LISTED_MAX else ""
    )


def _print_address_lists(lists: list[api.AddressList]) -> None:
    for each in lists:
        state = "not loaded"
        if each["modified_at"] is not None:
            age = _format_age(each["modified_at"])
            state = f"{each['entries']:,} {'entry' if each['entries'] == 1 else 'entries'}, {age} old"
        echo(f"list       {each['setting']} {each['file']}: {state}")


def _print_hosts(summary: api.HostSummary) -> None:
    """Print the number of runtime host names in each state."""
    counts: Counter[str] = Counter()
    for each in summary["counts"]:
        counts[each["state"]] += each["count"]
    if counts:
        echo("hosts      " + ", ".join(f"{count:,} {state}" for state, count in counts.most_common()))


def _print_config_status(config: api.ConfigStatus) -> None:
    line = f"config     generation {config['generation']}, {config['source']}"
    # The list of problems says why a file is invalid.
    on_disk = "invalid" if config["on_disk"].startswith("invalid") else config["on_disk"]
    if config["local_file_differs"] is None:
        echo(f"{line}, on disk: {on_disk}")
    else:
        echo(line)
        _print_rollout_override_note(config, on_disk)
    if changed := config.get("changed_at_runtime"):
        echo(f"  commands or deploys have changed the backends of {_abridge(changed)}; see `lb config diff`")


def _print_rollout_override_note(config: api.ConfigStatus, on_disk: str) -> None:
    """Explain how the local config file is used while a rollout is active."""
    comparison = "match the rollout"
    if config["local_file_differs"]:
        comparison = "differ from the rollout (see `lb config diff`)"
    echo(
        f"  only the per-instance sections of {config['files'][0]} are used; its other settings {comparison}"
    )
    if on_disk not in ("same", "changed"):
        echo(f"  that file is {on_disk}")


def _print_recent_changes(changes: list[api.Change]) -> None:
    """Print the latest change of each kind."""
    for index, each in enumerate(changes):
        more = "; see `lb events` for more" if each is changes[-1] else ""
        echo(
            f"{'' if index else 'changed':<10} {format_short_duration(now() - each['at'])} "
            f"ago: {format_change(each)}{more}"
        )


def _print_cluster(data: api.Status) -> None:
    cluster = data["cluster"]
    echo(f"cluster    {format_cluster_summary(cluster)}")
    if cluster.get("contacting"):
        meanwhile = "" if cluster["quorum"] else ", and routing with the last known backends"
        echo(f"  still contacting the other members{meanwhile}")
    if members := data.get("load_from"):
        echo(f"  balancing also counts the requests in flight on {', '.join(members)}")
    if members := data.get("counts_missing_from"):
        echo(
            f"  rate limits are missing counts from {', '.join(members)}, so a client can exceed its limit;"
            " see `lb cluster status`"
        )


def format_cluster_summary(cluster: api.ClusterSummary) -> str:
    """Return the one-line cluster summary."""
    if cluster.get("standalone") and cluster["state"] == "ok":
        return f"none (single instance), revision {cluster['revision']}"
    leader = f"leader {cluster['leader'] or 'none'}, term {cluster['term']}"
    role, state = cluster["role"], cluster["state"]
    if state == "ok" and cluster["detail"]:
        state = "degraded"
    return f"{role if role == state else f'{role} ({state})'}, {leader}, revision {cluster['revision']}"


def _format_place(entry: api.DrainedPlace) -> str:
    place = f"{entry['kind']} {entry['name']}"
    state = format_admin_state(
        "in service" if entry["paused"] else "out of service", entry["changed"], entry["until"]
    )
    advice = "to keep it in service" if entry["paused"] else "to return it"
    return f"{place} is {state}; {advice}, run `lb backend enable --{place}`"


def _format_maintenance(entry: api.SiteMaintenance) -> str:
    site = entry["site"]
    exceptions = f" (except for {', '.join(entry['exempt'])})" if entry["exempt"] else ""
    since = format_admin_state(f"in maintenance mode{exceptions}", entry["changed"])
    subject = f"site {site}" if entry["configured"] else f"site {site}, which is not in this config,"
    return f"{subject} is {since}; to end it, run `lb maintenance off {site}`"


def _format_split(split: api.SplitOverride) -> str:
    shares = ", ".join(f"{100 * share:.4g}% to {name}" for name, share in split["shares"].items())
    since = format_admin_state(f"split {shares}", split["changed"])
    return f"route {split['route']} is {since}; to undo, run `lb split reset {split['route']}`"


def _print_traffic(data: api.Status) -> None:
    traffic, coverage = data["traffic"], data["coverage"]
    latency = traffic["latency_ms"]
    figures = (
        f"{format_count(traffic['recent_requests'], 'request')},"
        f" {traffic['recent_errors']} failed, p50 {format_ms(latency['p50'])}, p99"
        f" {format_ms(latency['p99'])}; {format_count(traffic['connections'], 'connection')}"
    )
    echo(f"traffic    {format_scope(coverage)}: {figures if is_measured(coverage) else 'no figures'}")
    for line in missing_member_warnings(coverage):
        echo(f"  {line}")
    if blocked := traffic["clients_blocked"]:
        echo(f"  blocked clients: {blocked}; see `lb client list`")


def _print_upstream(upstream: api.Upstream) -> None:
    backends = [each for each in upstream["backends"] if not each["replaced"]]
    if not upstream["configured"]:
        name = upstream["name"]
        echo(
            f"upstream   {name}: not in this instance's config, so it receives no traffic here;"
            f" if no member uses it, run `lb upstream remove {name}`"
        )
        return
    usable = sum(backend["usable"] for backend in backends)
    line = f"upstream   {upstream['name']}: {usable} of {len(backends)} backends usable"
    if troubled := sum(each["usable"] and bool(each["reason"]) and not each["forced"] for each in backends):
        line += f", {troubled} of them with problems"
    if upstream["primary"]:
        line = f"upstream   {upstream['name']}: {_format_primary(upstream['primary'], backends)}"
    if replaced := len(upstream["backends"]) - len(backends):
        line += f", {replaced} replaced by a deploy"
    scope = " for at least one host" if upstream["own_backends"] else ""
    echo(line + (f", panic mode{scope}: health status is ignored" if upstream["panic"] else ""))
    if standby := upstream.get("served_by"):
        echo(f"  served by {standby['pool']}: {standby['reason']}")
    failing = sorted((each for each in backends if each["reason"]), key=lambda each: each["usable"])
    for backend in failing[:BACKENDS_LISTED_MAX]:
        echo(f"  {backend['name'] or backend['address']}  {_format_backend_problem(backend)}")
    if len(failing) > BACKENDS_LISTED_MAX:
        echo(f"  and {len(failing) - BACKENDS_LISTED_MAX} more")


def _format_primary(primary: api.Primary, backends: list[api.Backend]) -> str:
    """Return a summary such as "primary 10.0.0.6:5432 for 3h, 2 replicas"."""
    address, since = primary["address"], primary["since"]
    if address is None:
        parts = ["no primary"]
    elif primary["alone"]:
        parts = [f"primary {address} (chosen without a quorum)"]
    elif not primary["open"] or since is None:
        parts = [f"switching to {address}"]
    else:
        parts = [f"primary {address} for {_format_age(since)}"]
    for role in ("replica", "standby"):
        if count := sum(each.get("role") == role for each in backends):
            parts.append(format_count(count, role))
    return ", ".join(parts)


def _format_backend_problem(backend: api.Backend) -> str:
    if backend["usable"]:
        return f"in use, but {backend['reason']}"
    health = colourize_state(backend.get("role", backend["health"]))
    if backend["state"] != "active" and not backend["forced"]:
        state = format_backend_state_in_full(backend, backend["changed"], backend.get("set_by"))
        return f"{state}, {health}"
    return f"{colourize_state(backend['state'])}, {health}: {backend['reason']}"
