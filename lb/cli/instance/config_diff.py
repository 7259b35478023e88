"""The command `lb config diff`, which predicts a reload on the machine that runs the command."""

import os
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any

import click

from lb import __version__
from lb.admin import api_types as api
from lb.cli.instance.lifecycle import RELOAD_TIMEOUT_S, print_config_diff
from lb.cli.instance.service_unit import credentials_path, find_service_unit
from lb.cli.toolkit.admin_client import resolve_admin_client
from lb.cli.toolkit.formats import now
from lb.cli.toolkit.options import api_options, get_option
from lb.cli.toolkit.output import echo, echo_err, print_result
from lb.config.display.diff import (
    ConfigDiff,
    describe_code_changes,
    describe_edited_pages,
    describe_edited_tables,
)
from lb.config.display.diff import diff as compare
from lb.config.display.drift import find_backend_drift
from lb.config.display.toml_writer import format_value
from lb.config.partial_load import PartialConfig, find_secret_values, find_secret_values_in, load_partially
from lb.config.plugins.discovery import find_custom_code
from lb.config.plugins.known_code import code_digests
from lb.config.sections.schema import Config
from lb.config.source.diagnostics import ConfigErrors, Problem
from lb.config.values.secrets import ALLOW_REDACTED, redact_text
from lb.edits.hidden_values import find_ambiguous_routes, restore_hidden_values
from lb.edits.preview import Baseline, Preview, inheriting_routes, preview_reload
from lb.errors import AccordError, ExitCode, MissingError, OperatorError, error_reason
from lb.registry.describe import summarize_changes
from lb.registry.serialize import from_dict
from lb.support.json_types import JsonDict


@click.command()
@api_options
def diff() -> None:
    """Show what a reload of the config file would change.

    The output lists the settings that differ, where the requests of each affected host would go, and the
    commands that the file would undo. It also lists backends that were changed at runtime, and backend lists
    that the cluster has not applied. Secrets are not compared.

    The exit status is 5 if a reload would refuse the file or one of its backend lists, 14 if the command
    cannot judge that, and 1 for any other difference. While a rollout is active, the verdict is that of `lb
    rollout apply`.

    Without -c, the command reads the instance's own config file, even if the running config came from `lb
    rollout`. With -c, it needs none of the files with secrets and certificates, and runs no custom plugin
    code other than that which the instance runs. It changes nothing, does not send the file to the instance,
    and needs only a token with the role read.

    \b
    Examples:
      lb config diff
      lb config diff -c new.toml --admin https://lb-1.internal:9900
    """
    token = os.environ.get("LB_TOKEN", "")
    secrets = _printed_forms([token])
    try:
        given = get_option("config")
        if given:  # CI systems keep the output, and many people can read it.
            secrets += _printed_forms(find_secret_values(given, os.environ))
        active, upstreams = _read_instance()
        if given:  # The output also has the values that the edit replaces.
            secrets += _printed_forms(find_secret_values_in(active["config"], os.environ))
        data, status = _predict_reload(active, upstreams)
    except ConfigErrors as error:
        raise ConfigErrors([_mask_problem(each, secrets) for each in error.problems], error.count) from None
    except Exception as error:
        if isinstance(error, OperatorError) and error.exit_status != ExitCode.FAILURE:
            raise
        reason = _mask(error_reason(error), secrets)
        # Scripts accept the status of a general failure, because here it means that the file differs.
        raise MissingError(
            f"this command cannot tell whether the file would be refused: {reason}",
            (error.hint if isinstance(error, AccordError) else "")
            or "check the instance's log, and use the same version of Accord as the instance",
        ) from error
    data = _mask(data, secrets)
    print_result(data, lambda: _print_preview(data, status), status=status)


def _mask(value: Any, secrets: Sequence[str]) -> Any:
    """Return a text, or JSON data, with `***` in place of each secret."""
    if isinstance(value, dict):
        return {key: _mask(each, secrets) for key, each in value.items()}
    if isinstance(value, (list, tuple)):
        return [_mask(each, secrets) for each in value]
    return redact_text(value, secrets) if isinstance(value, str) else value


def _mask_problem(problem: Problem, secrets: Sequence[str]) -> Problem:
    """Mask an error. The name of an included file can come from a variable too."""
    file, message, hint = _mask([problem.file, problem.message, problem.hint], secrets)
    return replace(problem, file=file, message=message, hint=hint)


def _printed_forms(secrets: Iterable[str]) -> list[str]:
    """Return each way in which the secrets can appear in the output."""
    return [
        form
        for secret in map(str.strip, secrets)
        # Host and header names are printed in lower case, and changed values as TOML strings.
        for form in (secret, secret.lower(), format_value(secret)[1:-1])
    ]


