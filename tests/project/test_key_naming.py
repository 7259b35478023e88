"""Config keys, plugin settings, metrics and log fields follow "How keys are named" in the reference."""

import re
from collections.abc import Iterator
from functools import cache
from typing import Any, NamedTuple, get_args

import pytest

from lb.config.plugins.discovery import read_plugin_file
from lb.config.plugins.plugin_settings import build_settings_section
from lb.config.sections.schema import Config
from lb.config.values.address_types import ListenAddress
from lb.config.values.http_types import Network, RequestHashKey
from lb.config.values.section import Section, config_keys, find_section_type
from lb.plugin.loader import load_plugin_class
from lb.telemetry.access_log_format import TEMPLATE_FIELDS
from lb.telemetry.metric_names import FAMILIES
from project.source_tree import ROOT

# The only lists of networks that are called `allow`. Each keeps all other clients out.
RESTRICTIONS = {"listener.allow", "route.allow", "ip_filter.allow"}


class Key(NamedTuple):
    """A config key or a plugin setting, with the name of its table or plugin."""

    table: str
    name: str
    types: tuple[object, ...] = ()

    def __str__(self) -> str:
        return f"{self.table}.{self.name}"

    def has_type(self, kind: type) -> bool:
        return any(isinstance(each, kind) for each in self.types)


def flatten(annotation: Any) -> Iterator[object]:
    yield annotation
    for each in get_args(annotation):
        yield from flatten(each)


def keys_of(table: str, section: type[Section]) -> Iterator[Key]:
    for name, field in config_keys(section).items():
        yield Key(table, name, (*field.metadata, *flatten(field.annotation)))
        if inner := find_section_type(field.annotation):
            yield from keys_of(name, inner)


@cache
def all_keys() -> list[Key]:
    keys = list(keys_of("", Config))
    for path in sorted((ROOT / "plugins").glob("*.py")):
        plugin = load_plugin_class(read_plugin_file(str(path), builtin=True).to_dict(), path.stem)
        keys += keys_of(path.stem, build_settings_section(plugin))
    return keys


def word_problems(name: str) -> Iterator[str]:
    """Yield the rules that any name, also that of a metric or a log field, breaks."""
    words = name.split("_")
    if not re.fullmatch(r"[a-z][a-z0-9]*(_[a-z0-9]+)*", name):
        yield "use lower case and underscores"
    if {"node", "nodes", "raft", "paxos"} & set(words):
        yield "say instance, member or cluster"
    if {"max", "min", "maximum", "minimum"} & set(words[:-1]) and name != "max_age":  # As in HTTP.
        yield "put _max or _min last"
    if "timeout" in words[:-1]:
        yield "put timeout last"
    if {"listen", "bind", "addr"} & set(words):
        yield "say address"


def key_problems(key: Key) -> Iterator[str]:
    """Yield the rules that a key breaks, judging its meaning by its table and its type."""
    yield from word_problems(key.name)
    last = key.name.rpartition("_")[2]
    if (key.table, last) in {("timeouts", "timeout"), ("limits", "max")}:
        yield f"the table's name makes _{last} redundant"
    if key.has_type(ListenAddress) and last != "address":
        yield "an address to listen on ends in address"
    if key.has_type(RequestHashKey) and last != "by":
        yield "what identifies a client ends in by"
    if key.has_type(Network) and "allow" in key.name and str(key) not in RESTRICTIONS:
        yield "an exemption is called exempt"


def test_keys_and_plugin_settings() -> None:
    assert len(all_keys()) > 400
    assert {f"{key}: {problem}" for key in all_keys() for problem in key_problems(key)} == set()


@pytest.mark.parametrize(
    "key",
    [
        Key("a", "max_concurrent"),
        Key("a", "node_name"),
        Key("limits", "requests_max"),
        Key("timeouts", "read_timeout"),
        Key("a", "port", (ListenAddress(),)),
        Key("a", "key", (RequestHashKey(("client_ip",)),)),
        Key("a", "allow", (Network(),)),
    ],
    ids=str,
)
def test_each_rule_finds_a_wrong_name(key: Key) -> None:
    assert len(list(key_problems(key))) == 1


def test_metrics_and_log_fields() -> None:
    labels = {label for metric in FAMILIES.values() for label in metric.labels}
    names = {*FAMILIES, *labels, *TEMPLATE_FIELDS}
    assert {f"{name}: {problem}" for name in names for problem in word_problems(name)} == set()
    assert "instance" in TEMPLATE_FIELDS
    assert labels.isdisjoint({"instance", "job"})  # Prometheus sets these labels itself.
