"""Each command receives the value of every option that it is given."""

import inspect
from collections.abc import Iterator

import click
import pytest

from cli.harness import run
from lb.cli.root import lb
from lb.errors import ExitCode


def commands(group: click.Group, path: str = "lb") -> Iterator[tuple[str, click.Command]]:
    ctx = click.Context(group)
    for name in (*group.list_commands(ctx), *getattr(group, "HIDDEN", ())):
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


@pytest.mark.parametrize(("path", "command"), list(commands(lb)))
def test_an_option_with_one_value_cannot_be_repeated(path: str, command: click.Command) -> None:
    for option in command.params:
        if isinstance(option, click.Option) and not (option.multiple or option.is_flag):
            result = run(*path.split()[1:], option.opts[0], "1", f"{option.opts[-1]}=2")

            assert result.exit_code == ExitCode.USAGE
            assert f"{option.opts[-1]} was given 2 times" in result.stderr


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("cache purge --host a --host b", "--host was given 2 times"),
        ("--admin 127.0.0.1:1 backend list --admin 127.0.0.1:2", "--admin was given 2 times"),
        ("-c a.toml -c b.toml status", "-c/--config was given 2 times"),
        ("backend set app a:1 --backup --no-backup", "--backup/--no-backup was given 2 times"),
        ("backend set app a:1 --label zone=a --label zone=b", '"zone" several values'),
    ],
)
def test_conflicting_values_are_an_error(words: str, error: str) -> None:
    result = run(*words.split())

    assert result.exit_code == ExitCode.USAGE
    assert error in result.stderr


def test_lists_and_plain_flags_can_be_repeated() -> None:
    assert run("cache", "purge", "--tag", "a", "--tag", "b", "--local", "--local", "--help").exit_code == 0
