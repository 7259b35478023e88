"""`lb cluster`: who the members are, how the group is, and what is to be done about it."""

from __future__ import annotations

from typing import Any, ClassVar

import click

from lb.cli.client import find_admin, path_of, write
from lb.cli.group_words import in_words, members_of
from lb.cli.names import member_names
from lb.cli.options import admin_options, note_option, output_option, query, yes_option
from lb.cli.output import answer, colour, confirm, print_table, put, span
from lb.cli.tree import LazyGroup

GROUP_SECONDS_MAX = 30.0  # For an answer that waits for others: to be caught up, to be elected.
HEADERS = ("NAME", "ROLE", "ADDRESS", "MATCH", "LAG", "LAST CONTACT", "UP", "VERSION", "CONFIG")
HASH_SHOWN = 8  # Letters of a config's hash: enough to see which ones differ.


class GroupCommands(LazyGroup):
    """`lb cluster`."""

    PLACES: ClassVar[dict[str, tuple[str, str]]] = {
        "status": ("group:status", "The members, how far they are, and what is going on."),
        "add": ("group:add", "Invite an instance that waits to join."),
        "remove": ("group:remove", "Take a member out for good."),
        "transfer-leader": ("group:transfer", "Hand leadership to another member."),
        "ok-to-stop": ("group:ok_to_stop", "Whether the group can do without this instance."),
        "backup": ("group_files:backup", "Write all that the registry holds to a file."),
        "restore": ("group_files:restore", "Make the registry what a backup says."),
        "cert": ("group_cert:cert", "Make a member's certificate, and the group's authority."),
        "bootstrap": ("group:found", "Found the group though not all of its members are here."),
        "recover": ("group:recover", "After a disaster: go on from this instance alone."),
        "bump-revision": (
            "group:renumber",
            "After machines were put back: revisions go on far above.",
        ),
    }


@click.group("cluster", cls=GroupCommands)
def group() -> None:
    """The instances that agree: show, add, remove, hand over, back up, recover."""


@click.command()
@admin_options
@output_option
def status() -> None:
    """The members, how far they are, and what is going on. Exit status 1 if it is not well.

    \b
    lb cluster status
    lb cluster status -o json | jq -r .leader
    """
    plain = find_admin().get("/v1/cluster").plain
    answer(plain, lambda: _print_group(plain), status=0 if is_well(plain) else 1)


@click.command()
@admin_options
@output_option
@note_option
@click.argument("name", shell_complete=member_names)
@click.argument("address")
def add(name: str, address: str) -> None:
    """Invite an instance called NAME that waits at ADDRESS, where the others reach it.

    One that has the group's addresses in cluster.join comes in by itself. It learns what the
    others know, and votes once it is caught up and a voter is missing.

    \b
    lb cluster add d 10.0.0.4:9901
    """
    plain = _act("PUT", path_of("v1", "cluster", "members", name), {"address": address})
    done = f"invited {name}, at {address}; lb cluster status shows how far it is"
    answer(plain, f"{name} is a member already" if plain.get("state") == "member" else done)


@click.command()
@admin_options
@output_option
@note_option
@query("--force", is_flag=True, help="Even if it is alive, or the rest is thin without it.")
@click.argument("name", shell_complete=member_names)
def remove(name: str) -> None:
    """Take a member out for good. Its address may be given to another afterwards.

    \b
    lb cluster remove c
    """
    plain = _act("DELETE", path_of("v1", "cluster", "members", name))
    answer(plain, f"removed {name}; to let it join again, remove raft/ in its data_dir")


@click.command("transfer-leader")
@admin_options
@output_option
@note_option
@click.argument("name", required=False, shell_complete=member_names)
def transfer(name: str | None) -> None:
    """Hand leadership to NAME, or to the member that is furthest.

    \b
    lb cluster transfer-leader b
    """
    plain = _act("POST", "/v1/cluster/transfer-leader", {"to": name} if name else {})
    answer(plain, f"{plain['leader']} leads now")


@click.command("ok-to-stop")
@admin_options
@output_option
def ok_to_stop() -> None:
    """Whether the group keeps its quorum without this instance: exit status 0 if it does.

    For a rolling restart, one instance after another:

    \b
    lb cluster ok-to-stop && systemctl restart lb && lb status --wait ready 60s
    """
    plain = find_admin().get("/v1/cluster/ok-to-stop").plain
    told = plain.get("reason") or "it may be stopped"
    if not plain["ok"]:
        told = f"do not stop it now: {plain.get('reason') or 'the group would lose its quorum'}"
    answer(plain, told, status=0 if plain["ok"] else 1)


