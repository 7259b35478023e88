"""Config file commands: `init`, `check` and `config`."""

from __future__ import annotations

import os
from dataclasses import replace

import click

from lb.cli.admin_client import find_admin, write
from lb.cli.lifecycle import print_changes, print_reload
from lb.cli.options import CONFIG_HELP, admin_options, output_option, query, said
from lb.cli.output import answer, print_json, put, put_text, say, wants_json
from lb.cli.root import CommandGroup
from lb.config.diff import diff as compare
from lb.config.doc import describe, json_schema, without_secrets
from lb.config.doc import show as as_toml
from lb.config.drift import live_differences
from lb.config.load import ConfigErrors, Loaded, find_config, load
from lb.config.sample import sample
from lb.config.schema import Config
from lb.config.secrets import HIDDEN_TOO
from lb.config.sources import Draft
from lb.config.static_files import unreadable
from lb.errors import ExitCode, OperatorError


class ExistsError(OperatorError):
    """The file exists, and `lb init` never overwrites a file."""


@click.command()
@click.argument("file", default="lb.toml")
def init(file: str) -> None:
    """Write a sample config file with explanatory comments.

    FILE defaults to ./lb.toml. An existing file is never overwritten. If FILE is "-", the sample is
    printed to standard output.

    \b
    Examples:
      lb init
      lb init /etc/lb/lb.toml
    """
    if file == "-":
        put_text(sample())
        return
    try:
        with open(file, "x", encoding="utf-8") as out:
            out.write(sample())
    except FileExistsError:
        raise ExistsError(
            f"{file} already exists", "choose another file name, or move the existing file"
        ) from None
    except OSError as error:
        raise OperatorError(f"cannot write {file}: {error.strerror}") from None
    say(f"wrote {file}; validate it with `lb check -c {file}`, then start with `lb run -c {file}`")


@click.command()
@click.option("-c", "--config", metavar="FILE", help=CONFIG_HELP)
@click.option(
    "--as",
    "place",
    metavar="PATH",
    help=(
        "Validate FILE as if it were installed at PATH, either as the main config file or as a"
        " file that the config given with -c includes."
    ),
)
@click.argument("file", required=False)
@output_option
@click.pass_context
def check(ctx: click.Context, config: str | None, place: str | None, file: str | None) -> None:
    """Validate a config file and report all errors.

    Each error is reported with its position in the file. The exit status is 3 if the config is
    invalid. When run as root, this command also checks that the service user can read the files
    that the config refers to.

    \b
    Examples:
      lb check lb.toml
      lb check new.toml --as /etc/lb/lb.toml
    """
    if place and not (file and os.path.exists(file)):
        raise click.UsageError("--as requires an existing FILE to validate")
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
    Load the config again as the service user, who may be unable to read files that root can.

    Return warnings for unreadable static files. Raise ConfigErrors for other unreadable files.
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
        pass  # In a container, root may not be allowed to switch users.
    return warnings


@click.group(cls=CommandGroup)
def config() -> None:
    """Show, compare and look up configuration settings.

    \b
    Examples:
      lb config diff
      lb config doc listener.timeouts.idle
    """


@config.command()
@click.option("-c", "--config", "path", metavar="FILE", help=CONFIG_HELP)
@output_option
def show(path: str | None) -> None:
    """Print the config file with all defaults filled in.

    Secrets are shown as ***.

    \b
    Examples:
      lb config show -c /etc/lb/lb.toml
    """
    loaded = load(find_config(path, os.environ), os.environ)
    _say_warnings(loaded)
    answer(without_secrets(loaded.config), lambda: put_text(as_toml(loaded.config)))


@config.command()
@admin_options
@output_option
def diff() -> None:
    """Compare the config file with the running config.

    The exit status is 1 if they differ. Secrets are not compared. The output also lists backends
    that were changed at runtime, and who changed them.

    Without -c, the instance's own config file is compared, even while a rollout overrides most of
    that file.

    \b
    Examples:
      lb config diff
      lb config diff -c new.toml
    """
    instance = find_admin()
    in_force = instance.get("/v1/config").plain
    path = said("config") or in_force["files"][0]
    loaded = load(path, os.environ)
    plain = in_force["config"]
    live = live_differences(loaded.config, instance.get("/v1/upstreams").plain["upstreams"])
    running, wanted = (
        Config.model_validate(each, context=HIDDEN_TOO)  # The API returns secrets redacted.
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
    """Print the JSON Schema of the config file.

    Editors can use the schema for completion and validation. The output is always JSON.

    \b
    Examples:
      lb config schema > lb.schema.json
    """
    print_json(json_schema())


@config.command()
@click.argument("key", required=False, default="")
@output_option
def doc(key: str) -> None:
    """Show the documentation of a config key or section.

    \b
    Examples:
      lb config doc listener.timeouts.idle
      lb config doc upstream
    """
    text = describe(key).rstrip("\n")
    answer({"key": key, "text": text}, lambda: put_text(text))


@config.command()
@admin_options
@output_option
@query("--dry-run", expose=True, is_flag=True, help="Show what would change without applying it.")
def sync(dry_run: bool) -> None:
    """Apply the backends in this instance's config to the cluster.

    Use this command if a reload reports that the config file's backends differ from the registry
    (the replicated record of backends and their state). It uses the running config and does not
    read the file again, so reload first.

    \b
    Examples:
      lb config sync --dry-run
      lb config sync
    """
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
    return "valid: " + ", ".join(f"{n} {word}{'' if n == 1 else 's'}" for n, word in counts)
