"""
List the current public interface, one item per line: a key, path or name, and its type.

`python -m compat.current` (`make -f tools/Makefile compat-list`) adds new items to the recorded list,
against which later versions are tested. It never changes or removes a line.
"""

import dataclasses
import inspect
import json
import re
import sys
from annotationlib import Format, get_annotations
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Literal, get_args, get_origin, get_type_hints

import click

import lb.plugin
import lb.plugin.external
import lb.testing
from compat.source_values import ROOT, SOURCES, source_values
from harness.registries import new_registry
from lb.admin.api_types.problem_details import PROBLEM_KINDS
from lb.admin.endpoints.deploys import _parse_settings
from lb.admin.endpoints.metrics import ON_DISK
from lb.admin.server import openapi_document
from lb.admin.stats.traffic_shares import REASONS
from lb.alarms.messages import KINDS, NotifiedEvent, WebhookBody
from lb.alarms.outbox import Notice
from lb.balance import outlier
from lb.balance.canary_analysis import Analysis
from lb.balance.retry import ERROR_KINDS, Failure
from lb.cli.root import lb as command
from lb.cluster.log.state_machine import AppliedEntry
from lb.cluster.membership.bootstrap import DEFAULT_ELECTION
from lb.config.display.key_docs import describe_key, list_keys
from lb.config.plugins.discovery import discover_plugins
from lb.config.plugins.plugin_settings import build_settings_section
from lb.config.sections.upstreams import PRIMARY_DEFAULTS, WAITING_DEFAULTS
from lb.config.values.section import Section, config_keys, find_section_type
from lb.discovery import container_labels
from lb.errors import ExitCode
from lb.http2.settings import error_code_label
from lb.plugin.loader import load_plugin_class
from lb.raft.membership import MemberChange
from lb.registry.commands import COMMANDS, BackendChange, RaiseFeatureLevel, RecordRole
from lb.registry.deploys import DeployStage
from lb.telemetry.access_log_format import JSON_FIELDS, TEMPLATE_FIELDS
from lb.telemetry.alarm_kinds import Severity
from lb.telemetry.metric_names import FAMILIES, METHODS, OTHER_METHOD
from lb.telemetry.request_record import CACHE_DESCRIPTIONS, OUTCOME_DESCRIPTIONS

# These classes also hold private state of the data path.
OURS_WITHIN = (lb.plugin.Request, lb.plugin.Response, lb.plugin.Headers)
# The compatibility policy in CHANGELOG.md explains why these parts are unstable.
UNSTABLE_PATHS = ("/", "/v1/traffic", "/v1/overview", "/v1/overview/sites", "/v1/session")
UNSTABLE_SCHEMAS = {"Explanation", "Request", "Requests", "TrafficShare", "TrafficTotals", "VersionFigures"}
UNSTABLE_COMMANDS = (" demo", " top")
UNSTABLE_NAMES = re.compile(r"http3|^plugin (Balancer|Candidate|balancer)\b")
STABLE_HELPERS = ("follow", "normalise_setting_path", "read_file")  # In `lb.plugin.external`.
RECORD = Path(__file__).with_name("recorded.txt")
HEADER = """\
# The stable interfaces. `make -f tools/Makefile compat-list` only adds lines.
# Deleting a line withdraws a promise: see "Changing a stable interface" in docs/design/development.md.
"""
ADVICE = """
Operators rely on these interfaces, so restore them. If the change is deliberate, delete their lines from
tests/compat/recorded.txt by hand, add a `breaking` fragment to changelog.d, and run
`make -f tools/Makefile compat-list` again. Users must gain from it, and need an upgrade step."""


def promises() -> dict[str, str]:
    """Return the current guarantees by name."""
    sorts = (
        _config, _defaults, _plugin_settings, _api, _events, _logs, _metrics, _notifications, _commands,
        _exit_codes, _environment, _labels, _plugins, _testing, _values,
    )  # fmt: skip
    return dict(sorted(each for sort in sorts for each in sort() if not UNSTABLE_NAMES.search(each[0])))


def recorded(file: Path = RECORD) -> dict[str, str]:
    """Return the recorded guarantees by name."""
    lines = file.read_text().splitlines()
    return dict(line.split(" = ", 1) for line in lines if line and not line.startswith("#"))


