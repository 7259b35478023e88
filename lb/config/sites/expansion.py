"""
Expands sites into listeners, routes and upstreams, so that the rest of Accord sees a flat config.

A site `shop` becomes these routes:

    shop            The requests that no nested route matches.
    shop.NAME       Each nested route.
    shop._deny      The paths in `deny`.
    shop._redirect  The names in `redirect_from`.
    shop._closed    The site's names on the listeners on which no site has them.
    _https          The redirect to HTTPS, which sites share.

Every listener thus has a route for all requests of a site, and none falls through to another host.
"""

from collections.abc import Mapping

from lb.config.sections.sites_schema import ANY_HOST, Site, SiteDefaults
from lb.config.sites.defaults import SharedRules
from lb.config.sites.listeners import (
    add_certificates,
    add_implicit_listeners,
    enable_http3,
    http_listeners,
    https_redirect,
    place_site,
)
from lb.config.sites.output import DEFAULTS, Expansion, Table, Written
from lb.config.sites.ownership import claim_hosts
from lb.config.sites.routes import NOT_FOUND, SiteRoutes
from lb.config.source.toml_positions import Path
from lb.config.values.value_errors import quote_value


def expand_sites(tree: Table, sites: Mapping[str, Site], defaults: SiteDefaults | None = None) -> Expansion:
    """
    Return the flat form of a config tree, which is left unchanged.

    `sites` and `defaults` are the validated forms of their sections. The rest of the tree need not be valid.
    """
    expansion = Expansion({key: value for key, value in tree.items() if key not in ("site", DEFAULTS)})
    for kind in ("listener", "route", "upstream"):
        tables = tree.get(kind, {})
        if not isinstance(tables, dict):
            return expansion  # Validation reports this.
        expansion.tree[kind] = dict(tables)
    add_implicit_listeners(expansion, sites)
    listeners = http_listeners(expansion.tree)
    shared = SharedRules(defaults or SiteDefaults(), Written(tree.get(DEFAULTS, {}), (DEFAULTS,)))
    for name, own in sites.items():
        settings, written = shared.apply(expansion, own, Written(tree["site"][name], ("site", name)))
        site = place_site(expansion, name, settings, written, listeners)
        _check_names(expansion, name, settings)
        expansion.sites.append(site)
    valid = [site for site in expansion.sites if claim_hosts(expansion, site)]
    for site in valid:  # A site's routes depend on the other sites that have its names.
        SiteRoutes(expansion, site).add_all(list(listeners))
    add_certificates(expansion)
    enable_http3(expansion)
    _add_https_redirects(expansion)
    return expansion


def _check_names(expansion: Expansion, name: str, site: Site) -> None:
    """Reject names that could be confused with those of nested or generated routes."""
    paths: list[Path] = [("site", name), *(("site", name, "route", each) for each in site.route)]
    for path in paths:
        own = str(path[-1])
        if "." in own or own.startswith("_"):
            expansion.fail(
                path,
                'the name of a site or of its route must not contain a dot or start with "_"',
                f"use a name such as {quote_value(own.replace('.', '-').lstrip('_') or 'main')}",
                at_key=True,
            )


def _add_https_redirects(expansion: Expansion) -> None:
    """Add as few redirect routes as possible, because each plugin entry takes time to load."""
    groups: dict[tuple[tuple[str, ...], tuple[tuple[str, object], ...], bool], dict[str, Path]] = {}
    for site in expansion.sites if not expansion.errors else ():
        listeners = tuple(site.redirecting)
        runtime = [(each, site.written.get("runtime_hosts").path) for each in site.runtime_patterns]
        for host, path in [*site.written_names(), *runtime] if listeners else ():
            entry = tuple(https_redirect(expansion, site, host, listeners).items())
            groups.setdefault((listeners, entry, host == ANY_HOST), {})[host] = path
    for number, ((listeners, entry, any_host), hosts) in enumerate(groups.items(), 1):
        table = {
            "listener": list(listeners),
            "host": [] if any_host else list(hosts),
            "plugins": [dict(entry)],
        }
        name = "_https" if number == 1 else f"_https.{number}"
        expansion.add("route", name, table | NOT_FOUND, next(iter(hosts.values())))
