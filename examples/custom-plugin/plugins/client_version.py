"""Reject requests from outdated versions of an app."""

import re
from dataclasses import dataclass

from lb.plugin import HeaderName, Plugin, Reply, Request, SettingError, option, reply

VERSION = re.compile(r"[0-9]{1,9}\.[0-9]{1,9}")


def parse_version(text: str) -> tuple[int, ...]:
    """Return (major, minor), or an empty tuple if `text` is not a version such as "2.4"."""
    return tuple(map(int, text.split("."))) if VERSION.fullmatch(text) else ()


class ClientVersion(Plugin["ClientVersion.Config"]):
    """Returns 400 if the version in a request header is invalid or too old."""

    name = "client_version"

    @dataclass
    class Config:
        """The settings next to `use = "client_version"` in the config file."""

        minimum: str = option("Oldest version that is accepted.", "1.0")
        header: HeaderName = option("Request header with the app's version.", "X-App-Version")

        def __post_init__(self) -> None:
            if not parse_version(self.minimum):
                raise SettingError("minimum", 'minimum must be a version such as "2.4"')

    def start(self) -> None:
        """Prepare everything that does not depend on the request."""
        self.minimum = parse_version(self.config.minimum)
        self.count_rejected = self.ctx.count("rejected")

    def on_request(self, req: Request) -> Reply | None:
        """Reject an outdated app. Browsers send no version, and are accepted."""
        version = req.headers.get(self.config.header)
        if version is None or parse_version(version) >= self.minimum:
            return None
        self.count_rejected()
        return reply(400, body=f"Update the app to version {self.config.minimum} or newer.\n")