def describe_broken(before: dict[str, str], now: dict[str, str]) -> str:
    """Return the error message for the guarantees in `before` that have changed or gone, or ""."""
    lines = [
        f"{name} has changed from {shape!r} to {now[name]!r}" if name in now else f"{name} has gone"
        for name, shape in before.items()
        if now.get(name) != shape
    ]
    return "\n".join([*lines, ADVICE]) if lines else ""


def extend(file: Path, now: dict[str, str]) -> None:
    """Add new guarantees to the list in `file`. Exit without writing if a recorded one is broken."""
    if message := describe_broken(recorded(file), now):
        sys.exit(message)
    file.write_text(HEADER + "".join(f"{name} = {shape}\n" for name, shape in now.items()))


def _config() -> Iterator[tuple[str, str]]:
    for key in list_keys():
        # The range of a number may grow, so it is not guaranteed.
        [*kinds] = re.findall(r"^ *type: (.*?)(?:, \d+ to \d+)?$", describe_key(key), re.MULTILINE)
        kind = kinds[0] if kinds else "a table"
        if "one of " in kind:  # More values may be added.
            for word in re.findall(r'"([^"]*)"', kind):
                yield f"config {key} {word}", "may be written"
            kind = "a word"
        yield f"config {key}", kind


def _defaults() -> Iterator[tuple[str, str]]:
    """Yield the defaults, except those of command options, which `_commands` yields."""
    for key in list_keys():
        for default in re.findall(r"^  default: (.*)$", describe_key(key), re.MULTILINE):
            yield f"default {key}", default
    for condition, defaults in (("wait_for_backend", WAITING_DEFAULTS), ("primary", PRIMARY_DEFAULTS)):
        yield from ((f"default with {condition} {key}", json.dumps(each)) for key, each in defaults.items())
    yield "default in effect cluster.election", DEFAULT_ELECTION
    plugins = discover_plugins([], [])
    for name in plugins.names("plugin"):
        settings = load_plugin_class(plugins.files["plugin", name].to_dict(), name).Config
        for key, default in _dataclass_defaults(settings) if settings else ():
            yield f"default plugin {name} {key}", json.dumps(default)
    deploy = _parse_settings({"addresses": ["10.0.0.1:80"]})
    for key in ("steps", "step_time_s", "health_timeout_s", "split_by"):
        yield f"default of a deploy {key}", json.dumps(getattr(deploy, key))


def _dataclass_defaults(settings: Any) -> Iterator[tuple[str, object]]:
    for each in dataclasses.fields(settings):
        default = each.default if each.default_factory is dataclasses.MISSING else each.default_factory()
        if dataclasses.is_dataclass(default):
            yield from ((f"{each.name}.{key}", value) for key, value in _dataclass_defaults(default))
        elif default is not dataclasses.MISSING:
            yield each.name, default


def _plugin_settings() -> Iterator[tuple[str, str]]:
    def walk(section: type[Section], prefix: str) -> Iterator[tuple[str, str]]:
        for key, field in config_keys(section).items():
            yield prefix + key, "may be written"
            if inner := find_section_type(field.annotation):
                yield from walk(inner, f"{prefix}{key}.")

    plugins = discover_plugins([], [])
    for name in plugins.names("plugin"):
        cls = load_plugin_class(plugins.files["plugin", name].to_dict(), name)
        yield f"setting {name}", "a plugin"
        yield from walk(build_settings_section(cls), f"setting {name} ")
        yield from _literal_values(f"setting {name}", cls.Config)


def _each_value(field: str, values: Iterable[object]) -> Iterator[tuple[str, str]]:
    """Yield one line for each value, so that values can be added but not renamed."""
    yield from ((f"value of {field}: {each}", "is there") for each in values)


def _literal_values(field: str, hint: Any) -> Iterator[tuple[str, str]]:
    if get_origin(hint) is Literal:
        yield from _each_value(field, get_args(hint))
    elif dataclasses.is_dataclass(hint):
        for name, inner in get_type_hints(hint).items():
            yield from _literal_values(f"{field} {name}", inner)
    else:
        for inner in get_args(hint):
            yield from _literal_values(field, inner)


def _schema_values(field: str, schema: Any) -> Iterator[tuple[str, str]]:
    if isinstance(schema, dict):
        yield from _each_value(field, schema.get("enum", ()))
        for inner in (*schema.get("anyOf", ()), schema.get("items"), schema.get("additionalProperties")):
            yield from _schema_values(field, inner)


