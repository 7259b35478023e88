"""How a plugin declares its config options."""

import re
from dataclasses import dataclass, fields
from pathlib import Path

import pytest

from lb.config.plugins.discovery import discover_plugins
from lb.plugin import option
from lb.plugin.loader import load_plugin_class
from lb.testing import call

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
    assert [each.metadata["description"] for each in fields(Config)][:2] == ["How often.", "Where."]
    with pytest.raises(TypeError):
        Config()


def test_mutable_defaults_are_not_shared() -> None:
    Config(1.0).paths.append("/x")
    Config(1.0).names["a"] = "b"

    assert (Config(1.0).paths, Config(1.0).names) == (["/"], {})


@pytest.mark.parametrize("name", INCLUDED.names("plugin"))
def test_reference_page_lists_every_option(name: str) -> None:
    code = INCLUDED.get_load_spec("plugin", name)
    assert code is not None
    config = load_plugin_class(code, name).Config
    assert config is not None
    [part] = re.findall(rf"^## {name}\n(.*?)(?=^## |\Z)", PAGE.read_text(), re.M | re.S)

    named = set(re.findall(r"`([a-z_]+)", part))
    assert {each.name for each in fields(config)} - named == set()


@pytest.mark.parametrize(
    ("name", "settings", "sent", "header", "value"),
    [
        (
            "compress",
            {"types": "*/*", "size_min": "0"},
            "GET /\nAccept-Encoding: gzip",
            "content-encoding",
            "gzip",
        ),
        (
            "cors",
            {"origins": "https://a", "credentials": True, "headers": "*"},
            "OPTIONS /\nOrigin: https://a\nAccess-Control-Request-Method: PUT\n"
            "Access-Control-Request-Headers: x-a",
            "access-control-allow-headers",
            "x-a",
        ),
        ("redirect", {"to": "/é€"}, "GET /", "location", "/%C3%A9%E2%82%AC"),
    ],
)
def test_unusual_but_valid_setting_has_an_effect(
    name: str, settings: dict[str, object], sent: str, header: str, value: str
) -> None:
    plugin = load_plugin_class(INCLUDED.files["plugin", name].to_dict(), name)

    outcome = call(
        plugin, sent, config=settings, response="200 OK\nContent-Type: image/x-a", response_body=b"a"
    )

    assert outcome.received.headers.get(header) == value
