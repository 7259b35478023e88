"""Recognises the routes that only redirect, from their plugin entries, which a dumped config has too."""

import re
from typing import Final, NamedTuple

from lb.config.sections.schema import Route
from lb.traits.rules import RedirectRule, is_redirect

_ABSOLUTE: Final = re.compile(
    r"(?P<scheme>[^:/]+)://(?P<host>[^:/?#{]*)[^/?#]*?(?P<path>\{path\})?(?:[/?#]|$)"
)


class Redirect(NamedTuple):
    """
    Where a route sends all of its clients.

    Attributes:
        target: For display. It omits the query, which may have a token.
        host: The host name at which clients ask for the same path again, or "" if there is none.
    """

    target: str
    host: str = ""


def find_redirect(route: Route) -> Redirect | None:
    """Return the redirect with which a route answers every request, if it has one."""
    rules = [RedirectRule.of(each.settings) for each in route.plugins if is_redirect(each.use)]
    total = [each for each in rules if not each.match]
    for rule in total:
        if rule.to:
            return _parse_target(rule.to)
    # Behind a proxy, a site's routes have this entry too, and serve the requests that were encrypted.
    if route.respond and not route.site and any(each.https for each in total):
        return Redirect("HTTPS")
    return None


def _parse_target(to: str) -> Redirect:
    url = _ABSOLUTE.match(to)
    if url and url["path"] and url["host"]:
        return Redirect(url["host"], url["host"].lower())
    if url and url["path"] and to.startswith("https://{host}"):
        return Redirect("HTTPS")
    return Redirect(to.partition("?")[0])
