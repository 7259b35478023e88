"""Checks that a login provides the claims of each `authorize` entry."""

# Not compiled: only the config loader runs it.

from collections.abc import Iterator
from typing import Final

from lb.config.plugins.builtin_checks import PlaceInChain, PluginChecks, checks_of
from lb.config.source.findings import ConfigFinding


def check_rule(place: PlaceInChain) -> Iterator[ConfigFinding]:
    """Yield an error if the rule would allow every user, or none."""
    where, path, entry, login, later = place.where, place.path, place.entry, place.login, place.later_login
    if entry.on_error == "open":
        message = 'with on_error = "open", a failure of authorize would allow every user'
        yield ConfigFinding((*path, "on_error"), message, "remove on_error")
    if login is None and later:
        yield ConfigFinding(
            (*path, "use"),
            f"authorize runs before {later.use} in {where}, so it would deny every request",
            f"list authorize after {later.use}",
        )
    elif login is None:
        yield ConfigFinding(
            (*path, "use"),
            f"no authentication plugin runs before authorize in {where}, so it would deny every request",
            "list basic_auth, forward_auth, jwt, oidc or a plugin with `authenticates = True` before it"
            + ("; a route that skips the site's login must skip authorize too" if entry.owner else ""),
        )
    else:
        yield from checks_of(login.use).claims((*path, "allow"), entry.settings["allow"])


CHECKS: Final = PluginChecks(order=check_rule)
