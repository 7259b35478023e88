"""Generates or accepts the request ID, and returns it to the client."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final, Literal
from uuid import UUID

from lb.plugin import HeaderName, Network, Networks, Plugin, Request, Response, option, reply
from lb.traits import PluginTraits

_VALID_ID: Final = re.compile(r"[A-Za-z0-9._:+/=-]{8,128}")


class RequestId(Plugin["RequestId.Config"]):
    """Accepts the client's request ID, or generates one in the configured format."""

    name = "request_id"
    traits = PluginTraits(access="none", grants_by_path=False)

    @dataclass
    class Config:
        """The settings of this plugin."""

        accept: bool = option("Use the X-Request-ID that the client sent.", False)
        format: Literal["plain", "uuid", "hex"] = option(
            'Format of generated IDs. "plain" is the format that Accord uses without this plugin.', "plain"
        )
        echo: HeaderName = option("Response header that contains the request ID.", "x-request-id")
        accept_from: list[Network] = option(
            "Addresses or CIDR ranges whose IDs are accepted. If the list is empty, all are accepted.", []
        )

        def __post_init__(self) -> None:
            if self.accept_from and not self.accept:
                raise ValueError("accept_from has no effect unless accept = true is also set")
            if self.echo == "*":
                raise ValueError('echo: "*" is not a wildcard; name one header')
            try:
                reply(200, {self.echo: ""})
            except ValueError:
                raise ValueError(f"echo: the header {self.echo} cannot be used for the request ID") from None

    def start(self) -> None:
        """Install the request hook only if the settings need it."""
        config = self.config
        self._trusted = Networks(config.accept_from)
        self._echo = config.echo
        if config.accept or config.format != "plain":
            self.on_request = self._assign_id

    def _assign_id(self, req: Request) -> None:
        claimed = req.client_request_id if self.config.accept else None
        is_trusted = not self._trusted or req.verified_client in self._trusted
        if claimed is not None and _VALID_ID.fullmatch(claimed) and is_trusted:
            req.request_id = claimed
        elif self.config.format != "plain":
            uuid = UUID(int=self.ctx.rng.getrandbits(128), version=4)
            req.request_id = str(uuid) if self.config.format == "uuid" else uuid.hex

    def on_response(self, req: Request, res: Response) -> None:
        """Return the request ID to the client."""
        res.headers.set(self._echo, req.request_id)
