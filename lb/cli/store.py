"""`lb store`: a group's registry, moved into an existing store and back."""

from __future__ import annotations

import click

from lb.cli.client import write
from lb.cli.options import admin_options, note_option, output_option
from lb.cli.output import answer
from lb.cli.tree import CommandGroup
from lb.config.secrets import read_file
from lb.errors import UsageError

SECONDS_MAX = 25.0


@click.group(cls=CommandGroup)
def store() -> None:
    """Where a group keeps what it agrees on: copy it into a store, or back."""


@store.command()
@admin_options
@output_option
@click.option("--to", metavar="URL", help='Like etcd://10.0.0.9; "members": back into their logs.')
@click.option("--undo", is_flag=True, help="Write here again: no instance has gone over yet.")
@click.option(
    "--password-file",
    metavar="FILE",
    help="Holds the password of the name in URL; for --undo, of the one that it was copied to.",
)
@note_option
def migrate(to: str | None, undo: bool, password_file: str | None) -> None:
    """Copy a running group's registry, and have it written to there from now on.

    Until each instance's file names the new place and is reloaded, writes are refused, and all
    route by what they have. Workers are not touched.

    \b
    lb store migrate --to etcd://10.0.0.9,10.0.0.10,10.0.0.11
    lb store migrate --to etcd://accord@10.0.0.9/lb --password-file store.password
    lb store migrate --to members
    """
    if (to is None) != undo:
        raise UsageError("say --to URL, or --undo")
    body = {"to": to or ""}
    if password_file is not None:
        try:
            body["password"] = read_file(password_file).strip()
        except (OSError, ValueError) as error:
            raise UsageError(f"{password_file} cannot be read: {error}") from None
    plain = write("POST", "/v1/store/migrate", body, seconds=SECONDS_MAX).plain
    done = f'now, on each instance: store = "{to}" in [cluster], and lb reload'
    if undo:
        done = f"the registry stays where it is, at revision {plain['revision']}"
    elif to == "members":
        done = "now, on each instance: take store out of [cluster], keep members, and lb reload"
    answer(plain, done)
