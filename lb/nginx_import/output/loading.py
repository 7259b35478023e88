"""Loads a draft as `lb check` would, but without the certificates and password files that it names."""

import os
from typing import Final, NamedTuple

from lb.config.load import ConfigErrors, Problem, read_and_validate
from lb.config.plugins.discovery import validate_plugins
from lb.config.sections.schema import Config
from lb.config.source.findings import ConfigFinding
from lb.config.validation.check_runner import Stage, Subject
from lb.config.validation.validate import build_config_errors
from lb.nginx_import.output.layout import Block
from lb.nginx_import.output.toml_text import block_lines
from lb.nginx_import.translation.drafts import Table

_STAND_IN_USER: Final = "nobody:$2b$12$" + "." * 53 + "\n"


class Objection(NamedTuple):
    """An error of the loader, with the table that it is about."""

    problem: Problem
    finding: ConfigFinding | None
    block: Block | None


class LoadResult(NamedTuple):
    """The loaded config, or else None and the errors."""

    config: Config | None
    objections: list[Objection]


def load_draft(blocks: list[Block], directory: str) -> LoadResult:
    """Load a draft as if this machine had all its files. The config refers to stand-ins in `directory`."""
    stand_ins: dict[str, str] = {}
    owned = [
        (line, block)
        for block in blocks
        for line in block_lines(
            block._replace(settings=_with_stand_ins(block.settings, directory, stand_ins))
        )
    ]
    path = os.path.join(directory, "lb.toml")
    texts = {**dict.fromkeys(stand_ins.values(), _STAND_IN_USER), path: "\n".join(x for x, _ in owned)}
    for name, text in texts.items():
        with open(name, "w", encoding="utf-8") as file:
            file.write(text)
    try:
        return LoadResult(_load(path), [])
    except ConfigErrors as errors:
        objections = [
            Objection(each, errors.findings.get(each), owned[each.line - 1][1] if each.line else None)
            for each in errors.problems
        ]
        return LoadResult(None, objections)


def can_append_header(name: str) -> bool:
    """Whether the `headers` plugin accepts a response header of this name."""
    entry = {"use": "headers", "response": {"append": {name: "value"}}}
    return not validate_plugins(Config.model_validate({"plugins": {"use": entry}}), "/").findings


def _with_stand_ins(settings: Table, directory: str, stand_ins: dict[str, str]) -> Table:
    plugins = [
        {
            **each,
            "file": stand_ins.setdefault(each["file"], os.path.join(directory, f"{len(stand_ins)}.users")),
        }
        if each["use"] == "basic_auth"
        else each
        for each in settings.get("plugins", ())
    ]
    return {**settings, "plugins": plugins}


def _load(path: str) -> Config:
    validated = read_and_validate(path, {})
    plugins = validated.validate_plugins(validated.config)
    if plugins.findings:
        raise build_config_errors(validated.files, plugins.findings)
    validated.require(Stage.COMPLETE, Subject(plugins.config, validated.files))
    return plugins.config
