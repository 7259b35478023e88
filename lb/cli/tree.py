"""All commands by name, each loaded when it is called and not before."""

from __future__ import annotations

import errno
import os
import re
import sys
from importlib import import_module
from itertools import takewhile
from typing import Any, ClassVar

import click

from lb import __version__
from lb.cli.output import say_error
from lb.errors import AccordError, OperatorError, reason_of
from lb.renames import FLAGS, new_command, renamed

INSTANCE_OPTIONS = frozenset({"--admin", "--ca", "-c", "--config"})
BEFORE = "lb.cli.before"  # In click's notes of one call: such options, where they come first.
NOWHERE_TO_WRITE = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO)


def _words_of(ctx: click.Context | None) -> list[str]:
    """Return the command that a context belongs to, without the program's name."""
    if ctx is None or ctx.parent is None:
        return []
    return [*_words_of(ctx.parent), ctx.info_name or ""]


class CommandGroup(click.Group):
    """A group of commands, which says of a wrong word what was probably meant."""

    MEANT: ClassVar[dict[str, str]] = {}  # What people write by habit, and what they want by it.
    NEVER_GUESSED: ClassVar[frozenset[str]] = frozenset()  # What nobody should do by a slip.

    def list_commands(self, ctx: click.Context) -> list[str]:
        """All names, in the order in which a newcomer needs them."""
        return list(self.commands)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Load the command that the words name, or say which one was probably meant."""
        name, names = args[0], self.list_commands(ctx)
        if not name.startswith("-") and self.get_command(ctx, name) is None:
            words = [*_words_of(ctx), *takewhile(lambda word: word[:1] != "-", args)][:2]
            if new := new_command(words):
                ctx.fail(renamed(f"lb {' '.join(words)}", f"lb {new}"))
            from difflib import get_close_matches  # noqa: PLC0415 - 10 ms that no good word needs

            known = [each for each in names if each not in self.NEVER_GUESSED]
            close = get_close_matches(name, known, n=1, cutoff=0.65)
            hint = f"; see {ctx.command_path} --help"
            if name in self.MEANT:
                hint = f'; write "lb {self.MEANT[name]}"'
            elif close:
                hint = f'; did you mean "{close[0]}"?'
            ctx.fail(f'there is no command "{name}"{hint}')
        found, command, rest = super().resolve_command(ctx, args)
        if not isinstance(command, click.Group):
            rest = [*ctx.meta.pop(BEFORE, ()), *rest]
        return found, command, rest

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List commands, each with how its help begins."""
        said = {name: each.get_short_help_str(1000) for name, each in self.commands.items()}
        rows = [(name, re.split(r";|\.$", text)[0] + ".") for name, text in said.items()]
        with formatter.section("Commands"):
            formatter.write_dl(rows)


class LazyGroup(CommandGroup):
    """A group whose commands are known by name, place and one line; the rest is loaded late."""

    PLACES: ClassVar[dict[str, tuple[str, str]]] = {}
    HIDDEN: ClassVar[dict[str, str]] = {}  # Commands for programs; help does not list them.

    def list_commands(self, ctx: click.Context) -> list[str]:
        """All names, in the order in which a newcomer needs them."""
        return list(self.PLACES)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Load one command."""
        target = self.PLACES[cmd_name][0] if cmd_name in self.PLACES else self.HIDDEN.get(cmd_name)
        if target is None:
            return None
        module, _, attribute = target.partition(":")
        command = getattr(import_module(f"lb.cli.{module}"), attribute)
        assert isinstance(command, click.Command)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List commands without loading them."""
        with formatter.section("Commands"):
            formatter.write_dl([(name, line) for name, (_, line) in self.PLACES.items()])


