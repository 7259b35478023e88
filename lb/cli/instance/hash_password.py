"""`lb hash-password`, which creates the hashes that the `basic_auth` plugin verifies."""

import os
import sys
from typing import Final

import bcrypt
import click

from lb.cli.toolkit.options import output_option
from lb.cli.toolkit.output import echo, print_result
from lb.errors import UsageError
from lb.support.text_files import ENCODING, decode_text

COST: Final = 12  # Verifying such a hash takes about a quarter of a second.
PASSWORD_BYTES_MAX: Final = 72  # bcrypt ignores the rest.


# Click's own error for a stray argument would print the password.
@click.command(context_settings={"allow_extra_args": True})
@output_option
@click.pass_context
def hash_password(ctx: click.Context) -> None:
    """Hash a password for the basic_auth plugin.

    In a terminal, the command prompts for the password. Otherwise, it reads the password from standard
    input. It prints a bcrypt hash for the plugin's `users` setting or password file.

    \b
    Examples:
      lb hash-password
      lb hash-password < password.txt
    """
    if ctx.args:
        raise UsageError(
            "this command takes no arguments, because other users can see them",
            "type the password at the prompt, or send it to standard input",
        )
    password = _read_password()
    if not password:
        raise UsageError("the password is empty", "type it at the prompt, or send it to standard input")
    if len(password) > PASSWORD_BYTES_MAX:
        raise UsageError(
            f"the password is longer than the {PASSWORD_BYTES_MAX} bytes that bcrypt uses",
            "use a shorter one",
        )
    if any(byte < 0x20 or byte == 0x7F for byte in password):  # RFC 7617, section 2.
        raise UsageError(
            "the password contains a line break or another control character, so no browser could send it",
            "give one password, on one line",
        )
    hashed = bcrypt.hashpw(password, bcrypt.gensalt(COST)).decode()
    print_result({"hash": hashed}, lambda: echo(hashed))


def _read_password() -> bytes:
    if sys.stdin is None:
        return b""
    if sys.stdin.isatty():
        typed = click.prompt(
            "Password", default="", show_default=False, hide_input=True, confirmation_prompt=True, err=True
        )
        return os.fsencode(typed)
    line = sys.stdin.buffer.read(PASSWORD_BYTES_MAX + len("\r\n".encode(ENCODING)) + 1)
    text = decode_text(line, "surrogateescape").removesuffix("\n").removesuffix("\r")
    return text.encode(errors="surrogateescape")
