"""
Generates the lb(1) man page from the commands' help, so that the two never differ.

    python packaging/man_page.py >lb.1
"""

from __future__ import annotations

import re
from collections.abc import Iterator

import click

from lb import __version__
from lb.cli.root import lb
from lb.errors import EXIT_CODE_MEANINGS

FILES = """\
./lb.toml, /etc/lb/lb.toml: default config files, used if neither -c nor $LB_CONFIG is set."""


def main() -> None:
    """Print the page."""
    lines = [f'.TH LB 1 "" "Accord {__version__}" "User Commands"', ".SH NAME"]
    lines += ["lb \\- HTTP load balancer with built-in clustering"]
    lines += [".SH SYNOPSIS", ".B lb", ".I COMMAND", "[options] [arguments]", ".SH DESCRIPTION"]
    lines += [*paragraphs(lb.help or ""), ".SH COMMANDS"]
    for command, context in leaf_commands(lb, click.Context(lb, info_name="lb")):
        lines += command_section(command, context)
    lines += [".SH FILES", *paragraphs(FILES), ".SH EXIT STATUS"]
    for code, meaning in EXIT_CODE_MEANINGS.items():
        lines += [".TP", f".B {code:d}", f"{meaning.text} Try again: {meaning.try_again.lower()}."]
    click.echo("\n".join(lines))


def leaf_commands(
    group: click.Group, context: click.Context
) -> Iterator[tuple[click.Command, click.Context]]:
    """Yield each visible leaf command with its context, depth first."""
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None, f"{name} is listed"
        inner = click.Context(command, info_name=name, parent=context)
        if isinstance(command, click.Group):
            yield from leaf_commands(command, inner)
        elif not command.hidden:
            yield command, inner


def command_section(command: click.Command, context: click.Context) -> Iterator[str]:
    """Yield the lines of a command's section: usage, description and options."""
    usage = " ".join([context.command_path, *command.collect_usage_pieces(context)])
    yield f'.SS "{escape(usage)}"'
    yield from paragraphs(command.help or "")
    for parameter in command.get_params(context):
        record = parameter.get_help_record(context)
        if record is not None and "--help" not in parameter.opts:
            yield from (".TP", f".B {escape(record[0])}", escape(record[1]) or "\\&")


def paragraphs(text: str) -> Iterator[str]:
    r"""Convert click help to troff. A paragraph that begins with \b is not refilled."""
    for number, paragraph in enumerate(re.split(r"\n\s*\n", text.strip())):
        if number:
            yield ".PP"
        lines = [escape(line) for line in paragraph.replace("\f", "").splitlines()]
        if lines and lines[0].strip() == "\b":
            yield from (".nf", *lines[1:], ".fi")
        else:
            yield from (line.strip() for line in lines)


def escape(text: str) -> str:
    """Escape text so that troff does not interpret any of it."""
    escaped = text.replace("\\", "\\e").replace("-", "\\-").replace('"', "\\(dq")
    return f"\\&{escaped}" if escaped.lstrip()[:1] in {".", "'"} else escaped


if __name__ == "__main__":
    main()