def _values() -> Iterator[tuple[str, str]]:
    """Yield the values that scripts and alerts compare with, for the fields whose type is only `str`."""
    yield from _each_value("access log outcome", OUTCOME_DESCRIPTIONS)
    yield from _each_value("access log tries.outcome", (each.value for each in Failure))
    yield from _each_value("access log cache", CACHE_DESCRIPTIONS)
    yield from _each_value("api Deploy.stage", DeployStage)
    yield from _each_value("api DeployStep.analysis", Analysis)
    yield from _each_value("metric lb_retries_total reason", ERROR_KINDS.values())
    yield from _each_value("metric lb_config_on_disk state", ON_DISK)
    yield from _each_value("metric lb_backend_share_differs reason", REASONS)
    causes = outlier.STATUS, outlier.TIMEOUT, outlier.ABANDONED, *outlier.CONNECT_CAUSES
    yield from _each_value("metric lb_ejections_total reason", causes)
    yield from _each_value("metric lb_http2_resets_total reason", map(error_code_label, range(256)))
    yield from _each_value("metric lb_requests_total method", (*METHODS.values(), OTHER_METHOD))
    for field in SOURCES:
        yield from _each_value(field, source_values(field))
    yield from _literal_values("api BackendChange", BackendChange)
    yield from _literal_values("webhook events.severity", Severity)
    yield from _literal_values("webhook events.state", get_type_hints(Notice)["state"])


def _notifications() -> Iterator[tuple[str, str]]:
    yield from ((f"alarm {name}", "is there") for name in KINDS)
    for prefix, body in (("", WebhookBody), ("events.", NotifiedEvent)):
        for field, kind in get_type_hints(body).items():
            yield f"webhook {prefix}{field}", kind.__name__


def _environment() -> Iterator[tuple[str, str]]:
    """Yield the variables that the code reads or sets, and those that the shipped files expand."""
    names = set()
    for path in (ROOT / "lb").rglob("*.py"):
        # A name within a longer string is only mentioned. `in os.environ` does not use its value.
        names.update(re.findall(r'"(LB_[A-Z_]+)"(?! in )', path.read_text()))
    for path in (ROOT / "conf").glob("lb*.*"):
        names.update(re.findall(r"\$\{?(LB_[A-Z_]+)", path.read_text()))
    yield from ((f"environment {name}", "is there") for name in names)


def _labels() -> Iterator[tuple[str, str]]:
    yield from ((f"label lb.{key}", "of a container") for key in container_labels.KEYS)


def _api() -> Iterator[tuple[str, str]]:
    api = openapi_document()
    for path, methods in api["paths"].items():
        if path in UNSTABLE_PATHS:
            continue
        for method, operation in methods.items():
            if method == "parameters":
                continue
            yield f"api {method.upper()} {path}", "is there"
            for each in operation.get("parameters", ()):
                yield f"api {method.upper()} {path} {each['name']}", f"in {each['in']}"
                yield from _schema_values(f"api parameter {each['name']}", each["schema"])
    schemas = api["components"]["schemas"]
    promised = [each for path, each in api["paths"].items() if path not in UNSTABLE_PATHS]
    for name in _referenced(promised, schemas) | {"Token"}:  # The login body is guaranteed.
        for field, shape in schemas[name]["properties"].items():
            yield f"api {name}.{field}", _shape(shape)
            yield from _schema_values(f"api {name}.{field}", shape)
    for code, kind in PROBLEM_KINDS.items():
        yield f"api problem {code}", str(kind.status)


def _events() -> Iterator[tuple[str, str]]:
    yield from ((f"event kind {kind}", "is there") for kind in event_kinds())


def event_kinds() -> list[str]:
    """Return the kinds of the events in `GET /v1/events`. Two commands create no revision."""
    commands = [kind for kind, cls in COMMANDS.items() if cls not in (RaiseFeatureLevel, RecordRole)]
    entries = [AppliedEntry(1, 1, new_registry(""), member_change=each.action) for each in MemberChange]
    return [*commands, *(each.kind for each in entries)]


def _referenced(node: object, schemas: dict[str, Any]) -> set[str]:
    """Return the names of the stable schemas that `node` refers to, directly or indirectly."""
    names = set(re.findall(r"#/components/schemas/(\w+)", str(node))) - UNSTABLE_SCHEMAS
    return names.union(*(_referenced(schemas[name], schemas) for name in names))


