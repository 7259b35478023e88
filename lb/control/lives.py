"""One controller after the other, for as long as this process is wanted."""

from __future__ import annotations

import logging
import os

from lb.control.controller import Controller
from lb.control.parser import Parser, ParserProcess

log = logging.getLogger(__name__)


async def work(config_path: str, fd: int, first: ParserProcess) -> int:
    """
    Be the controller, and begin anew as often as the supervisor wants it; `first` parses.

    While another program takes over we hold nothing, but are there: if it fails, what we were
    started from may be gone from disk.
    """
    parser = Parser(config_path, first)
    try:
        while await Controller(config_path, parser).main(os.dup(fd)):
            log.debug(
                "controller paused: the controller of the other version is active during the "
                "upgrade"
            )
    finally:
        parser.close()
    return 0