def _read_instance() -> tuple[api.ActiveConfig, Sequence[api.Upstream]]:
    """Return the instance's config and upstreams."""
    instance = resolve_admin_client()
    # The instance first finishes a reload that is in progress.
    active = instance.request(
        api.ActiveConfig, "GET", "/v1/config", query={"baseline": True}, timeout_s=RELOAD_TIMEOUT_S
    ).data
    return active, instance.get(api.Upstreams, "/v1/upstreams")["upstreams"]


def _predict_reload(
    active: api.ActiveConfig, upstreams: Sequence[api.Upstream]
) -> tuple[api.ConfigPreview, ExitCode]:
    """Return the command's result and its exit status."""
    given, environ = get_option("config"), _instance_environment(active)
    path = given or active["files"][0]
    code = active["baseline"]["code"]
    file = load_partially(path, environ, active["config"], active["files"], code, is_strict=not given)
    baseline = _read_baseline(active)
    running = _from_dump(active["config"], baseline.inheriting_routes if baseline else ())
    wanted = _from_dump(file.dump, inheriting_routes(file.config))
    changes = compare(running, wanted)
    changes.changed.extend(_describe_edited_files(file, active))
    preview = Preview([], [], {}, {})
    if baseline:
        preview = preview_reload(baseline, *restore_hidden_values(running, wanted, file.config), now())
    data: api.ConfigPreview = {
        "changed": changes.changed,
        "needs_restart": changes.needs_restart,
        "live": _find_runtime_changes(running, wanted, changes, upstreams),
        "unapplied": active.get("unapplied", []),
        "traffic": [
            {
                "host": each.host,
                "requests": each.requests,
                "listeners": list(each.listeners),
                "before": each.before,
                "after": each.after,
            }
            for each in preview.traffic
        ],
        "undone": [
            {"host": each.host, "command": each.command, "detail": each.detail, "hint": each.remedy}
            for each in preview.undone
        ],
        "refused": preview.refused,
        "skipped": preview.skipped,
        "verdict": "accepted",
        "not_checked": list(_describe_limits(file, active, baseline, is_edited=bool(changes))),
    }
    if ambiguous := find_ambiguous_routes(running, wanted):
        data["not_checked"].append(
            "these renamed routes differ only in values that the instance hides, so the verdict assumes that"
            f" the file has them in the same order: {summarize_changes(ambiguous)}"
        )
    status = (
        ExitCode.FAILURE if changes or data["live"] or data["unapplied"] or preview.traffic else ExitCode.OK
    )
    if baseline is None or file.missing_includes:
        data["verdict"], status = "unknown", ExitCode.MISSING
    elif preview.refused or (preview.undone and changes.changed):  # An unchanged file only causes warnings.
        data["verdict"], status = "refused", ExitCode.REFUSED
    return data, status


def _describe_edited_files(file: PartialConfig, active: api.ActiveConfig) -> Iterator[str]:
    """Name the plugins, error pages and redirect tables that have new content, which a dump does not show."""
    baseline = active["baseline"]
    running, wanted = baseline["code"], code_digests(find_custom_code(file.config))
    shared = sorted(running.keys() & wanted.keys())
    yield from describe_code_changes({x: running[x] for x in shared}, {x: wanted[x] for x in shared})
    yield from describe_edited_pages(baseline["error_pages"], file.pages)
    yield from describe_edited_tables(baseline["redirect_files"], file.tables)


def _find_runtime_changes(
    running: Config, wanted: Config, changes: ConfigDiff, upstreams: Sequence[api.Upstream]
) -> list[str]:
    """Return the differences between the backends and the file that are not the edit's own."""
    listed = {name for name, each in running.upstream.items() if each.backends is not None}
    existing = [each for each in upstreams if each["name"] in listed]
    return find_backend_drift(wanted, existing, set(changes.backend_by_line.values()))


def _read_baseline(active: api.ActiveConfig) -> Baseline | None:
    """Return the instance's runtime state, or None if this version of Accord cannot read it."""
    try:
        return from_dict(Baseline, active["baseline"]["state"])
    except KeyError, TypeError, ValueError, AttributeError:
        return None


def _from_dump(dump: JsonDict, inheriting: Iterable[str]) -> Config:
    """Rebuild a config from its redacted dump, which is all that the admin API provides."""
    config = Config.model_validate(dump, context=ALLOW_REDACTED)
    marked = {
        name: config.route[name].model_copy(update={"inherits_destination": True}) for name in inheriting
    }
    return config.model_copy(update={"route": config.route | marked})


