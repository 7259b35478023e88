"""`lb rollout`: one config for all instances, agreed on by all of them."""

from __future__ import annotations

import os
from datetime import datetime
from typing import Any, ClassVar

import click

from lb.cli.client import ProblemError, find_admin, write
from lb.cli.options import admin_options, note_option, output_option, query
from lb.cli.output import answer, print_table, put, say, span, utc_time
from lb.cli.tree import CommandGroup
from lb.cli.units import DURATION, in_units
from lb.config.rollout import joined
from lb.errors import OperatorError

ROLLOUT_SECONDS_MAX = 60.0  # For the slowest instance to vote, and all to take it up.

Plain = dict[str, Any]


class RolloutGroup(CommandGroup):
    """`lb rollout`."""

    MEANT: ClassVar[dict[str, str]] = dict.fromkeys(("start", "deploy", "new"), "rollout apply")


@click.group(cls=RolloutGroup)
def rollout() -> None:
    """One config for all instances: everywhere, or nowhere."""


@rollout.command()
@admin_options
@output_option
@note_option
@click.option(
    "--confirm-within",
    type=DURATION,
    metavar="TIME",
    help="Revert after so long, unless lb rollout confirm comes first.",
)
@query("--force", is_flag=True, help="Even if an upstream keeps no active backend.")
@click.argument("file", type=click.Path(dir_okay=False))
def apply(file: str, confirm_within: float | None) -> None:
    """Put a config in force on all instances, or on none.

    Each of them reads FILE with its own variables and certificates, and says yes or no; one no
    is enough. What it says in [node] [cluster] [admin] [log] [access_log] is left out: that stays
    each instance's own.

    \b
    lb rollout apply --confirm-within 5m new.toml
    """
    body: Plain = {"config": _text(file), "name": os.path.basename(file)}
    if confirm_within:
        body["confirm_within"] = in_units(confirm_within)
    try:
        plain = _post("", body)
    except ProblemError as error:
        problem = error.problem
        answer(problem, lambda: _print_votes(problem.get("rollout") or {}))
        raise
    left_out = [f"[{each}] was left out: it is each instance's own" for each in plain["left_out"]]
    since = f", as of revision {plain['revision']}"
    replaced = f", and was {plain['state']} since: {plain['reason']}" if plain["ended"] else ""
    done = f"rollout {plain['id']} is in force{since}{replaced}"
    answer(plain, *left_out, done, lambda: _say_how_long(plain))
    if not plain["ended"]:
        _exit_by(plain["members"], plain["id"])


@rollout.command()
@admin_options
@output_option
def status() -> None:
    """What is in force, and which instances go by it. Exit status 1 if one of them does not.

    \b
    lb rollout status -o json | jq .active
    """
    plain = find_admin().get("/v1/rollouts").plain
    answer(plain, lambda: _print_status(plain))
    _exit_by(plain["members"], plain["active"] or 0, aloud=False)


@rollout.command()
@admin_options
@output_option
def history() -> None:
    """What was rolled out, by whom, and what became of it; the newest first."""
    rollouts = find_admin().get("/v1/rollouts").plain["rollouts"]
    rows = [
        (
            str(each["id"]),
            utc_time(each["at"]),
            each["state"],
            each["name"],
            _whose(each),
            each["reason"],
            each["changed"],
        )
        for each in rollouts
    ]
    answer(
        rollouts,
        lambda: print_table(("ID", "OFFERED", "STATE", "FILE", "BY", "WHY", "CHANGED"), rows),
    )


@rollout.command()
@admin_options
@output_option
@note_option
def confirm() -> None:
    """Let a rollout stay that would revert by itself."""
    plain = _end("confirm")
    answer(plain, f"rollout {plain['id']} stays")


@rollout.command()
@admin_options
@output_option
@note_option
def rollback() -> None:
    """Go back, on all instances, to what was in force before; or call off a vote.

    Backends become what they were, too. Nobody votes: it was good before.
    """
    plain = _end("rollback")
    answer(plain, f"rollout {plain['id']} is {plain['state']}")


@rollout.command()
@admin_options
@output_option
@note_option
def detach() -> None:
    """Let each instance's own file count again, from its next reload or start on.

    Nothing changes by this alone. Bring the files up to date first: what is in force lies in
    each data_dir as rollout.toml.
    """
    plain = _end("detach")
    answer(plain, f"rollout {plain['id']} is detached; lb reload reads the file")


def _end(how: str) -> Plain:
    """Do something to the rollout that is in force, or voted on."""
    known = find_admin().get("/v1/rollouts").plain
    id_ = (known["voting"] if how == "rollback" else None) or known["active"]
    if id_ is None:
        raise OperatorError(f"nothing is rolled out: there is nothing to {how}")
    return _post(f"/{id_}/{how}", {})


def _post(path: str, body: Plain) -> Plain:
    return dict(write("POST", f"/v1/rollouts{path}", body, seconds=ROLLOUT_SECONDS_MAX).plain)


def _print_status(plain: Plain) -> None:
    active = _find(plain, plain["active"])
    if active is None:
        say("nothing is rolled out: each instance goes by its own file")
    else:
        put(f"rollout {active['id']}  {active['state']}  {active['name']}, {_whose(active)}")
        if active["changed"]:
            put(f"  changed: {active['changed']}")
        _say_how_long(active)
    if voting := _find(plain, plain["voting"]):
        put(f"rollout {voting['id']}  voting  {voting['name']}, {_whose(voting)}")
        _print_votes(voting)
    rows = [(name, _source(each), _problem(each)) for name, each in plain["members"].items()]
    print_table(("INSTANCE", "GOES BY", "PROBLEM"), rows)


def _text(file: str) -> str:
    """Return the file, and what it includes, as one text."""
    try:
        return joined(file)
    except UnicodeDecodeError:
        raise OperatorError(f"{file} cannot be read: it is not UTF-8") from None
    except ValueError as error:
        raise OperatorError(str(error)) from None
    except OSError as error:
        raise OperatorError(f"{error.filename} cannot be read: {error.strerror}") from None


def _find(plain: Plain, id_: int | None) -> Plain | None:
    return next((each for each in plain["rollouts"] if each["id"] == id_), None)


def _print_votes(shown: Plain) -> None:
    for name, vote in shown.get("votes", {}).items():
        said = vote["vote"] or "has not voted"
        say(f"  {name}: {said}{', ' + vote['reason'] if 'reason' in vote else ''}")


def _say_how_long(shown: Plain) -> None:
    if "confirm_by" in shown:
        left = span(max(shown["confirm_by"] - datetime.now().timestamp(), 0))
        at = utc_time(shown["confirm_by"])
        say(f"it reverts in {left}, at {at}, unless: lb rollout confirm")


def _exit_by(members: Plain, wanted: int, *, aloud: bool = True) -> None:
    """End with status 1 if an instance does not go by what is in force."""
    behind = {name: each for name, each in members.items() if each.get("rollout") != wanted}
    for name, each in behind.items() if aloud else ():
        say(f"{name} does not go by it: {_problem(each) or 'not yet'}")
    click.get_current_context().exit(1 if behind else 0)


def _source(member: Plain) -> str:
    if "rollout" not in member:
        return "?"
    return f"rollout {member['rollout']}" if member["rollout"] else "its own file"


def _problem(member: Plain) -> str:
    return str(member.get("problem") or member.get("error") or "")


def _whose(shown: Plain) -> str:
    by = shown["by"]
    note = f": {by['note']}" if by["note"] else ""
    return f"{by['token'] + ' on ' if by['token'] else ''}{by['member']}{note}"
