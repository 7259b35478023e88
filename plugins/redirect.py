"""Redirects requests to another URL or to HTTPS."""

import re
from dataclasses import dataclass
from typing import Final

from lb.builtin.redirect.hooks import HTTPS_PORT, Redirector
from lb.http.regex import compile_regex
from lb.plugin import Plugin, PublicText, SettingError, option
from lb.plugin.setting_checks import reject_dollar_variables
from lb.support.regex_typos import reject_regex_typos
from lb.traits import PluginTraits

STATUSES: Final = (301, 302, 303, 307, 308)
_PLACEHOLDER: Final = re.compile(r"\{([A-Za-z_.]*)\}")
_VARIABLES: Final = ("scheme", "host", "port", "path", "query")
_ABSOLUTE: Final = re.compile(
    r"(?:https?|\{scheme\})://"
    r"(?=[A-Za-z0-9\[{])(?:[A-Za-z0-9_.:\[\]-]|\{host\})+(?::\{port\})?"
    r"(?=[/?#]|\{path\}|\Z)"
)
"""Matches a URL whose host is a literal or `{host}`, so no other request data can change it."""
_RELATIVE: Final = re.compile(r"/(?!/|\\(?![0-9]))")


class Redirect(Plugin["Redirect.Config"]):
    """Redirects all requests, or only those whose path matches."""

    name = "redirect"
    traits = PluginTraits(access="none", grants_by_path=False, answers_requests=True)

    @dataclass
    class Config:
        """The settings of this plugin."""

        to: PublicText | None = option(
            "Target path or URL. It can use {scheme}, {host}, {port}, {path}, {query} and groups such as"
            " \\1.",
            None,
        )
        status: int = option(
            "Redirect status code: 301, 302, 303, 307 or 308.", 308, schema={"enum": list(STATUSES)}
        )
        https: bool = option("Redirect HTTP requests to the same URL with HTTPS.", False)
        https_port: int = option(
            "With https, the target port for requests whose host has a port. Others go to port 443.",
            HTTPS_PORT,
        )
        match: str | None = option("Redirect only paths that match this RE2 regular expression.", None)

        def __post_init__(self) -> None:
            if self.status not in STATUSES:
                raise SettingError("status", f"status must be one of {', '.join(map(str, STATUSES))}")
            if self.https == (self.to is not None):
                raise SettingError(("to", "https"), "exactly one of `https = true` and `to` must be set")
            if not 0 < self.https_port < 65_536:
                raise SettingError("https_port", "https_port must be between 1 and 65535")
            if self.https_port != HTTPS_PORT and not self.https:
                raise SettingError(
                    ("https_port", "https"),
                    "https_port has no effect without `https = true`; write the port in `to`",
                )
            try:
                groups = -1 if self.match is None else compile_regex(self.match).groups
                reject_regex_typos(self.match or "")
            except ValueError as error:
                raise SettingError("match", f"`match` is not a valid regular expression: {error}") from None
            if self.to is not None:
                _check_target(self.to, groups)

    def start(self) -> None:
        """Install the hook."""
        config = self.config
        self.on_request = Redirector(config.to, config.status, config.https_port, config.match).on_request


def _check_target(to: str, groups: int) -> None:
    """Raise ValueError if `to` is invalid or an open redirect. `groups` is -1 without `match`."""
    reject_dollar_variables("to", to, "use {scheme}, {host}, {path}, {query} or a group such as \\1")
    for name in _PLACEHOLDER.findall(to):
        if name not in _VARIABLES:
            known = ", ".join(f"{{{each}}}" for each in _VARIABLES)
            raise SettingError("to", f"{{{name}}} is not a valid placeholder; use one of {known}")
    if not _RELATIVE.match(to) and not _ABSOLUTE.match(to):
        raise SettingError(
            "to",
            "the redirect target `to` must start with a single / (a path) or with http:// or "
            "https:// and a host (a URL); in a URL, put placeholders such as {path} after the "
            "host, so that clients cannot choose the host",
        )
    if re.search(r"\\(?![0-9])", to) or ("\\" in to and groups < 0):
        raise SettingError(
            ("to", "match"), "a backslash in `to` must refer to a group of `match`, such as \\1"
        )
    for number in re.findall(r"\\([0-9])", to):
        if int(number) > groups:
            raise SettingError(
                ("match", "to"), f"\\{number} does not exist, because `match` has {groups} groups"
            )
