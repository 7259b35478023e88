"""Each built-in plugin declares what it is, and the core assumes the worst of any other."""

import dataclasses
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

from lb.config.plugins.discovery import discover_plugins
from lb.plugin.loader import load_plugin_class
from lb.traits import BUILTIN_TRAITS, traits_of
from lb.traits.table import PLUGINS_WITH_CHECKS

ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="module")
def classes():
    known = discover_plugins([], [])
    return {
        name: load_plugin_class(known.get_load_spec("plugin", name), name) for name in known.names("plugin")
    }


def test_table_has_the_declaration_of_every_builtin_plugin(classes):
    assert {name: cls.traits for name, cls in classes.items()} == BUILTIN_TRAITS, "run `make docs`"


def test_table_lists_every_plugin_with_checks():
    found = {each.parent.name for each in ROOT.glob("lb/builtin/*/checks.py")}
    assert found == set(PLUGINS_WITH_CHECKS), "run `make docs`"
    assert found <= BUILTIN_TRAITS.keys()


def test_only_the_checks_of_the_plugins_in_use_are_imported(tmp_path):
    site = '[site.shop]\nhost = "shop.test"\ntls = false\nbackends = "127.0.0.1:9001"\n'
    (file := tmp_path / "lb.toml").write_text(site + 'plugins = ["trace", "request_id"]\n')
    code = f"import sys; from lb.config.load import load; load({str(file)!r}, {{}}); print(*sys.modules)"
    imported = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert [each for each in imported if each.startswith("lb.builtin.") and each.endswith("checks")] == [
        "lb.builtin.trace.checks"
    ]


def test_declarations_agree_with_the_classes(classes):
    for name, cls in classes.items():
        traits = cls.traits
        assert (traits.access == "login") == cls.authenticates, name
        keys = {each.name for each in dataclasses.fields(cls.Config)} if cls.Config else set()
        assert {*traits.service_url_keys, traits.service_upstream_key} - {""} <= keys, name


def test_generator_refuses_a_plugin_without_traits(tmp_path):
    render_entry = runpy.run_path(str(ROOT / "tools/traits_table.py"))["render_entry"]
    (file := tmp_path / "new.py").write_text('class New(Plugin):\n    name = "new"\n')
    with pytest.raises(SystemExit, match="declares no traits"):
        render_entry(file)


def test_other_plugins_are_assumed_to_control_access_by_path():
    traits = traits_of("acme_auth")
    assert (traits.may_control_access, traits.grants_by_path) == (True, True)
    assert not any((traits.controls_access, traits.is_limit, traits.runs_in_maintenance))


def test_other_plugins_cannot_take_the_name_and_thus_the_traits_of_a_builtin():
    source = 'from lb.plugin import Plugin\nclass Own(Plugin):\n    name = "compress"\n'
    known = discover_plugins([], [], sources={"own.py": source})
    assert [each.message for each in known.problems] == ["plugin compress is defined twice"]
