"""
Redirects the exact paths that a table lists.

Workers never read the file, which might be half-written: they get the table that
`lb.builtin.redirect_map.rows` has checked.
"""

from dataclasses import dataclass
from typing import Final

from lb.builtin.redirect_map.hooks import Redirects
from lb.plugin import Plugin, PublicFile, PublicText, Reply, Request, SettingError, option, reply
from lb.plugin.builtin_api import ExplainsVerdict, services_of
from lb.traits import PluginTraits

STATUSES: Final = (301, 302, 303, 307, 308)
PATHS_MAX: Final = 1000  # Each route of a site has a copy of the settings as written.


class RedirectMap(Plugin["RedirectMap.Config"], ExplainsVerdict):
    """Redirects the paths in a table."""

    name = "redirect_map"
    # It claims neither `redirects` nor `answers_requests`, because a route's refusal still applies to all
    # other paths, and must count as protection.
    traits = PluginTraits(access="none", grants_by_path=False)

    @dataclass
    class Config:
        """The settings of this plugin."""

        paths: dict[str, PublicText] = option("Redirects, as old path = target path or URL.", {})
        file: PublicFile | None = option(
            "File with an old path and its target on each line. Changes need a reload.", None
        )
        status: int = option(
            "Redirect status code: 301, 302, 303, 307 or 308.", 308, schema={"enum": list(STATUSES)}
        )
        keep_query: bool = option("Add the request's query to the target.", False)

        def __post_init__(self) -> None:
            if self.status not in STATUSES:
                raise SettingError("status", f"status must be one of {', '.join(map(str, STATUSES))}")
            if len(self.paths) > PATHS_MAX:
                raise SettingError(
                    "paths", f"paths has more than {PATHS_MAX:,} entries; move them to a `file`"
                )

    def start(self) -> None:
        """Get the table, and install the hook."""
        table = services_of(self.ctx).redirect_table()
        self._redirects = Redirects(table, self._redirect, keeps_query=self.config.keep_query)
        self.on_request = self._redirects.on_request

    def stop(self) -> None:
        """Break the reference cycles."""
        del self.on_request, self._redirects

    def explain(self, req: Request) -> str:
        """Name the target."""
        target = self._redirects.target_for(req)
        return "" if target is None else f"the target is {target}"

    def _redirect(self, location: str) -> Reply:
        return reply(self.config.status, {"Location": location})
