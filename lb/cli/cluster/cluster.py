"""`lb cluster`: cluster status, membership changes and recovery."""

from contextlib import suppress
from typing import ClassVar

import click

from lb.admin import api_types as api
from lb.cli.cluster.cluster_status import (
    describe_cluster,
    describe_virtual_addresses,
    format_silence,
    is_silent,
)
from lb.cli.toolkit.admin_client import (
    AdminClient,
    UnknownOutcomeError,
    api_path,
    resolve_admin_client,
    send_write_request,
)
from lb.cli.toolkit.completion import member_names
from lb.cli.toolkit.groups import LazyGroup
from lb.cli.toolkit.options import api_options, note_option, query_param_option, yes_option
from lb.cli.toolkit.output import colourize_state, confirm, echo, print_result, print_table
from lb.cli.toolkit.writes import (
    finish_write,
    is_waiting,
    require_confirmation,
    wait_for_effect,
    warn_if_unconfirmed,
    write_options,
)
from lb.errors import OperatorError, UnconfirmedError
from lb.support.duration import format_short_duration

CLUSTER_TIMEOUT_S = 30.0  # Timeout for operations that wait for catch-up or an election.
HEADERS = ("NAME", "ROLE", "ADDRESS", "MATCH", "LAG", "LAST CONTACT", "UP", "VERSION", "CONFIG")
HASH_PREFIX_LEN = 8  # Characters of a config hash to show; enough to tell configs apart.


class ClusterCommands(LazyGroup):
    """The lazily loaded subcommands of `lb cluster`."""

    LAZY_COMMANDS: ClassVar[dict[str, tuple[str, str]]] = {
        "status": ("cluster.cluster:status", "Show the cluster's health, leader and members."),
        "add": ("cluster.cluster:add", "Add an instance that is waiting to join the cluster."),
        "remove": ("cluster.cluster:remove", "Remove a member from the cluster permanently."),
        "transfer-leader": ("cluster.cluster:transfer", "Transfer leadership to another member."),
        "ok-to-stop": (
            "cluster.cluster:ok_to_stop",
            "Check whether the cluster keeps its quorum if this instance stops.",
        ),
        "migrate": (
            "cluster.store_migration:migrate",
            "Move the registry to an external store such as etcd, or back to the members' disks.",
        ),
        "cert": ("cluster.cluster_cert:cert", "Create a TLS certificate for a cluster member."),
        "keepalived": (
            "instance.keepalived:keepalived",
            "Print a keepalived.conf for the cluster's virtual addresses.",
        ),
        "bootstrap": (
            "cluster.cluster:bootstrap",
            "Start a new cluster without waiting for all configured members.",
        ),
        "recover": (
            "cluster.cluster:recover",
            "Rebuild the cluster from this instance after a permanent loss of quorum.",
        ),
        "bump-revision": (
            "cluster.cluster:bump_revision",
            "Bump the revision after restoring machines from snapshots.",
        ),
        "replace-cookie-secret": (
            "cluster.cluster:replace_cookie_secret",
            "End all oidc sessions by replacing the generated cookie secret.",
        ),
    }


@click.group("cluster", cls=ClusterCommands)
def cluster() -> None:
    """Inspect the cluster, manage its members, and recover it.

    \b
    Examples:
      lb cluster status
      lb cluster remove c
    """


@click.command()
@api_options
def status() -> None:
    """Show the cluster's health, leader and members.

    The exit status is 1 if the cluster's state is not "ok", it has no quorum, or it reports another problem,
    such as a voter or learner that is stopped or does not respond. Warnings do not affect the exit status.
    They name any zone whose loss would end the quorum, and unlisted members that hold a majority.
    In the table, MATCH is the index of the last cluster log entry that a member has stored. LAG is the
    number of entries by which the member is behind the leader. CONFIG is a hash of the member's config.

    \b
    Examples:
      lb cluster status
      lb cluster status -o json | jq -r .leader
    """
    data = resolve_admin_client().get(api.Cluster, "/v1/cluster")
    print_result(data, lambda: _print_cluster_status(data), status=0 if is_healthy(data) else 1)


@click.command()
@write_options
@click.argument("name", shell_complete=member_names)
@click.argument("address")
def add(name: str, address: str) -> None:
    """Add an instance that is waiting to join the cluster.

    NAME is the instance's name, and ADDRESS is the address at which the other members can reach it. The
    new member first copies the cluster's data as a non-voting member (learner). By default, it then
    becomes a voter if the cluster has fewer voters than cluster.voters.

    An instance that lists existing members in cluster.join joins automatically and does not need
    this command.

    \b
    Examples:
      lb cluster add d 10.0.0.4:9901
    """
    data = _send_cluster_op(
        api.AddedMember, "PUT", api_path("v1", "cluster", "members", name), {"address": address}
    )
    message = f"invited {name} at {address}; run `lb cluster status` to see its progress"
    if data["state"] == "member":
        message = f"{name} is already a member"
    elif is_waiting():
        if not wait_for_effect(lambda client: _is_member(client, name)):
            raise UnconfirmedError(f"{name} was invited, but has not joined yet", "see `lb cluster status`")
        data["state"], message = "member", f"{name} has joined the cluster"
    finish_write(data, message)


