"""
Starts an instance from a config file without click, which would stay in the memory of all its processes.

This covers the ways in which a service or an upgrade calls `lb run`. All others go to `instance.run`.
"""

import sys

from lb import supervisor
from lb.cli.instance.manual_run import find_config_to_run
from lb.cli.toolkit.process import exit_on_expected_errors, finish_startup, reset_sigchld


def parse_plain_options(options: list[str]) -> tuple[str | None, int | None] | None:
    """Return the values of `--config` and `--fd`, or None if `options` need click."""
    match options:
        case []:
            return None, None
        case ["-c" | "--config", config]:
            return config, None
        case ["--config", config, "--fd", fd] if fd.isdecimal():
            return config, int(fd)
        case _:
            return None


def run_if_plain(options: list[str]) -> None:
    """Run an instance and exit, unless the options of `lb run` need click."""
    if (parsed := parse_plain_options(options)) is not None:
        config, fd = parsed
        reset_sigchld()
        finish_startup()
        with exit_on_expected_errors():
            sys.exit(supervisor.run(find_config_to_run(config, fd), fd))