class Lb(LazyGroup):
    """The command itself: foreseeable errors become one line and an exit status."""

    PLACES: ClassVar[dict[str, tuple[str, str]]] = {
        "demo": ("running:demo", "Three toy backends, the proxy and the dashboard, to try out."),
        "run": ("running:run", "Start this instance, in the foreground."),
        "init": ("files:init", "Write an annotated config file."),
        "check": ("files:check", "Check a config file, all errors at once."),
        "config": ("files:config", "Show, compare and explain configuration."),
        "status": ("instance:status", "How the instance is; wait until it is ready."),
        "top": ("top:top", "What goes through, as it changes; keys steer backends."),
        "reload": ("instance:reload", "Reload the config file without dropping anything."),
        "stop": ("instance:stop", "Stop the instance: finish what runs, then end."),
        "upgrade": ("upgrading:upgrade", "Run what is installed now, without dropping anything."),
        "explain": ("explaining:explain", "Why a request goes where it goes."),
        "upstream": ("members:upstream", "List, show, export or remove upstreams."),
        "backend": ("members:backend", "Add, change, drain or remove backends, live."),
        "store": ("store:store", "Copy a group's registry into an existing store, or back."),
        "cluster": ("group:group", "The instances that agree: show, add, remove, recover."),
        "split": ("split:split", "Share a route's requests out among upstreams, live."),
        "client": ("clients:client", "Who asks most now; keep somebody out for a while."),
        "cache": ("cache:cache", "Void answers that were kept, on all instances."),
        "lock": ("lock:lock", "Have one of many machines do something, and the others not."),
        "rollout": ("rollout:rollout", "One config for all instances, or for none."),
        "events": ("events:events", "What changes, as it changes."),
        "plugin": ("plugin:plugin", "List, check and begin plugins."),
        "wal": ("storage:storage", "Verify or print what a member's log on disk holds."),
        "completion": ("shell:completion", "Print the shell's completion script."),
        "version": ("shell:version", "Print the version."),
    }
    HIDDEN: ClassVar[dict[str, str]] = {"upgrade-preflight": "upgrade_preflight:upgrade_preflight"}
    MEANT: ClassVar[dict[str, str]] = {
        "start": "run",
        "serve": "run",
        "restart": "upgrade",
        "validate": "check",
        "test": "check",
        "configtest": "check",
        "doc": "config doc",
        "show": "upstream show",
        "list": "upstream list",
        "block": "client block",
        "ban": "client block",
        "purge": "cache purge",
        "undo": "reload --undo",
        "backup": "cluster backup",
        "restore": "cluster restore",
        "log": "events",
        "logs": "events",
        **{each: f"backend {each}" for each in ("add", "drain", "enable", "disable", "remove")},
    }
    NEVER_GUESSED: ClassVar[frozenset[str]] = frozenset({"stop", "upgrade"})

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Take what says which instance is meant before the command as well as behind it."""
        before: list[str] = []
        while args and args[0].partition("=")[0] in INSTANCE_OPTIONS:
            size = 1 if "=" in args[0] else 2
            before, args = before + args[:size], args[size:]
        ctx.meta[BEFORE] = before
        return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command; an error that was foreseen says so in its own words."""
        try:
            return super().invoke(ctx)
        except click.NoSuchOption as error:
            if new := FLAGS.get(" ".join([*_words_of(error.ctx), error.option_name])):
                raise click.UsageError(renamed(error.option_name, new), error.ctx) from None
            raise
        except OperatorError as error:
            say_error(error)
            ctx.exit(error.exit_status)
        except AccordError as error:
            say_error(error)
            ctx.exit(1)
        except OSError as error:
            if error.filename is not None:
                name = os.fsdecode(error.filename)
                say_error(OperatorError(f"{name} cannot be used: {reason_of(error)}"))
                ctx.exit(1)
            if error.errno not in NOWHERE_TO_WRITE:
                raise
            # What is left to write would fail once more at the end.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            say_error(OperatorError(f"the output cannot be written: {error.strerror}"))
            ctx.exit(1)


@click.group(cls=Lb, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, prog_name="lb", message="%(prog)s %(version)s")
def lb() -> None:
    """Accord: an HTTP load balancer whose instances agree on their backends.

    Which instance a command talks to: --admin, $LB_ADMIN, admin.address of the config file
    (-c, $LB_CONFIG, ./lb.toml, /etc/lb/lb.toml), 127.0.0.1:9900. Where it wants a token:
    $LB_TOKEN or $LB_TOKEN_FILE. Over https://: $LB_CA names a file with its authority, $LB_CERT
    and $LB_KEY what is shown to one that demands it.
    """
    for stream in (sys.stdout, sys.stderr):
        # An address or a note may hold what the terminal's encoding lacks.
        if hasattr(stream, "reconfigure"):
            stream.reconfigure(errors="backslashreplace")
