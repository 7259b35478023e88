"""Helpers that write config files and return the loader's diagnostics."""

from collections.abc import Mapping
from functools import cache
from pathlib import Path
from textwrap import dedent

import jsonschema_rs
import pytest
import tomli

from lb.config.display.key_docs import json_schema
from lb.config.load import ConfigErrors, LoadedConfig, Problem, load

SMALLEST = """
[listener.web]
address = "0.0.0.0:8080"
upstream = "app"

[upstream.app]
backends = ["127.0.0.1:9001", "127.0.0.1:9002"]
"""


@cache  # Every test process imports this module, but few need the schema.
def schema_validator() -> jsonschema_rs.Validator:
    """Return a validator for the JSON Schema of the config."""
    return jsonschema_rs.validator_for(json_schema())


class ConfigDir:
    """A working directory, so that messages use the relative paths that an operator would see."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def write(self, text: str | bytes, name: str = "lb.toml") -> str:
        path = self.path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(text if isinstance(text, bytes) else dedent(text).encode())
        return name

    def load(self, text: str, environ: Mapping[str, str] | None = None) -> LoadedConfig:
        """Load a valid config, and check that it also matches the schema that editors use."""
        loaded = load(self.write(text), environ or {})
        schema_validator().validate(tomli.loads((self.path / "lb.toml").read_text()))
        return loaded

    def errors(self, text: str | bytes, environ: Mapping[str, str] | None = None) -> tuple[Problem, ...]:
        self.write(text)
        with pytest.raises(ConfigErrors) as raised:
            load("lb.toml", environ or {})
        return raised.value.problems

    def messages(self, text: str | bytes, environ: Mapping[str, str] | None = None) -> list[str]:
        return [f"{each.line}:{each.column} {each.message}" for each in self.errors(text, environ)]
