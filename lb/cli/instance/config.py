"""Config file commands: `init`, `check` and `config`."""

from __future__ import annotations

import os
from dataclasses import replace
from typing import ClassVar

import click

from lb.admin import api_types as api
from lb.cli.instance.lifecycle import print_config_diff
from lb.cli.toolkit.admin_client import resolve_admin_client
from lb.cli.toolkit.groups import SuggestingCommandGroup
from lb.cli.toolkit.options import CONFIG_HELP, admin_options, get_option, output_option
from lb.cli.toolkit.output import echo, echo_err, echo_text, print_json, print_result, wants_json
from lb.config.display import toml_writer
from lb.config.display.diff import diff as compare
from lb.config.display.drift import find_backend_drift
from lb.config.display.key_docs import describe_key, dump_without_secrets, json_schema
from lb.config.display.sample_config import read_sample_config
from lb.config.display.sites_display import EXPANDED_NOTE, with_written_sites
from lb.config.files.static_files import unreadable_file_warnings
from lb.config.load import ConfigErrors, LoadedConfig, find_config, load
from lb.config.sections.schema import Config
from lb.config.source.sources import CandidateFile, ConfigFiles
from lb.config.validation.renamed_keys import rename_running_config
from lb.config.values.secrets import ALLOW_REDACTED
from lb.errors import ExistsError, OperatorError, StartError, error_reason


@click.command()
@click.argument("file", default="lb.toml")
def init(file: str) -> None:
    """Write a short config file to start from.

    FILE defaults to ./lb.toml. An existing file is never overwritten. If FILE is "-", the sample is
    printed to standard output.

    \b
    Examples:
      lb init
      lb init /etc/lb/lb.toml
    """
    if file == "-":
        echo_text(read_sample_config())
        return
    try:
        with open(file, "x", encoding="utf-8") as out:
            out.write(read_sample_config())
    except FileExistsError:
        raise ExistsError(
            f"{file} already exists", "choose another file name, or move the existing file"
        ) from None
    except OSError as error:
        raise OperatorError(f"cannot write {file}: {error.strerror}") from None
    echo_err(f"wrote {file}; validate it with `lb check -c {file}`, then start with `lb run -c {file}`")