@click.command("bootstrap")
@admin_options
@output_option
@yes_option
@note_option
def found(yes: bool) -> None:
    """Found the group now, of this instance alone, though not every listed member answered.

    Only for a first start: where any of the others ever was in a group, two groups would serve
    the same traffic by two registries.

    \b
    lb cluster bootstrap
    """
    missing = _named(find_admin().get("/v1/cluster").plain.get("waiting_for") or [])
    confirm(
        f"This founds a new group without {missing or 'those that have not answered'}."
        " If one of them holds a group already, there will be two.",
        yes,
    )
    plain = _act("POST", "/v1/cluster/bootstrap", {})
    answer(plain, "founded; those that are still to come will join it by themselves")


@click.command()
@admin_options
@output_option
@yes_option
@note_option
@click.option("--lost", required=True, metavar="b,c", help="Every other voter, each of them lost.")
def recover(lost: str, yes: bool) -> None:
    """After a disaster: make what this instance knows a new group of one.

    Every other voter must be named, and must not answer. Traffic is not touched. Choose the
    survivor that is furthest (lb cluster status: applied): what only the lost ones knew is lost.

    \b
    lb cluster recover --lost b,c
    """
    names = [name.strip() for name in lost.split(",") if name.strip()]
    confirm(
        f"This gives up {_named(names)} for good and makes what this instance knows a new group,"
        " with a new id and its revision raised by 1,000,000 and more. What only they knew is lost;"
        " none of them may join before raft/ in its data_dir is removed.",
        yes,
    )
    plain = _act("POST", "/v1/cluster/recover", {"lost": names})
    done = f"a group of one now; {_named(names)} may join once raft/ in their data_dir is removed"
    alive = plain.get("alive", {}).items()
    answer(
        plain, done, *(f"{name} runs, and could not vote any more: {why}" for name, why in alive)
    )


@click.command("bump-revision")
@admin_options
@output_option
@note_option
def renumber() -> None:
    """After machines were put back to older images: have revisions go on far above.

    Where all went back to the same minute, none of them can notice, and would give revisions,
    and locks their tokens, a second time. All ETags and If-Match of before are void then.

    \b
    lb cluster bump-revision
    """
    plain = _act("POST", "/v1/cluster/bump-revision", {})
    answer(plain, f"the registry goes on from revision {plain['revision']}")


def is_well(plain: dict[str, Any]) -> bool:
    """Whether nothing has to be done about a group."""
    fine = plain["state"] in ("ok", "alone") and not plain.get("detail")
    return bool(fine and plain.get("quorum", True))


def _print_group(plain: dict[str, Any]) -> None:
    state = "ok" if is_well(plain) else plain["state"]
    put(
        f"group {plain['id'] or '(none yet)'}  {colour(state)}"
        f"  leader {plain['leader'] or 'none'}, term {plain['term']}, revision {plain['revision']}"
    )
    for line in in_words(plain):
        put(f"  {line}")
    if members := members_of(plain):
        print_table(HEADERS, [_row(each, plain["leader"]) for each in members])


def _row(each: dict[str, Any], leader: str) -> tuple[str, ...]:
    contact = each.get("last_contact_ms")
    role = "leader" if each["name"] == leader else each["role"]
    return (
        each["name"],
        role,
        each["address"],
        _or_dash(each.get("match")),
        _or_dash(each.get("lag")),
        "-" if contact is None else f"{contact} ms ago",
        "-" if each.get("uptime_s") is None else span(each["uptime_s"]),
        each.get("version") or "-",
        (each.get("config_hash") or "-")[:HASH_SHOWN],
    )


def _or_dash(value: int | None) -> str:
    return "-" if value is None else str(value)


def _named(names: list[str]) -> str:
    return " and ".join([", ".join(names[:-1]), names[-1]] if len(names) > 1 else names)


def _act(method: str, path: str, body: dict[str, Any] | None = None) -> Any:
    """Have the group do something, and return what it says of that."""
    return write(method, path, body, seconds=GROUP_SECONDS_MAX).plain
