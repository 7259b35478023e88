"""Creates the local admin socket, and the file by which the `lb` command recognises its instance."""

import asyncio
import json
import logging
import os
import socket
from pathlib import Path

from lb.admin.server import Server
from lb.config.sections.schema import Config
from lb.control.workers.supervisor_client import SupervisorClient
from lb.errors import StartError, error_reason
from lb.storage.atomic_file import AtomicFileIo, NotDurableError
from lb.support.local_socket import DESCRIPTION_FILE, SOCKET_FILE, network_namespace

log = logging.getLogger(__name__)


async def bind_local_admin_socket(
    supervisor: SupervisorClient, config: Config, config_path: str
) -> socket.socket | None:
    """
    Return the listening socket, or None after a warning, because traffic does not depend on it.

    The supervisor holds the socket, so callers wait in its queue during an upgrade or a controller's restart.
    """
    address = f"unix:{os.path.join(config.instance.data_dir, SOCKET_FILE)}"
    try:
        await asyncio.to_thread(_write_description, config, config_path)
    except (OSError, NotDurableError) as error:
        reason = error_reason(error)
        log.warning("cannot write %s: %s; `lb` may need --admin %s", DESCRIPTION_FILE, reason, address)
    try:
        [sock] = await supervisor.bind_controller_addresses([address])
    except StartError as error:
        log.warning("%s; until a reload, `lb` uses admin.address, where it needs a token", error.message)
        return None
    return sock


async def recreate_deleted_socket(
    admin: Server, supervisor: SupervisorClient, config: Config, config_path: str
) -> None:
    """If the socket's file is missing, bind a new socket and serve `admin` on it."""
    exists = await asyncio.to_thread(os.path.exists, os.path.join(config.instance.data_dir, SOCKET_FILE))
    if not exists and (sock := await bind_local_admin_socket(supervisor, config, config_path)):
        await admin.listen(sock)


def _write_description(config: Config, config_path: str) -> None:
    """Replace the file only if necessary, because a controller may restart on a full or read-only disk."""
    description = {
        "config": os.path.abspath(config_path),
        "address": config.admin.address,
        "network": network_namespace(),
    }
    path, content = Path(config.instance.data_dir, DESCRIPTION_FILE), json.dumps(description).encode()
    if AtomicFileIo().read(path) != content:
        AtomicFileIo().replace(path, content)
