"""Returns a maintenance page, except to allowed clients and paths."""

import os
from dataclasses import dataclass
from math import ceil
from typing import Final

from lb.plugin import (
    Duration,
    File,
    Network,
    Networks,
    Plugin,
    PublicFile,
    PublicText,
    Reply,
    Request,
    SettingError,
    UrlPath,
    option,
    reply,
)
from lb.plugin.external import follow, normalise_setting_path, read_file

POLL_INTERVAL_S: Final = 1.0  # Polling interval of the flag file.
PAGE_BYTES_MAX: Final = 1 << 20
DEFAULT_BODY: Final = "503 Service Unavailable: back soon\n"


class Maintenance(Plugin["Maintenance.Config"]):
    """Returns the maintenance response, either always or while a flag file exists."""

    name = "maintenance"

    @dataclass
    class Config:
        """The settings of this plugin."""

        flag_file: File | None = option(
            "Path of a file that turns maintenance mode on while it exists. If"
            " unset, maintenance mode is always on.",
            None,
        )
        body: PublicText = option("Body of the maintenance response.", DEFAULT_BODY)
        page: PublicFile | None = option("Path of a file to send instead of `body`.", None)
        content_type: PublicText = option(
            "Content-Type of the maintenance response.", "text/plain; charset=utf-8"
        )
        status: int = option(
            "Status code of the maintenance response. 503 makes crawlers retry later.",
            503,
            schema={"minimum": 400, "maximum": 599},
        )
        retry_after: Duration = option("Value of the Retry-After header.", 60.0)
        exempt: list[Network] = option("Client addresses or CIDR ranges that bypass maintenance mode.", [])
        exempt_paths: list[UrlPath] = option("Path prefixes that stay available during maintenance.", [])

        def __post_init__(self) -> None:
            if not 400 <= self.status <= 599:
                raise SettingError("status", "status must be between 400 and 599")
            if self.flag_file == "":
                raise SettingError(
                    "flag_file", "flag_file must not be empty; remove it to turn maintenance mode on"
                )
            if self.page is not None and self.body != DEFAULT_BODY:
                raise SettingError(
                    ("body", "page"), "body has no effect, because page is sent instead; remove one of them"
                )
            self.exempt_paths = [normalise_setting_path("exempt_paths", each) for each in self.exempt_paths]
            kind = self.content_type
            if not kind.strip() or not kind.isascii() or not kind.isprintable():
                raise SettingError("content_type", "content_type must consist of printable ASCII characters")

    def start(self) -> None:
        """Load the page, and start polling the flag file."""
        config = self.config
        if config.page is not None:
            follow(self, config.page, self._load_page, "the previous page")
        else:
            self._build_reply(config.body)
        self._exempt_clients = Networks(config.exempt)
        self._exempt = [path.rstrip("/") for path in config.exempt_paths]
        self._enabled = config.flag_file is None
        if config.flag_file is not None:
            self._poll_flag_file()
            self.ctx.every(POLL_INTERVAL_S, self._poll_flag_file)

    def _load_page(self) -> None:
        assert self.config.page is not None, "internal error: no maintenance page is set"
        self._build_reply(read_file(self.config.page, PAGE_BYTES_MAX))

    def _build_reply(self, body: str | bytes) -> None:
        """Build the maintenance response with this body."""
        config = self.config
        fields = {
            "Content-Type": config.content_type,
            "Cache-Control": "no-store",
            "Retry-After": str(ceil(config.retry_after)),
        }
        self._reply = reply(config.status, fields, body)

    def on_request(self, req: Request) -> Reply | None:
        """Return the maintenance response, unless the client or the path is exempt."""
        if not self._enabled or (self._exempt and self._is_exempt(req)):
            return None
        if req.is_client_in(self._exempt_clients):
            return None
        return self._reply

    def _poll_flag_file(self) -> None:
        assert self.config.flag_file is not None, "internal error: no flag_file is set"
        enabled = os.path.exists(self.config.flag_file)
        if enabled != self._enabled:
            self._enabled = enabled
            self.ctx.log.warning("maintenance: %s", "mode is on" if enabled else "mode is off")

    def _is_exempt(self, req: Request) -> bool:
        return all(
            any(path == each or path.startswith(each + "/") for each in self._exempt)
            for path in req.path_readings
        )
