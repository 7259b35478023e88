"""The command tree of `lb`. Each command's module is imported only when it is used."""

from __future__ import annotations

import errno
import os
import sys
from typing import Any, ClassVar

import click

from lb import __version__
from lb.cli.toolkit.groups import LEADING_OPTIONS_KEY, LazyGroup
from lb.cli.toolkit.output import print_error
from lb.errors import AccordError, OperatorError, error_reason

INSTANCE_OPTIONS = frozenset({"--admin", "--ca", "-c", "--config"})
WRITE_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO)


class RootGroup(LazyGroup):
    """The top-level `lb` group. It turns expected errors into a message and an exit status."""

    # Help headings and their commands, with the everyday ones first.
    SECTIONS: ClassVar[dict[str, dict[str, tuple[str, str]]]] = {
        "Getting started": {
            "demo": (
                "instance.run:demo",
                "Run a local demo with sample backends, traffic and the dashboard.",
            ),
            "init": ("instance.config:init", "Write a short config file to start from."),
            "check": ("instance.config:check", "Validate a config file and report all errors."),
            "run": ("instance.run:run", "Start an instance in the foreground."),
        },
        "Monitoring": {
            "status": (
                "instance.lifecycle:status",
                "Show the status of the instance, or wait until it is ready.",
            ),
            "top": (
                "observe.top:top",
                "Monitor traffic and manage backends in an interactive terminal view.",
            ),
            "tail": ("observe.requests:tail", "Follow the requests of all instances live, until Ctrl-C."),
            "slow": (
                "observe.requests:slow",
                "Show the paths that take the most time, and recent slow requests.",
            ),
            "explain": (
                "observe.explain:explain",
                "Explain how a request would be routed, or how a recent request was handled.",
            ),
            "events": ("observe.events:events", "Show recent changes, or follow changes as they happen."),
        },
        "Backends and traffic": {
            "backend": ("traffic.backends:backend", "Add, change, drain or remove backends at runtime."),
            "upstream": (
                "traffic.backends:upstream",
                "List, show, export or remove upstreams, or switch their primary.",
            ),
            "deploy": (
                "traffic.deploy:deploy",
                "Replace an upstream's backends in steps, with automatic rollback.",
            ),
            "split": ("traffic.split:split", "Split a route's traffic between upstreams at runtime."),
            "host": ("traffic.hosts:host", "Add, list or remove the host names of sites at runtime."),
            "maintenance": ("traffic.maintenance:maintenance", "Turn a site's maintenance mode on or off."),
            "client": (
                "traffic.client_blocks:client",
                "List the busiest clients, and block or unblock clients.",
            ),
            "cache": ("traffic.cache:cache", "Purge cached responses on all instances."),
            "docker": (
                "traffic.docker:docker",
                "Register this host's Docker or Podman containers as backends.",
            ),
        },
        "Configuration and lifecycle": {
            "config": ("instance.config:config", "Show, compare and look up configuration settings."),
            "reload": ("instance.lifecycle:reload", "Reload the config file without dropping requests."),
            "rollout": ("cluster.rollout:rollout", "Roll out one config to all instances, or roll it back."),
            "upgrade": (
                "instance.upgrade:upgrade",
                "Switch to the installed version without dropping requests.",
            ),
            "stop": ("instance.lifecycle:stop", "Shut down the instance gracefully."),
        },
        "Tools": {
            "plugin": ("instance.plugin:plugin", "List, test and create plugins."),
            "completion": ("instance.version_and_completion:completion", "Print a shell completion script."),
            "version": (
                "instance.version_and_completion:version",
                "Print the version and build information.",
            ),
        },
        "Cluster and storage": {
            "cluster": (
                "cluster.cluster:cluster",
                "Inspect the cluster, manage its members, and back up or recover it.",
            ),
            "lock": ("cluster.lock:lock", "Manage distributed locks."),
            "store": (
                "cluster.store_migration:store",
                "Move the registry to or from an external store such as etcd.",
            ),
            "wal": ("cluster.wal:wal", "Verify or print a member's write-ahead log (WAL)."),
        },
    }
    LAZY_COMMANDS: ClassVar[dict[str, tuple[str, str]]] = {
        name: entry for commands in SECTIONS.values() for name, entry in commands.items()
    }
    HIDDEN: ClassVar[dict[str, str]] = {"upgrade-preflight": "instance.upgrade_preflight:upgrade_preflight"}
    SUGGESTIONS: ClassVar[dict[str, str]] = {
        "start": "run",
        "serve": "run",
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
    NEVER_SUGGESTED: ClassVar[frozenset[str]] = frozenset({"stop", "upgrade"})

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands under their headings, with all descriptions in the same column."""
        width = max(map(len, self.LAZY_COMMANDS))
        for heading, commands in self.SECTIONS.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), line) for name, (_, line) in commands.items()])

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Accept the options that select an instance before the subcommand as well as after it."""
        leading: list[str] = []
        while args and args[0].partition("=")[0] in INSTANCE_OPTIONS:
            size = 1 if "=" in args[0] else 2
            leading, args = leading + args[:size], args[size:]
        ctx.meta[LEADING_OPTIONS_KEY] = leading
        return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command, and print expected errors without a traceback."""
        try:
            return super().invoke(ctx)
        except OperatorError as error:
            print_error(error)
            ctx.exit(error.exit_status)
        except AccordError as error:
            print_error(error)
            ctx.exit(1)
        except OSError as error:
            if error.filename is not None:
                name = os.fsdecode(error.filename)
                print_error(OperatorError(f"cannot access {name}: {error_reason(error)}"))
                ctx.exit(1)
            if error.errno not in WRITE_ERRNOS:
                raise
            # Discard buffered output, or flushing it at exit would fail again.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            print_error(OperatorError(f"cannot write the output: {error.strerror}"))
            ctx.exit(1)


@click.group(cls=RootGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, prog_name="lb", message="%(prog)s %(version)s")
def lb() -> None:
    """Run and manage Accord, an HTTP load balancer with built-in clustering.

    Most commands connect to the admin API of a running instance. They take its address from --admin,
    $LB_ADMIN, or admin.address in the config file, in that order. The default is 127.0.0.1:9900. To
    find the config file, they try -c, $LB_CONFIG, ./lb.toml and /etc/lb/lb.toml, in that order.

    If the admin API requires a token, set $LB_TOKEN or $LB_TOKEN_FILE. For HTTPS, the CA certificates come
    from --ca, $LB_CA or the system, in that order. If a client certificate is required, set $LB_CERT and
    $LB_KEY.

    \b
    Examples:
      lb demo
      lb run --listen :8080 --to 10.0.0.4:80 10.0.0.5:80
      lb backend drain --help
    """
    for stream in (sys.stdout, sys.stderr):
        # An address or a note may contain characters that the terminal cannot encode.
        if hasattr(stream, "reconfigure"):
            stream.reconfigure(errors="backslashreplace")
