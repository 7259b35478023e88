"""Each command function accepts the parameters of its options, which no other check verifies."""

from __future__ import annotations

import inspect
from collections.abc import Iterator

import click
import pytest

from lb.cli.root import lb


def commands(group: click.Group, path: str = "lb") -> Iterator[tuple[str, click.Command]]:
    ctx = click.Context(group)
    for name in group.list_commands(ctx):
        command = group.get_command(ctx, name)
        assert command is not None, name
        if isinstance(command, click.Group):
            yield from commands(command, f"{path} {name}")
        else:
            yield f"{path} {name}", command


@pytest.mark.parametrize(("path", "command"), list(commands(lb)))
def test_command_signature_matches_its_options(path: str, command: click.Command) -> None:
    assert command.callback is not None
    signature = inspect.signature(inspect.unwrap(command.callback))
    given = {each.name: None for each in command.params if each.expose_value and each.name}

    if "ctx" in signature.parameters:
        signature.bind(None, **given)
    else:
        signature.bind(**given)