def _shape(schema: Any) -> str:
    if not isinstance(schema, dict):
        return "anything"
    if "$ref" in schema:
        return str(schema["$ref"]).rpartition("/")[2]
    if "anyOf" in schema:
        return " or ".join(sorted(map(_shape, schema["anyOf"])))
    kind = schema.get("type", "anything")
    if kind == "array":
        return f"list of {_shape(schema.get('items'))}"
    return str(kind)


def _logs() -> Iterator[tuple[str, str]]:
    yield from ((f"access log {field}", "in JSON") for field in JSON_FIELDS)
    yield from ((f"access log {{{field}}}", "in templates") for field in TEMPLATE_FIELDS)


def _metrics() -> Iterator[tuple[str, str]]:
    for name, family in FAMILIES.items():
        yield f"metric {name}", f"{family.kind.value}: {' '.join(family.labels) or 'no labels'}"


def _commands() -> Iterator[tuple[str, str]]:
    def walk(found: click.Command, path: str) -> Iterator[tuple[str, str]]:
        if path in UNSTABLE_COMMANDS:
            return
        if isinstance(found, click.Group):
            context = click.Context(found)
            for name in found.list_commands(context):
                inner = found.get_command(context, name)
                assert inner is not None
                yield from walk(inner, f"{path} {name}")
            return
        context = click.Context(found)
        words = [each for each in found.params if isinstance(each, click.Argument)]
        yield f"command{path}", " ".join(each.make_metavar(context) for each in words) or "is there"
        for each in found.params:
            if isinstance(each, click.Option) and not each.hidden:
                yield from (
                    (f"command{path} {name}", "an option") for name in (*each.opts, *each.secondary_opts)
                )
                if isinstance(each.type, click.Choice):
                    yield from _each_value(f"command{path} {each.opts[-1]}", each.type.choices)
                if not each.is_flag and isinstance(each.default, str | int | float) and each.default != "":
                    yield f"default{path} {each.opts[-1]}", str(each.default)

    yield from walk(command, "")
    # A running version calls this hidden command in the next version during an upgrade.
    preflight = command.get_command(click.Context(command), "upgrade-preflight")
    assert preflight is not None
    yield from walk(preflight, " upgrade-preflight")


def _exit_codes() -> Iterator[tuple[str, str]]:
    yield from ((f"exit {code:d}", code.name.lower().replace("_", " ")) for code in ExitCode)


def _signature(function: Any) -> str:
    return str(inspect.signature(function, annotation_format=Format.STRING))


def _plugins() -> Iterator[tuple[str, str]]:
    for name in STABLE_HELPERS:
        yield f"plugin external.{name}", _signature(getattr(lb.plugin.external, name))
    for name in lb.plugin.__all__:
        value = getattr(lb.plugin, name)
        if not inspect.isclass(value):
            yield f"plugin {name}", _signature(value) if callable(value) else str(value)
            continue
        yield f"plugin {name}", "a class"
        inherited = vars(value.__base__) if value in (lb.plugin.Request, lb.plugin.Response) else {}
        for attribute, member in {**inherited, **vars(value)}.items():
            shown = callable(member) or isinstance(member, property)
            if attribute.startswith("_") or (value in OURS_WITHIN and not shown):
                continue
            shape = "an attribute"
            if inspect.isfunction(member):
                shape = _signature(member)
            yield f"plugin {name}.{attribute}", shape


def _testing() -> Iterator[tuple[str, str]]:
    for name in lb.testing.__all__:
        value = getattr(lb.testing, name)
        if dataclasses.is_dataclass(value):  # Users only read these, so fields may be added.
            yield f"testing {name}", "a class"
            for field, kind in get_annotations(value, format=Format.STRING).items():
                yield f"testing {name}.{field}", kind
        else:
            yield f"testing {name}", _signature(value)
    bench = lb.testing.FakeContext()
    for attribute in dir(bench):
        if not attribute.startswith("_"):
            member = getattr(lb.testing.FakeContext, attribute, None)
            shape = _signature(member) if inspect.isfunction(member) else "an attribute"
            yield f"testing FakeContext.{attribute}", shape


if __name__ == "__main__":
    extend(RECORD, promises())
