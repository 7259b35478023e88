"""Finds the sites in the flat routes of a loaded config, so that changes can be described by site."""

import re
from collections.abc import Mapping
from dataclasses import field
from typing import Final

from lb.config.sections.routes import Route
from lb.config.sections.sites_schema import ANY_HOST
from lb.http.routes.runtime_hosts import named_hosts
from lb.support.fast_dataclass import dataclass

_HTTPS_REDIRECT: Final = re.compile(r"_https(\.\d+)?")


@dataclass(slots=True)
class SiteParts:
    """
    The routes of one site.

    Attributes:
        main: The route with the site's own name.
        nested: The routes in `[site.NAME.route]`, by their name there.
        generated: The other routes, by a name such as "_deny".
        redirecting: The listeners on which the site only redirects to HTTPS.
    """

    main: Route
    nested: dict[str, Route] = field(default_factory=dict)
    generated: dict[str, Route] = field(default_factory=dict)
    redirecting: list[str] = field(default_factory=list)

    def generating_keys(self) -> dict[str, list[str]]:
        """Return the effective values of the site's keys that are not copied into its main route."""
        deny, redirect = self.generated.get("_deny"), self.generated.get("_redirect")
        return {
            "host": named_hosts(self.main.host or [ANY_HOST]),
            "redirect_from": redirect.host if redirect else [],
            "listener": sorted({*self.main.listener, *self.redirecting}),
            "deny": deny.path if deny else [],
        }


def group_routes_by_site(routes: Mapping[str, Route]) -> tuple[dict[str, Route], dict[str, SiteParts]]:
    """Return the routes that were written as `[route.NAME]`, and the sites that generated the others."""
    sites = {name: SiteParts(route) for name, route in routes.items() if route.site == name}
    flat: dict[str, Route] = {}
    redirecting: dict[str, list[str]] = {}  # Listeners by host name.
    for name, route in routes.items():
        if route.site:
            if own := name[len(route.site) + 1 :]:
                site = sites[route.site]
                (site.generated if own.startswith("_") else site.nested)[own] = route
        elif sites and _HTTPS_REDIRECT.fullmatch(name):
            for host in route.host or [ANY_HOST]:
                redirecting.setdefault(host, []).extend(route.listener)
        else:
            flat[name] = route
    for site in sites.values():
        site.redirecting = redirecting.get((site.main.host or [ANY_HOST])[0], [])
    return flat, sites
