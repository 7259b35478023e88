"""Generates or accepts the request ID, and returns it to the client."""

from dataclasses import dataclass
from typing import Literal

from lb.builtin.request_id.hooks import RequestIds
from lb.plugin import HeaderName, Network, Networks, Plugin, SettingError, option, reply
from lb.traits import PluginTraits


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
                raise SettingError(
                    ("accept_from", "accept"), "accept_from has no effect unless accept = true is also set"
                )
            if self.echo == "*":
                raise SettingError("echo", 'echo: "*" is not a wildcard; name one header')
            try:
                reply(200, {self.echo: ""})
            except ValueError:
                raise SettingError(
                    "echo", f"echo: the header {self.echo} cannot be used for the request ID"
                ) from None

    def start(self) -> None:
        """Install the request hook only if the settings need it."""
        config = self.config
        accept_from = Networks(config.accept_from) if config.accept else None
        ids = RequestIds(self.ctx.rng.getrandbits, config.format, config.echo, accept_from)
        self.on_response = ids.on_response
        if config.accept or config.format != "plain":
            self.on_request = ids.on_request