@click.command()
@click.option("-c", "--config", metavar="FILE", help=CONFIG_HELP)
@click.option(
    "--as",
    "place",
    metavar="PATH",
    help=(
        "Validate FILE as if it were installed at PATH. If PATH is an included file, give the main config"
        " file with -c."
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
    if config and file and not place:
        raise click.UsageError("give either -c or FILE; to validate FILE as an included file, add --as")
    path = find_config(config or place or file, os.environ)
    draft = CandidateFile(place, file) if place and file else None
    try:
        loaded = load(path, os.environ, draft=draft, check_stored_rollout=True)
        if os.geteuid() == 0 and not place:
            extra = _validate_as_service_user(path, loaded.config)
            loaded = replace(loaded, warnings=tuple(dict.fromkeys((*loaded.warnings, *extra))))
        if "name" in loaded.config.instance.model_fields_set:
            loaded = replace(loaded, warnings=(*loaded.warnings, *_check_name(path, draft, loaded.config)))
    except ConfigErrors as error:
        if wants_json():
            print_result({"ok": False, **error.to_dict()}, status=error.exit_status)
        raise
    print_result(
        {"ok": True, "files": list(loaded.files), "warnings": list(loaded.warnings)},
        lambda: _print_warnings(loaded),
        lambda: echo(f"{path}: {_format_section_counts(loaded.config)}"),
    )


def _check_name(path: str, draft: CandidateFile | None, config: Config) -> list[str]:
    """Raise ConfigErrors if a start would refuse `instance.name`. Return a warning if that is unknown."""
    from lb.cluster.membership.renaming import find_refused_rename  # noqa: PLC0415 - most configs set no name

    try:
        refusal = find_refused_rename(config)
    except (OSError, StartError) as error:
        unknown = f"instance.name was not compared with the name in the data_dir: {error_reason(error)}"
        return [unknown] if config.cluster else []
    if refusal is None:
        return []
    files = ConfigFiles(os.environ, draft)
    files.read(path)
    raise ConfigErrors([files.make_problem(("instance", "name"), *refusal)])


def _validate_as_service_user(path: str, config: Config) -> list[str]:
    """
    Load the config again as the service user, who may be unable to read files that root can.

    Return warnings for unreadable static files. Raise ConfigErrors for other unreadable files.
    """
    from lb.cli.instance.service_user import find_service_user  # noqa: PLC0415 - only root needs it

    user = find_service_user(path, config.instance.data_dir)
    if user is None:
        return []
    warnings: list[str] = []
    try:
        with user.impersonate():
            warnings += unreadable_file_warnings(config)
            load(path, os.environ)
    except ConfigErrors as error:
        credential_prefixes = tuple(f"{each}: " for each in user.credential_files)
        if found := [each for each in error.problems if not each.message.startswith(credential_prefixes)]:
            raise ConfigErrors(found) from None
    except PermissionError:
        pass  # In a container, root may not be allowed to switch users.
    return warnings


class ConfigCommandGroup(SuggestingCommandGroup):
    """The `lb config` group, with hints for command names that users often try."""

    SUGGESTIONS: ClassVar[dict[str, str]] = {"apply": "rollout apply", "check": "check", "reload": "reload"}


@click.group(cls=ConfigCommandGroup)
def config() -> None:
    """Show, compare and look up configuration settings.

    \b
    Examples:
      lb config diff
      lb config doc listener.timeouts.idle
    """


@config.command()
@click.option("-c", "--config", "path", metavar="FILE", help=CONFIG_HELP)
@click.option(
    "--expanded", is_flag=True, help="Print the listeners, routes and upstreams that the sites expand into."
)
@output_option
def show(path: str | None, *, expanded: bool) -> None:
    """Print the config file with all defaults filled in.

    Secrets are shown as ***. Sites are printed as they were written. To see the listeners, routes and
    upstreams that Accord creates from them, use --expanded.

    \b
    Examples:
      lb config show -c /etc/lb/lb.toml
      lb config show --expanded
    """
    path = find_config(path, os.environ)
    loaded = load(path, os.environ)
    _print_warnings(loaded)
    data, note = dump_without_secrets(loaded.config), ""
    if loaded.config.site_names():
        if expanded:
            note = EXPANDED_NOTE
        else:
            data = with_written_sites(data, loaded.config, path, os.environ)
    print_result(data, lambda: echo_text(note + toml_writer.dumps(data)))


@config.command()
@admin_options
@output_option
def diff() -> None:
    """Compare the config file with the running config.

    The exit status is 1 if they differ. Secrets are not compared. The output also lists backends
    that were changed at runtime, and who changed them.

    Without -c, the command reads the instance's own config file, even if `lb rollout` has since replaced
    that config.

    \b
    Examples:
      lb config diff
      lb config diff -c new.toml
    """
    instance = resolve_admin_client()
    active = instance.get(api.ActiveConfig, "/v1/config")
    path = get_option("config") or active["files"][0]
    loaded = load(path, os.environ)
    live = find_backend_drift(loaded.config, instance.get(api.Upstreams, "/v1/upstreams")["upstreams"])
    running, desired = (
        Config.model_validate(each, context=ALLOW_REDACTED)  # The API returns secrets redacted.
        for each in (rename_running_config(active["config"]), loaded.config.model_dump(mode="json"))
    )
    changes = compare(running, desired)
    data: api.ConfigChanges = {
        "changed": changes.changed,
        "needs_restart": changes.needs_restart,
        "live": live,
    }
    if changes or live:
        print_result(data, lambda: print_config_diff(data), status=1)
    else:
        print_result(data, "the running config and the file are the same")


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
    text = describe_key(key).rstrip("\n")
    print_result({"key": key, "text": text}, lambda: echo_text(text))


def _print_warnings(loaded: LoadedConfig) -> None:
    for line in loaded.warnings:
        echo_err(f"warning: {line}")


def _format_section_counts(loaded: Config) -> str:
    counts = (
        (len(loaded.listener), "listener"),
        (len(loaded.route), "route"),
        (len(loaded.upstream), "upstream"),
    )
    return "valid: " + ", ".join(f"{n} {word}{'' if n == 1 else 's'}" for n, word in counts)
