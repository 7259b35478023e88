"""Commands about config files: `init`, `check` and `config`."""

from __future__ import annotations

import os
from dataclasses import replace

import click

from lb.cli.client import find_admin, write
from lb.cli.instance import print_changes, print_reload
from lb.cli.options import admin_options, output_option, query, said
from lb.cli.output import answer, print_json, put, put_text, say, wants_json
from lb.cli.tree import CommandGroup
from lb.config.diff import diff as compare
from lb.config.doc import describe, json_schema, without_secrets
from lb.config.doc import show as as_toml
from lb.config.files import Draft
from lb.config.live import live_differences
from lb.config.load import ConfigErrors, Loaded, find_config, load
from lb.config.sample import sample
from lb.config.schema import Config
from lb.config.secrets import HIDDEN_TOO
from lb.config.served import unreadable
from lb.errors import ExitCode, OperatorError


class ExistsError(OperatorError):
    """`lb init` never writes over a file."""


@click.command()
@click.argument("file", default="lb.toml")
def init(file: str) -> None:
    """Write an annotated config file, FILE or ./lb.toml; "-" prints it."""
    if file == "-":
        put_text(sample())
        return
    try:
        with open(file, "x", encoding="utf-8") as out:
            out.write(sample())
    except FileExistsError:
        raise ExistsError(
            f"{file} is there already", "name another file, or move it away"
        ) from None
    except OSError as error:
        raise OperatorError(f"{file} cannot be written: {error.strerror}") from None
    say(f"wrote {file}; next: lb check -c {file}, then lb run -c {file}")


@click.command()
@click.option("-c", "--config", metavar="FILE", help="The config file.")
@click.option(
    "--as",
    "place",
    metavar="PLACE",
    help="Judge FILE as if it lay at PLACE already, alone or as a part of -c.",
)
@click.argument("file", required=False)
@output_option
@click.pass_context
def check(ctx: click.Context, config: str | None, place: str | None, file: str | None) -> None:
    """Check a config file; all errors at once, each with its place."""
    if place and not (file and os.path.exists(file)):
        raise click.UsageError("--as wants a FILE that exists, to be judged as if it lay there")
    path = find_config(config or place or file, os.environ)
    try:
        loaded = load(path, os.environ, draft=Draft(place, file) if place and file else None)
        if os.geteuid() == 0 and not place:
            more = _judge_as_service(path, loaded.config)
            loaded = replace(loaded, warnings=tuple(dict.fromkeys((*loaded.warnings, *more))))
    except ConfigErrors as error:
        if wants_json():
            answer({"ok": False, **error.as_plain()}, status=error.exit_status)
        raise
    answer(
        {"ok": True, "files": list(loaded.files), "warnings": list(loaded.warnings)},
        lambda: _say_warnings(loaded),
        lambda: put(f"{path}: {_summary(loaded.config)}"),
    )


def _judge_as_service(path: str, config: Config) -> list[str]:
    """
    Have what root may read, and the service may not, be the error that it is going to be.

    Files that routes serve are only warned of: return these warnings.
    """
    from lb.cli.service_user import service_user  # noqa: PLC0415 - only root needs it

    user = service_user(path, config.node.data_dir)
    if user is None:
        return []
    warnings: list[str] = []
    try:
        with user.in_our_place():
            warnings += unreadable(config)
            load(path, os.environ)
    except ConfigErrors as error:
        lent = tuple(f"{each}: " for each in user.lent)
        if found := [each for each in error.problems if not each.message.startswith(lent)]:
            raise ConfigErrors(found) from None
    except PermissionError:
        pass  # Root of a container may not be allowed to be anybody else.
    return warnings


@click.group(cls=CommandGroup)
def config() -> None:
    """Show, compare and explain configuration."""


@config.command()
@click.option("-c", "--config", "path", metavar="FILE", help="The config file.")
@output_option
def show(path: str | None) -> None:
    """The config with every default filled in; secrets as ***."""
    loaded = load(find_config(path, os.environ), os.environ)
    _say_warnings(loaded)
    answer(without_secrets(loaded.config), lambda: put_text(as_toml(loaded.config)))


@config.command()
@admin_options
@output_option
def diff() -> None:
    """What the file would change in the running instance, secrets aside; exit status 1 if any.

    Without -c the file is the one that the instance runs by, also while a rollout replaces most
    of it. Also where backends are not as the file has them by now, and who has changed them.
    """
    instance = find_admin()
    in_force = instance.get("/v1/config").plain
    path = said("config") or in_force["files"][0]
    loaded = load(path, os.environ)
    plain = in_force["config"]
    live = live_differences(loaded.config, instance.get("/v1/upstreams").plain["upstreams"])
    running, wanted = (
        Config.model_validate(each, context=HIDDEN_TOO)  # Its secrets are not shown to anyone.
        for each in (plain, loaded.config.model_dump(mode="json"))
    )
    changes = compare(running, wanted)
    plain = {**changes.as_plain(), "live": live}
    if changes or live:
        answer(plain, lambda: print_changes(plain), status=1)
    else:
        answer(plain, "the running config and the file are the same")


@config.command()
@output_option
def schema() -> None:
    """The JSON Schema of the config file, for editors; JSON in any case."""
    print_json(json_schema())


@config.command()
@click.argument("key", required=False, default="")
@output_option
def doc(key: str) -> None:
    """What KEY means: lb config doc listener.timeouts.idle."""
    text = describe(key).rstrip("\n")
    answer({"key": key, "text": text}, lambda: put_text(text))


@config.command()
@admin_options
@output_option
@query("--dry-run", expose=True, is_flag=True, help="Only say what would change.")
def sync(dry_run: bool) -> None:
    """Make the group's view of the file what this instance's file says."""
    plain = write("POST", "/v1/config/sync").plain
    status = ExitCode.REFUSED if plain.get("refused") else ExitCode.OK
    answer(plain, lambda: print_reload(plain, dry_run), status=status)


def _say_warnings(loaded: Loaded) -> None:
    for line in loaded.warnings:
        say(f"warning: {line}")


def _summary(loaded: Config) -> str:
    counts = (
        (len(loaded.listener), "listener"),
        (len(loaded.route), "route"),
        (len(loaded.upstream), "upstream"),
    )
    return "good: " + ", ".join(f"{n} {word}{'' if n == 1 else 's'}" for n, word in counts)
