"""The defaults that the documentation states are those that Accord uses."""

import re
import tomllib
from dataclasses import MISSING, asdict, fields, is_dataclass
from pathlib import Path
from typing import Any

import pytest
from pydantic import TypeAdapter
from pydantic.fields import FieldInfo

from config.harness import ConfigDir
from lb.admin.endpoints.deploys import _parse_settings
from lb.cli.traffic.deploy import deploy
from lb.cluster.membership.bootstrap import DEFAULT_ELECTION
from lb.config.display.key_docs import EFFECTIVE_DEFAULTS, SITE_DEFAULT, describe_key, list_keys
from lb.config.display.reference import render_page
from lb.config.plugins.discovery import discover_plugins
from lb.config.plugins.plugin_settings import build_settings_section
from lb.config.sections.upstreams import PRIMARY_DEFAULTS, REDIS_DEFAULTS, WAITING_DEFAULTS
from lb.config.sites.routes import INHERITED_KEYS
from lb.config.validation.validate import section_class_at_path
from lb.config.values.quantities import Duration
from lb.config.values.section import config_keys, fixed_default
from lb.plugin.loader import load_plugin_class
from lb.proxy.cache.fill import MEMORY_BODY_BYTES

DOCS = Path(__file__).parents[2] / "docs"
PLUGINS = discover_plugins([], [])
# A row of a table whose second column is the default: its keys, and that default.
ROW = re.compile(r"^\| (`[^|]*) \| ([^|]*) \|", re.MULTILINE)
# The first concrete value after the word "default" in a sentence, or just before "by default".
STATED = re.compile(r'[Dd]efaults?\b(?!")(?:[^."]|\.\w)*?("[^"]*"|\b\d+\b)|("[^"]*") by default')


def field_of(key: str) -> FieldInfo:
    *tables, name = key.split(".")
    path: list[str] = []
    for table in tables:
        is_named = table in ("site", "listener", "route", "upstream", "providers")
        path += [table, "NAME"] if is_named else [table]
    return config_keys(section_class_at_path(path))[name]


def parse(field: FieldInfo, text: str) -> Any:
    """Return what a key becomes if `text` is written as its value in a config file."""
    return TypeAdapter(field.rebuild_annotation()).validate_python(tomllib.loads(f"key = {text}")["key"])


def documented_default(key: str) -> str:
    found = re.search(r"^  default: (.*)$", describe_key(key), re.MULTILINE)
    return found[1] if found else ""


def test_reference_is_current() -> None:
    assert (DOCS / "reference/config.md").read_text() == render_page(), "run `make docs`"


def test_writing_a_documented_default_changes_nothing() -> None:
    stated = {
        key: documented_default(key) for key in list_keys() if key not in (*EFFECTIVE_DEFAULTS, "include")
    }
    # An empty string means that the key is not set, and cannot always be written.
    values = {key: text for key, text in stated.items() if re.match(r'true|false|\d|"[^"]|\[.+\]', text)}

    assert len(values) > 100
    for key, text in values.items():
        assert parse(field_of(key), text) == fixed_default(field_of(key)), key


def test_route_of_a_site_defaults_to_the_value_of_the_site(workdir: ConfigDir) -> None:
    routes = workdir.load("""
        [site.a]
        host = "*"
        tls = false
        backends = "127.0.0.1:8000"
        timeout = "5s"
        access_log = false
        route.b.path = "/b/"
    """).config.route

    assert (routes["a.b"].timeout, routes["a.b"].access_log) == (5.0, False)
    assert {documented_default(f"site.route.{key}") for key in INHERITED_KEYS} == {SITE_DEFAULT}


def test_defaults_in_descriptions() -> None:
    """A description that starts to state a concrete default must be added here, with its source."""
    found = {}
    for key in list_keys():
        if key != "include" and (stated := STATED.search(field_of(key).description or "")):
            found[key] = (stated[1] or stated[2]).strip('"')

    assert found == {
        **{
            f"{table}.cache.body_max": str(MEMORY_BODY_BYTES >> 20)
            for table in ("site", "site.route", "route")
        },
        **{
            f"{table}.panic_threshold": REDIS_DEFAULTS["panic_threshold"]
            for table in ("site", "site.route", "upstream")
        },
        "upstream.primary": PRIMARY_DEFAULTS["health"]["interval"],
        "upstream.limits.queue": str(WAITING_DEFAULTS["queue"]),
        "upstream.limits.queue_timeout": WAITING_DEFAULTS["queue_timeout"],
    }
    assert f'A new cluster uses "{DEFAULT_ELECTION}"' in str(field_of("cluster.election").description)


def test_defaults_in_the_help_of_deploy() -> None:
    settings = _parse_settings({"addresses": ["10.0.0.1:80"]})
    helps = {each.name: getattr(each, "help", "") for each in deploy.params}

    def stated(option: str) -> str:
        return str(helps[option]).partition("Defaults to ")[2].removesuffix(".")

    assert (*map(int, stated("steps").replace("%", "").split(",")), 100) == settings.steps
    assert Duration().parse(stated("step_time")) == settings.step_time_s
    assert Duration().parse(stated("health_timeout")) == settings.health_timeout_s
    assert f"{settings.split_by} (default)" in helps["by"]


@pytest.mark.parametrize(
    ("page", "header", "table"),
    [
        ("guides/backends", "`drain` key", "upstream.drain"),
        ("reference/limits", "Listener setting", "listener"),
        ("reference/limits", "Upstream setting", "upstream"),
    ],
)
def test_tables_in_guides(page: str, header: str, table: str) -> None:
    text = (DOCS / f"{page}.md").read_text()
    tables = "".join(re.findall(rf"^\| {header} \| Default \|.*\n((?:\|.*\n)+)", text, re.MULTILINE))
    rows = [(key, cell) for key, cell in ROW.findall(tables) if cell[0] in "`0123456789"]

    assert rows
    for key, cell in rows:
        field = field_of(f"{table}.{key.strip('`')}")
        value = re.sub(r"^(\d+) (\w+)$", r'"\1\2"', cell.strip("`").replace(",", ""))  # "8 KiB" or "10,000".
        assert parse(field, value) == fixed_default(field), key


@pytest.mark.parametrize("name", PLUGINS.names("plugin"))
def test_plugin_reference(name: str) -> None:
    plugin = load_plugin_class(PLUGINS.files["plugin", name].to_dict(), name)
    assert plugin.Config is not None
    keys = config_keys(build_settings_section(plugin))
    page = (DOCS / "reference/plugins.md").read_text()
    [part] = re.findall(rf"^## {name}\n(.*?)(?=^## |\Z)", page, re.MULTILINE | re.DOTALL)
    cells = {key: cell for names, cell in ROW.findall(part) for key in re.findall(r"`(\w+)`", names)}

    for option in fields(plugin.Config):
        default = option.default if option.default_factory is MISSING else option.default_factory()
        cell = cells.get(option.name, "")
        assert (cell == "required") == (default is MISSING), option.name
        if cell == "none":
            assert not default, option.name
        elif re.fullmatch(r"`[^`]+`", cell) and cell != '`""`':
            value = parse(keys[option.name], cell.strip("`"))
            if is_dataclass(default) and not isinstance(default, type):
                value, default = value.model_dump(), asdict(default)
            assert value == default, option.name
