"""`lb rollout`: apply one config to all instances, if all of them accept it."""

from __future__ import annotations

import os
from datetime import datetime
from typing import Any, ClassVar

import click

from lb.cli.admin_client import ProblemError, find_admin, write
from lb.cli.options import admin_options, note_option, output_option, query
from lb.cli.output import answer, print_table, put, say, span, utc_time
from lb.cli.param_types import DURATION, in_units
from lb.cli.root import CommandGroup
from lb.config.rollout import joined
from lb.errors import OperatorError

ROLLOUT_SECONDS_MAX = 60.0  # For every instance to vote and then apply the config.

Plain = dict[str, Any]


class RolloutGroup(CommandGroup):
    """The `lb rollout` group, with hints for command names that users often try."""

    MEANT: ClassVar[dict[str, str]] = dict.fromkeys(("start", "deploy", "new"), "rollout apply")


@click.group(cls=RolloutGroup)
def rollout() -> None:
    """Roll out one config to all instances, or roll it back.

    \b
    Examples:
      lb rollout apply new.toml
      lb rollout rollback
    """


@rollout.command()
@admin_options
@output_option
@note_option
@click.option(
    "--confirm-within",
    type=DURATION,
    help="Restore the previous config automatically unless `lb rollout confirm` is run "
    "within this time.",
)
@query(
    "--force",
    is_flag=True,
    help="Apply the config even if it leaves an upstream without an active backend.",
)
@click.argument("file", type=click.Path(dir_okay=False))
def apply(file: str, confirm_within: float | None) -> None:
    """Apply a config file to all instances, or to none if any instance rejects it.

    Each instance validates FILE with its own environment variables and certificates, and then
    votes. A single rejection cancels the rollout.

    The [node], [cluster], [admin], [log] and [access_log] sections are not rolled out. Each
    instance keeps reading them from its own config file.

    \b
    Examples:
      lb rollout apply new.toml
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
    left_out = [
        f"[{each}] was not rolled out: each instance reads it from its own config file"
        for each in plain["left_out"]
    ]
    since = f" as of revision {plain['revision']}"
    replaced = f", but has since been {plain['state']}: {plain['reason']}" if plain["ended"] else ""
    done = f"rollout {plain['id']} became active{since}{replaced}"
    answer(plain, *left_out, done, lambda: _say_how_long(plain))
    if not plain["ended"]:
        _exit_by(plain["members"], plain["id"])


@rollout.command()
@admin_options
@output_option
def status() -> None:
    """Show which config was deployed to the whole cluster, and which instances use it.

    The exit status is 1 if an instance does not use the active rollout.

    \b
    Examples:
      lb rollout status
      lb rollout status -o json | jq .active
    """
    plain = find_admin().get("/v1/rollouts").plain
    answer(plain, lambda: _print_status(plain))
    _exit_by(plain["members"], plain["active"] or 0, aloud=False)


@rollout.command()
@admin_options
@output_option
def history() -> None:
    """List past rollouts with their authors and results, newest first.

    \b
    Examples:
      lb rollout history
    """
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
        lambda: print_table(("ID", "STARTED", "STATE", "FILE", "BY", "REASON", "CHANGED"), rows),
    )


@rollout.command()
@admin_options
@output_option
@note_option
def confirm() -> None:
    """Confirm the active rollout so that it is not reverted automatically.

    This is needed only for a rollout that was applied with --confirm-within.

    \b
    Examples:
      lb rollout confirm
    """
    plain = _end("confirm")
    answer(plain, f"rollout {plain['id']} is confirmed")


@rollout.command()
@admin_options
@output_option
@note_option
def rollback() -> None:
    """Restore the previous config on all instances, or cancel a pending rollout.

    The previous backends are restored too. The instances do not vote on a rollback.

    \b
    Examples:
      lb rollout rollback --note "error rate increased"
    """
    plain = _end("rollback")
    answer(plain, f"rollout {plain['id']} is {plain['state']}")


@rollout.command()
@admin_options
@output_option
@note_option
def detach() -> None:
    """Return control of the config to each instance's own config file.

    The running config does not change until an instance is reloaded or restarted. Update the config
    files first. The rolled-out config is stored as rollout.toml in each instance's data_dir.

    \b
    Examples:
      lb rollout detach
    """
    plain = _end("detach")
    answer(
        plain,
        f"rollout {plain['id']} is detached; run `lb reload` on each instance to load its own"
        " config file",
    )


def _end(how: str) -> Plain:
    """Confirm, roll back or detach the active rollout. A rollback prefers one that is in voting."""
    known = find_admin().get("/v1/rollouts").plain
    id_ = (known["voting"] if how == "rollback" else None) or known["active"]
    if id_ is None:
        raise OperatorError(f"`lb rollout {how}` requires an active rollout, but there is none")
    return _post(f"/{id_}/{how}", {})


def _post(path: str, body: Plain) -> Plain:
    return dict(write("POST", f"/v1/rollouts{path}", body, seconds=ROLLOUT_SECONDS_MAX).plain)


def _print_status(plain: Plain) -> None:
    active = _find(plain, plain["active"])
    if active is None:
        say("no rollout is active: each instance uses its own config file")
    else:
        put(f"rollout {active['id']}  {active['state']}  {active['name']}, {_whose(active)}")
        if active["changed"]:
            put(f"  changed: {active['changed']}")
        _say_how_long(active)
    if voting := _find(plain, plain["voting"]):
        put(f"rollout {voting['id']}  voting  {voting['name']}, {_whose(voting)}")
        _print_votes(voting)
    rows = [(name, _source(each), _problem(each)) for name, each in plain["members"].items()]
    print_table(("INSTANCE", "CONFIG SOURCE", "PROBLEM"), rows)


def _text(file: str) -> str:
    """Return a config file and its includes as one text."""
    try:
        return joined(file)
    except UnicodeDecodeError:
        raise OperatorError(f"cannot read {file}: it is not valid UTF-8") from None
    except ValueError as error:
        raise OperatorError(str(error)) from None
    except OSError as error:
        raise OperatorError(f"cannot read {error.filename}: {error.strerror}") from None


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
        say(f"the rollout reverts in {left}, at {at}, unless you run `lb rollout confirm`")


def _exit_by(members: Plain, wanted: int, *, aloud: bool = True) -> None:
    """Exit with status 1 if any instance is not running rollout `wanted`, and otherwise with 0."""
    behind = {name: each for name, each in members.items() if each.get("rollout") != wanted}
    for name, each in behind.items() if aloud else ():
        say(f"{name} has not applied the rollout: {_problem(each) or 'still pending'}")
    click.get_current_context().exit(1 if behind else 0)


def _source(member: Plain) -> str:
    if "rollout" not in member:
        return "?"
    return f"rollout {member['rollout']}" if member["rollout"] else "local file"


def _problem(member: Plain) -> str:
    return str(member.get("problem") or member.get("error") or "")


def _whose(shown: Plain) -> str:
    by = shown["by"]
    note = f": {by['note']}" if by["note"] else ""
    return f"{by['token'] + ' on ' if by['token'] else ''}{by['member']}{note}"
