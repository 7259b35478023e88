"""Plain-language descriptions of a cluster's state, with advice for the operator."""

from collections.abc import Iterator

from lb.admin import api_types as api
from lb.cli.toolkit.output import format_count
from lb.support.duration import format_short_duration
from lb.support.grouped_messages import labelled_lines, sentences

LAG_WARN_ENTRIES = 100  # A member is reported if it lags by more than this many entries.
NO_CONTACT_WARN_MS = 2000  # A member is reported if it is silent for more milliseconds than this.


def describe_cluster(status: api.ClusterDetails) -> Iterator[str]:
    """Yield lines that explain a `/v1/cluster` response and suggest what to do."""
    match status["state"]:
        case "ok":
            yield from _describe_healthy(status)
        case "forming":
            yield from _describe_forming(status)
        case "no-quorum":
            yield from _describe_no_quorum(status)
        case "removed":
            yield "this instance was removed from the cluster: it is not ready and refuses writes"
            yield (
                status["detail"]
                or "to rejoin, stop the instance, delete raft/ in its data_dir, and start it again"
            )
        case "damaged":
            yield (
                "this instance's write-ahead log is damaged:"
                f" {status['detail'] or 'see the instance log for details'}"
            )
            yield from _describe_stale_routing(status)
            yield "to rejoin, stop the instance, delete raft/ in its data_dir, and start it again"
        case "halted":
            yield (f"this instance has stopped applying cluster changes: {status['detail'] or 'see its log'}")
            yield from _describe_stale_routing(status)
        case other:
            yield (f"{other}: {status['detail'] or 'this version of the CLI does not recognise that state'}")


def describe_virtual_addresses(status: api.ClusterDetails) -> Iterator[str]:
    """Yield a line for each virtual address that says who holds it."""
    for each in status.get("virtual_addresses", []):
        match each["holders"]:
            case []:
                state = "has NO KNOWN HOLDER" if each["unknown"] else "has NO HOLDER"
            case [holder]:
                state = f"is held by {holder}"
            case holders:
                state = f"has SEVERAL HOLDERS: {', '.join(holders)}"
        unknown = f" (no answer from {', '.join(each['unknown'])})" if each["unknown"] else ""
        yield f"virtual address {each['address']} {state}{unknown}"


def is_silent(member: api.Member) -> bool:
    """Return whether a member has been out of contact for long enough to be reported."""
    return (member["last_contact_ms"] or 0) > NO_CONTACT_WARN_MS


def format_silence(member: api.Member) -> str:
    """Return how long a silent member has been out of contact."""
    duration = format_short_duration((member["last_contact_ms"] or 0) / 1000)
    # A leader that has never heard from the member counts from its own election.
    return f"at least {duration}" if member["match"] is None else duration


def _describe_healthy(status: api.ClusterDetails) -> Iterator[str]:
    members, tolerance = status["members"], status["failure_tolerance"]
    voters = [each for each in members if each["role"] == "voter"]
    match len(voters):
        case _ if status["store"]:
            yield f"the registry is stored in {status['store']}"
        case 0 | 1:
            yield "one voter: the registry is available only while that voter is running"
        case 2:
            yield "two voters: the cluster cannot tolerate a failure; add a third voter"
        case count:
            full = [each["name"] for each in voters if "disk-full" in each["alarms"]]
            summary = f"{count} voters: the cluster can tolerate {format_count(tolerance, 'failure')}"
            yield f"{summary}, but the disk is full on {', '.join(full)}" if full else summary
    in_store = bool(status["store"])
    yield from sentences((each["name"], text) for each in members for text in _member_states(each, in_store))
    alarms = [(each["name"], text) for each in members for text in each["alarms"].values()]
    yield from labelled_lines([*alarms, *status["non_members"].items()])
    yield from filter(None, [status["detail"]])
    yield from (f"warning: {each}" for each in status["placement_warnings"])
    if window_s := status["downgrade_window_s"]:
        yield (
            "the last upgrade can be rolled back for another "
            f"{format_short_duration(window_s)}, as long as none of its"
            " new features are used"
        )
    hashes = {(each["version"], each["config_hash"]) for each in members if each["config_hash"]}
    if len(hashes) > len({version for version, _ in hashes}):  # Each version has its own hashes.
        yield (
            "warning: the members' configs differ (see CONFIG), so they may treat a request differently;"
            " give every member the current file, and reload it"
        )


def _member_states(member: api.Member, in_store: bool) -> Iterator[str]:
    """Yield what is notable about a member, as sentences without their subject."""
    lag = member["lag"]
    if member.get("stopped"):
        yield "was stopped cleanly, so commands do not wait for it"
    elif is_silent(member):
        yield f"has not responded for {format_silence(member)}"
    else:
        if member["role"] == "learner" and not in_store:
            yield "is a learner: it replicates the log but does not vote"
        if lag is not None and lag > LAG_WARN_ENTRIES:
            yield f"is {lag} entries behind"


def _describe_forming(status: api.ClusterDetails) -> Iterator[str]:
    if status["store"]:
        yield (
            f"not registered in {status['store']} yet; this instance keeps routing with its current backends"
        )
        yield from filter(None, [status["detail"]])
        return
    waiting = ", ".join(status["waiting_for"]) or "the other members"
    backends = "the last known backends" if status["revision"] else "the backends in its config file"
    yield f"not in a cluster yet: waiting for {waiting}; until then, this instance uses {backends}"
    # Only the controller knows whether a cluster exists, and so whether it is safe to suggest a bootstrap.
    yield from filter(None, [status["detail"]])


def _describe_no_quorum(status: api.ClusterDetails) -> Iterator[str]:
    if status["store"]:
        yield f"{status['store']} is unavailable, so writes are refused"
        yield from filter(None, [status["detail"]])
        yield from _describe_stale_routing(status)
        return
    yield "no quorum: too few voters can reach each other, so writes are refused"
    yield from filter(None, [status["detail"]])
    yield from _describe_stale_routing(status)
    absent = [each for each in status["members"] if each["role"] == "voter" and not each["live"]]
    if stopped := [each["name"] for each in absent if each.get("stopped")]:
        yield f"stopped: {', '.join(stopped)}"
    if unresponsive := [each["name"] for each in absent if not each.get("stopped")]:
        yield f"not responding: {', '.join(unresponsive)}"
    if status["diagnosed"]:
        return  # The detail already gives the fix.
    yield "start the other members, or check the network between them"
    yield (
        "if a majority of voters is permanently lost, run `lb cluster recover --lost NAME,NAME`"
        " on the most up-to-date survivor"
    )


def _describe_stale_routing(status: api.ClusterDetails) -> Iterator[str]:
    age = status["age_s"]
    known = f", last confirmed {format_short_duration(age)} ago" if age >= 1 else ""
    yield (f"traffic is still routed with the last known backends{known} (revision {status['revision']})")
