"""Answers 503 with a page of yours while work is being done, but not to everybody."""

from __future__ import annotations

import os
from dataclasses import dataclass
from math import ceil
from typing import Final

from lb.plugin import (
    Duration,
    Network,
    Networks,
    Plugin,
    PublicFile,
    PublicText,
    Reply,
    Request,
    UrlPath,
    option,
    reply,
)
from lb.plugin.external import follow, read_file

LOOK_S: Final = 1.0  # From look to look at the switch.
PAGE_BYTES_MAX: Final = 1 << 20


class Maintenance(Plugin["Maintenance.Config"]):
    """Closes a route, for as long as it is used or a switch file is there."""

    name = "maintenance"

    @dataclass
    class Config:
        """What stands beside `use`."""

        flag_file: str | None = option(
            "A file, absolute: closed while it is there. Without: always.", None
        )
        body: PublicText = option("What is answered.", "503 Service Unavailable: back soon\n")
        page: PublicFile | None = option(
            "A file, absolute, whose content is answered instead.", None
        )
        content_type: PublicText = option("What body or page is.", "text/plain; charset=utf-8")
        status: int = option("The status; 503 tells robots to wait.", 503)
        retry_after: Duration = option("When to come again, for Retry-After.", 60.0)
        allow: list[Network] = option("Who gets through nevertheless.", [])
        exempt_paths: list[UrlPath] = option("Paths that stay open, with all below them.", [])

        def __post_init__(self) -> None:
            if not 400 <= self.status <= 599:
                raise ValueError("status is from 400 to 599")
            for name in (self.flag_file, self.page):
                if name is not None and not os.path.isabs(name):
                    raise ValueError(f"{name} is not absolute: nobody would know beside what")
            kind = self.content_type
            if not kind.strip() or not kind.isascii() or not kind.isprintable():
                raise ValueError("content_type is visible ASCII")

    def start(self) -> None:
        """Read the page, and look whether we are closed."""
        config = self.config
        if config.page is not None:
            follow(self, config.page, self._read, "the page it had")
        else:
            self._say(config.body)
        self._allowed = Networks(config.allow)
        self._open = [path.rstrip("/") for path in config.exempt_paths]
        self._closed = config.flag_file is None
        if config.flag_file is not None:
            self._look()
            self.ctx.every(LOOK_S, self._look)

    def _read(self) -> None:
        assert self.config.page is not None, "see start"
        self._say(read_file(self.config.page, PAGE_BYTES_MAX))

    def _say(self, body: str | bytes) -> None:
        """Answer with this from now on."""
        config = self.config
        fields = {
            "Content-Type": config.content_type,
            "Cache-Control": "no-store",
            "Retry-After": str(ceil(config.retry_after)),
        }
        self._reply = reply(config.status, fields, body)

    def on_request(self, req: Request) -> Reply | None:
        """Turn away whoever is not to get through."""
        if not self._closed or (self._open and self._stays_open(req)):
            return None
        if req.client in self._allowed:
            return None
        return self._reply

    def _look(self) -> None:
        assert self.config.flag_file is not None, "see start"
        closed = os.path.exists(self.config.flag_file)
        if closed != self._closed:
            self._closed = closed
            self.ctx.log.warning("maintenance: %s", "closed" if closed else "open again")

    def _stays_open(self, req: Request) -> bool:
        return all(
            any(path == each or path.startswith(each + "/") for each in self._open)
            for path in {req.path, req.path_with_params}
        )
