"""Every command mentioned in errors, alerts, the dashboard and the documentation exists."""

import re
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from lb.cli.root import INSTANCE_OPTIONS, lb

ROOT = Path(__file__).parents[2]
PLACES = ("lb", "conf", "docs", "README.md")
COMMAND_PATTERN = re.compile(r"(?<![\w./-])(?<!-u )lb((?: +(?:--?[a-z][\w-]*|[a-z][a-z-]*))+)")
PROSE = frozenset(
    {
        "is",
        "and",
        "to",
        "in",
        "of",
        "on",
        "or",
        "for",
        "as",
        "speaks",
        "import",
        "restarts",
        "does",
        "may",
        "where",
    }
)


def suggested_commands() -> Iterator[tuple[str, str]]:
    """Yield each quoted or printed `lb WORDS` with the file that contains it."""
    for place in PLACES:
        found = [ROOT / place] if (ROOT / place).is_file() else (ROOT / place).rglob("*.*")
        for path in found:
            if path.suffix in {".py", ".yml", ".md", ".js", ".toml", ".service"}:
                for match in COMMAND_PATTERN.finditer(path.read_text(encoding="utf-8")):
                    yield str(path.relative_to(ROOT)), match[1]


def what_is_wrong(words: str) -> str:
    """Resolve the words in the command tree, and check the options against that command."""
    command: click.Command = lb
    context = click.Context(lb)
    path = "lb"
    for word in words.split():
        if word.startswith("-"):
            options = {each for param in command.params for each in (*param.opts, *param.secondary_opts)}
            if word not in options | INSTANCE_OPTIONS | {"--help", "-h"}:
                return f"{path} has no {word}"
        elif isinstance(command, click.Group):
            if word in PROSE:
                return ""
            inner = command.get_command(context, word)
            if inner is None:
                return f"{path} has no {word}"
            command, path = inner, f"{path} {word}"
    return ""


def test_every_command_that_is_advised_exists() -> None:
    wrong = sorted(
        {
            f"{path}: lb{words}: {what}"
            for path, words in suggested_commands()
            if (what := what_is_wrong(words))
        }
    )
    if wrong:
        pytest.fail("\n".join(wrong))
