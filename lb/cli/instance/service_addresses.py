"""Checks that a systemd service could listen on the TCP addresses of its config."""

import os
from collections.abc import Iterator
from contextlib import suppress
from glob import iglob
from pathlib import Path

from lb.cli.instance.service_unit import ServiceUnit
from lb.config.checks.cross_checks import listen_addresses
from lb.config.sections.schema import Config
from lb.config.source.find_file import is_systemd_running
from lb.support.host_port import split_host_port

LISTENING = "0A"  # TCP_LISTEN, as /proc/net/tcp shows it.


def address_warnings(unit: ServiceUnit, config: Config) -> Iterator[str]:
    """
    Yield a warning for each address that the service could not bind now.

    These are not errors, because an operator who replaces another proxy validates the config before stopping
    that proxy.
    """
    has_own_network = unit.is_enabled("PrivateNetwork") or unit.value("NetworkNamespacePath")
    if os.geteuid() != 0 or has_own_network or not is_systemd_running():
        return
    from lb.supervisor.sockets import find_bind_error  # noqa: PLC0415  # also imports the event loop

    own_ports = _own_ports(unit)
    for _, address, _ in listen_addresses(config):
        if address.startswith("unix:"):
            continue
        is_own = int(split_host_port(address)[1]) in own_ports  # A restart frees these ports.
        if error := find_bind_error(address, ignore_in_use=is_own):
            yield "; ".join(filter(None, (f"{unit.name} {error.message}", error.hint)))


def _own_ports(unit: ServiceUnit) -> set[int]:
    """Return the ports on which the service listens, or systemd does for socket activation."""
    open_files = set()
    for pid in filter(str.isdigit, os.listdir("/proc")):
        if pid == "1" or unit.contains_process(pid):
            for descriptor in iglob(f"/proc/{pid}/fd/*"):
                with suppress(OSError):  # It has been closed meanwhile.
                    open_files.add(os.readlink(descriptor))
    ports = set()
    for table in iglob("/proc/net/tcp*"):
        with Path(table).open() as lines:
            for _, local, _, state, _, _, _, _, _, inode, *_ in map(str.split, lines):
                if state == LISTENING and f"socket:[{inode}]" in open_files:
                    ports.add(int(local.rpartition(":")[2], 16))
    return ports