def _describe_limits(
    file: PartialConfig, active: api.ActiveConfig, baseline: Baseline | None, *, is_edited: bool
) -> Iterator[str]:
    """Yield a sentence for each thing that the verdict does not cover."""
    if file.unreadable_files:
        yield (
            "these files cannot be read here, so they and the plugins that use them were not checked, which"
            f" `lb check` on a member does: {summarize_changes(file.unreadable_files)}"
        )
    if file.unset_variables:
        names = summarize_changes(file.unset_variables)
        yield f"these variables are not set here, so their settings were not checked: {names}"
    if file.unknown_code:
        yield (
            "the instance is not known to run this code, so it was not run here, and its settings were not"
            f" checked or compared; `lb check` checks them: {summarize_changes(file.unknown_code)}"
        )
    for pattern in file.missing_includes:
        yield f"the instance includes files that match {pattern}, but none exists here; copy them there"
    version = active["baseline"]["version"]
    if baseline is None:
        yield f"this command cannot read the state of the instance; use its version of Accord ({version})"
        return
    if version != __version__:
        yield f"the instance runs Accord {version}, whose rules may differ from those of {__version__}"
    name = file.config.instance.name
    if len(baseline.registry.members) > 1 and name not in (
        baseline.member,
        active["config"]["instance"]["name"],
    ):
        yield (
            f'the file sets instance.name to "{name}", which member {baseline.member} would refuse;'
            " the verdict ignores that"
        )
    if is_edited and (rollout := baseline.registry.active_rollout):
        yield (
            f"rollout {rollout.id} is active, so `lb reload` applies no edit until `lb rollout detach`;"
            " the verdict is that of `lb rollout apply`"
        )
    if is_edited and baseline.differing_members:
        others = ", ".join(baseline.differing_members)
        yield (
            f"the verdict is only that of member {baseline.member}, because other members run a different"
            f" config ({others}); if most of the others run this file, its reload only warns"
        )


def _print_effects(data: api.ConfigPreview) -> None:
    if data["traffic"]:
        echo("requests that would go elsewhere:")
    for change in data["traffic"]:
        requests = f" ({change['requests']})" if change["requests"] else ""
        echo(f"  {change['host']}{requests} on {', '.join(change['listeners'])}")
        echo(f"    now:   {change['before']}")
        echo(f"    after: {change['after']}")
    if data["undone"]:
        echo("commands that would be undone:")
    for undone in data["undone"]:
        echo(f"  {undone['detail']}")
        echo(f"    to avoid that, {undone['hint']}")
    for outcome, reasons in (("refused", data["refused"]), ("skipped", data["skipped"])):
        for upstream, reason in reasons.items():
            echo(f"the backend list of {upstream} would be {outcome}: {reason}")


def _print_runtime_changes(data: api.ConfigPreview) -> None:
    """Print the backends that differ from the file. A review needs only those of the edited lists."""
    if not data["changed"] and not data["needs_restart"]:
        for line in data["live"]:
            echo(line)
        return
    edited = {line.partition(".backends ")[0] for line in data["changed"]}
    related = [line for line in data["live"] if line.partition(".backends ")[0] in edited]
    if related:
        echo("runtime changes in the edited lists:")
    for line in related:
        echo(f"  {line}")
    if others := len(data["live"]) - len(related):
        echo_err(f"runtime changes in other backend lists: {others:,}; -o json lists them")


def _print_preview(data: api.ConfigPreview, status: ExitCode) -> None:
    print_config_diff({"changed": data["changed"], "needs_restart": data["needs_restart"]})
    _print_effects(data)
    _print_runtime_changes(data)
    print_config_diff({"changed": [], "unapplied": data["unapplied"]})
    for text in data["not_checked"]:
        echo_err(f"warning: {text}")
    if data["verdict"] == "refused":
        echo_err("this file would be refused")
    elif data["verdict"] == "unknown":
        echo_err("this command cannot tell whether the file would be refused")
    elif status is ExitCode.OK:
        echo_err("the running config and the file are the same")


def _instance_environment(active: api.ActiveConfig) -> dict[str, str]:
    """Return the variables with which the instance reads its file, as far as they can be known here."""
    environ = dict(os.environ)
    if unit := find_service_unit(active["files"][0]):
        try:
            environ |= unit.environment()
        except OSError as error:
            echo_err(
                f"warning: cannot read the variables of {unit.name} ({error_reason(error)}), so settings"
                " that use them may appear to differ; run this command as root"
            )
        if os.path.isdir(credentials := credentials_path(unit.name)):
            environ["CREDENTIALS_DIRECTORY"] = credentials
    if "state_directory" in active:
        environ["STATE_DIRECTORY"] = active["state_directory"]
    return environ