@click.command()
@write_options
@query_param_option(
    "--force", is_flag=True, help="Remove the member even if the remaining voters would have no quorum."
)
@click.argument("name", shell_complete=member_names)
def remove(name: str) -> None:
    """Remove a member from the cluster permanently.

    Afterwards, commands no longer wait for the member to confirm changes, and another instance can use the
    member's address. If the member cannot reach the cluster, it does not learn that it was removed, so stop
    sending traffic to it.

    \b
    Examples:
      lb cluster remove c
    """
    try:
        data = _send_cluster_op(api.Committed, "DELETE", api_path("v1", "cluster", "members", name))
    except UnknownOutcomeError as error:
        # A membership change has no idempotency key, so a retry finds the member already gone.
        if error.last_code != "not-found" or (revision := _revision_without(name)) is None:
            raise
        data = {"revision": revision}
    finish_write(data, f"removed {name}; before it can rejoin, delete raft/ in its data_dir")


@click.command("transfer-leader")
@api_options
@note_option
@click.argument("name", required=False, shell_complete=member_names)
def transfer(name: str | None) -> None:
    """Transfer leadership to another member.

    Without NAME, the most up-to-date member becomes the leader.

    \b
    Examples:
      lb cluster transfer-leader b
    """
    data = _send_cluster_op(
        api.Leader, "POST", "/v1/cluster/transfer-leader", {"to": name} if name else {}, retry=bool(name)
    )
    print_result(data, f"{data['leader']} is now the leader")
    warn_if_unconfirmed(data)


@click.command("ok-to-stop")
@api_options
def ok_to_stop() -> None:
    """Check whether the cluster keeps its quorum if this instance stops.

    The exit status is 0 if it is safe to stop the instance, and 1 if it is not. For a rolling restart, run
    the example below on one instance at a time.

    If the instance holds a virtual address, stopping it moves the address, which cuts its open connections.
    The command says so, but still exits with 0. `lb upgrade` does not move the address.

    \b
    Examples:
      lb check && lb cluster ok-to-stop && systemctl restart lb && lb status --wait 60s
    """
    data = resolve_admin_client().get(api.OkToStop, "/v1/cluster/ok-to-stop")
    message = data["reason"] if data["ok"] else f"do not stop this instance now: {data['reason']}"
    print_result(data, message, status=0 if data["ok"] else 1)


@click.command("bootstrap")
@api_options
@yes_option
@note_option
def bootstrap(yes: bool) -> None:
    """Start a new cluster without waiting for all configured members.

    This instance becomes the first member, and the others join when they start.

    Use this command only when the cluster starts for the very first time. If another configured member
    already belongs to a cluster, this command creates a second, independent cluster.

    \b
    Examples:
      lb cluster bootstrap
    """
    missing = _join_names(resolve_admin_client().get(api.Cluster, "/v1/cluster")["waiting_for"])
    confirm(
        f"This starts a new cluster without {missing or 'the members that have not responded'}. If"
        " any of them already belongs to a cluster, there will be two independent clusters.",
        yes,
    )
    data = _send_cluster_op(api.NewCluster, "POST", "/v1/cluster/bootstrap", {}, retry=False)
    print_result(data, "bootstrapped the cluster; the remaining members will join automatically")


@click.command()
@api_options
@yes_option
@note_option
@click.option(
    "--lost",
    required=True,
    metavar="NAME,...",
    help="Comma-separated names of the permanently lost members, including all other voters.",
)
def recover(lost: str, yes: bool) -> None:
    """Rebuild the cluster from this instance after a permanent loss of quorum.

    Creates a new single-member cluster from this instance's data. Traffic is not interrupted. You must
    list all other voters in --lost. If several learners do not respond, list them too, because they may have
    become voters. Make sure that none of the lost members can still vote in the old cluster.

    Changes that were stored only on the lost members cannot be recovered. Run this command on the surviving
    member with the highest "applied" value in `lb cluster status -o json`.

    \b
    Examples:
      lb cluster recover --lost b,c
    """
    names = [name.strip() for name in lost.split(",") if name.strip()]
    confirm(
        f"This permanently removes {_join_names(names)} and creates a new "
        "cluster from this instance's"
        " data, with a new ID and a revision that is at least 1,000,000 higher. Changes that only"
        " the removed members had stored are lost. Before one of them can rejoin, you must delete"
        " raft/ in its data_dir.",
        yes,
    )
    data = _send_cluster_op(api.NewCluster, "POST", "/v1/cluster/recover", {"lost": names}, retry=False)
    message = (
        f"recovered as a single-member cluster; {_join_names(names)} can "
        "rejoin after you delete raft/"
        " in their data_dir"
    )
    alive = data.get("alive", {}).items()
    print_result(
        data, message, *(f"{name} is running but could no longer vote: {reason}" for name, reason in alive)
    )


