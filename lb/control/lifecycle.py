"""Runs one `Controller` after another for the lifetime of the controller process."""

import logging
import os

from lb.control.controller import Controller
from lb.control.parsing.parser_client import ParserClient, ParserProcess

log = logging.getLogger(__name__)


async def run_controller_with_restarts(config_path: str, fd: int, first: ParserProcess) -> int:
    """
    Run the controller, and restart it whenever the supervisor requests that.

    `first` is the already running parser process. During an upgrade, this process releases its
    resources but stays alive: if the upgrade fails, its code may no longer be on disk.
    """
    parser = ParserClient(config_path, first)
    try:
        while await Controller(config_path, parser, os.dup(fd)).main():
            log.debug(
                "upgrade: this controller process is paused while the other version's controller "
                "manages the instance"
            )
    finally:
        parser.close()
    return 0
