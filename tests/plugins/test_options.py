"""How a plugin declares its config options."""

from __future__ import annotations

import re
from dataclasses import dataclass, fields
from pathlib import Path

import pytest

from lb.config.plugins import discover_plugins
from lb.plugin import option
from lb.plugin.loader import load_plugin_class

PAGE = Path(__file__).parents[2] / "docs/reference/plugins.md"
INCLUDED = discover_plugins([], [])


@dataclass
class Config:
    rate: float = option("How often.")
    paths: list[str] = option("Where.", ["/"])
    names: dict[str, str] = option("Whom.", {})
    inner: list[int] = option("What.", lambda: [1])
    burst: int | None = option("How many.", None)


def test_option_has_a_description_and_an_optional_default() -> None:
    config = Config(1.0)

    assert (config.paths, config.names, config.inner, config.burst) == (["/"], {}, [1], None)
    assert [each.metadata["about"] for each in fields(Config)][:2] == ["How often.", "Where."]
    with pytest.raises(TypeError):
        Config()


def test_mutable_defaults_are_not_shared() -> None:
    Config(1.0).paths.append("/x")
    Config(1.0).names["a"] = "b"

    assert (Config(1.0).paths, Config(1.0).names) == (["/"], {})


@pytest.mark.parametrize("name", INCLUDED.names("plugin"))
def test_reference_page_lists_every_option(name: str) -> None:
    code = INCLUDED.get_code("plugin", name)
    assert code is not None
    config = load_plugin_class(code, name).Config
    assert config is not None
    [part] = re.findall(rf"^## {name}\n(.*?)(?=^## |\Z)", PAGE.read_text(), re.M | re.S)

    named = set(re.findall(r"`([a-z_]+)", part))
    assert {each.name for each in fields(config)} - named == set()