@click.command("bump-revision")
@write_options
def bump_revision() -> None:
    """Bump the revision after restoring machines from snapshots.

    The revision is the cluster's change counter. ETags and the fencing tokens of locks are derived from the
    revision. Restoring all members from snapshots sets the counter back, so the cluster would reuse old
    revisions. This command raises the revision far above any value used before. All earlier ETag and
    If-Match values become invalid.

    \b
    Examples:
      lb cluster bump-revision
    """
    data = _send_cluster_op(api.Committed, "POST", "/v1/cluster/bump-revision", {})
    finish_write(data, f"bumped the registry to revision {data['revision']}")


@click.command()
@api_options
@yes_option
def replace_cookie_secret(yes: bool) -> None:
    """End all oidc sessions by replacing the generated cookie secret.

    The command also works on a single instance, and without a quorum. It does not affect an oidc plugin
    that has its own cookie_secret. The exit status is 11 if an instance has not confirmed the change. Such
    an instance accepts the old sessions until it is in contact again.

    \b
    Examples:
      lb cluster replace-cookie-secret
    """
    confirm("This ends the oidc sessions of all users, who must then log in again.", yes)
    data = _send_cluster_op(api.Confirmation, "POST", "/v1/cluster/replace-cookie-secret", retry=False)
    print_result(data, "replaced the cookie secret")
    require_confirmation(data)


def is_healthy(data: api.Cluster) -> bool:
    """Return whether a cluster status needs no attention."""
    has_problem = data["detail"] or any(map(is_silent, data["members"])) or _has_address_problem(data)
    return data["state"] == "ok" and data["quorum"] and not has_problem


def _has_address_problem(data: api.Cluster) -> bool:
    return any(len(each["holders"]) != 1 for each in data.get("virtual_addresses", []))


def _print_cluster_status(data: api.Cluster) -> None:
    state = "degraded" if data["state"] == "ok" and not is_healthy(data) else data["state"]
    echo(
        f"cluster {data['id'] or '(none yet)'}  {colourize_state(state)}  leader"
        f" {data['leader'] or 'none'}, term {data['term']}, revision {data['revision']}"
    )
    for line in (*describe_cluster(data), *describe_virtual_addresses(data)):
        echo(f"  {line}")
    if data["members"]:
        _print_members(data)


def _print_members(data: api.Cluster) -> None:
    members = data["members"]
    if any(each["zone"] for each in members):
        print_table((*HEADERS, "ZONE"), [(*_member_row(each, data), each["zone"] or "-") for each in members])
    else:
        print_table(HEADERS, [_member_row(each, data) for each in members])


def _member_row(member: api.Member, data: api.Cluster) -> tuple[str, ...]:
    role = "member" if data["store"] else member["role"]  # An external store needs no voters.
    return (
        member["name"],
        "leader" if member["name"] == data["leader"] else role,
        member["address"],
        _or_dash(member["match"]),
        _or_dash(member["lag"]),
        _format_last_contact(member),
        "-" if member["uptime_s"] is None else format_short_duration(member["uptime_s"]),
        member["version"] or "-",
        (member["config_hash"] or "-")[:HASH_PREFIX_LEN],
    )


def _format_last_contact(member: api.Member) -> str:
    if member["last_contact_ms"] is None:
        return "-"
    return f"{format_silence(member)} ago" if is_silent(member) else f"{member['last_contact_ms']} ms ago"


def _or_dash(value: int | None) -> str:
    return "-" if value is None else str(value)


def _join_names(names: list[str]) -> str:
    return " and ".join([", ".join(names[:-1]), names[-1]] if len(names) > 1 else names)


def _is_member(client: AdminClient, name: str) -> bool:
    return any(each["name"] == name for each in client.get(api.Cluster, "/v1/cluster")["members"])


def _revision_without(name: str) -> int | None:
    """Return the instance's revision if it is known to have no member `name`, and otherwise None."""
    with suppress(OperatorError):
        data = resolve_admin_client().get(api.Cluster, "/v1/cluster")
        if all(each["name"] != name for each in data["members"]):
            return data["revision"]
    return None


def _send_cluster_op[T](
    returns: type[T], method: str, path: str, body: dict[str, object] | None = None, *, retry: bool = True
) -> T:
    """Send a cluster operation with the longer timeout, and return the response body."""
    return send_write_request(returns, method, path, body, timeout_s=CLUSTER_TIMEOUT_S, retry=retry).data
