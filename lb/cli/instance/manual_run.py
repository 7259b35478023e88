"""Notices that a user starts a systemd service's config by hand. This module does not import click."""

import os
import sys

from lb.config.source.find_file import SERVICE_CONFIG, find_config, is_systemd_running


def find_config_to_run(given: str | None, fd: int | None) -> str:
    """Return the config file for `lb run`, and warn if the instance would lack the service's data."""
    path = find_config(given, os.environ)
    is_manual = fd is None and "INVOCATION_ID" not in os.environ  # systemd sets it for every service.
    if is_manual and os.path.realpath(path) == os.path.realpath(SERVICE_CONFIG):
        from lb.cli.instance import service_unit  # noqa: PLC0415  # keeps it out of a service's memory

        if is_systemd_running() and (unit := service_unit.find_service_unit(path)):
            sys.stderr.write(
                f"warning: {path} belongs to {unit.name}, but this instance has neither the service's"
                f" variables nor its default data directory; run `systemctl start {unit.name}` instead\n"
            )
    return path
