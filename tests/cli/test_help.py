"""Every command documents itself, and the generated reference page is current."""

import re
import shlex
from pathlib import Path

import click
import pytest

from harness.for_each import for_each
from lb.cli.toolkit.groups import LazyGroup
from reference.cli import PAGE, commands, help_of, page

COMMANDS = {each.command_path: each for each in commands()}
every_command = for_each("path", COMMANDS)


@every_command
def test_every_command_has_an_example(path: str) -> None:
    _, examples = help_of(COMMANDS[path].command)

    assert any(f"{path} " in f"{example} " for example in examples)


@every_command
def test_examples_have_valid_options_and_arguments(
    path: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "names.txt").touch()  # Parsing the example of `lb host sync` opens it.
    context = COMMANDS[path]
    if isinstance(context.command, click.Group):
        # tests/cli/test_suggested_commands.py checks the names of their commands and options.
        return
    for example in help_of(context.command)[1]:
        if example.startswith(path):
            words = shlex.split(re.split(r" (?:\||&&|>) ", example.removeprefix(path))[0])
            context.command.make_context(path, words).close()  # Raises UsageError; runs nothing.


@every_command
def test_every_option_has_help(path: str) -> None:
    options = [each for each in COMMANDS[path].command.params if isinstance(each, click.Option)]

    assert [each.name for each in options if not each.help and not each.hidden] == []


def test_command_lists_show_the_first_line_of_each_help() -> None:
    for path, context in COMMANDS.items():
        if isinstance(context.command, LazyGroup) and context.parent:
            for name, (_, summary) in context.command.LAZY_COMMANDS.items():
                assert summary == help_of(COMMANDS[f"{path} {name}"].command)[0][0]


def test_the_reference_page_is_current() -> None:
    assert PAGE.read_text(encoding="utf-8") == page(), "run `make docs`"
