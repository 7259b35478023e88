"""Puts the sites back into the dump of a loaded config, in which they have been expanded."""

import os
from collections.abc import Mapping
from typing import Any, Final

from lb.config.sections.plugin_sections import PluginEntry, iter_plugin_entries
from lb.config.sections.schema import Config
from lb.config.sections.sites_schema import UPSTREAM_OPTIONS, Site, SiteDefaults, SiteRoute
from lb.config.sites.output import Table, Written
from lb.config.source.sources import ConfigFiles
from lb.config.values.secrets import redact_passwords

# A flat table cannot express everything that a site does, so this form is not a replacement for it.
EXPANDED_NOTE: Final = (
    "# The sites are expanded for reading only. Do not use this output as a config file: as flat routes,\n"
    "# they would lose the precedence of deny, maintenance mode and the shared state of their plugins.\n"
)


def with_written_sites(dump: Table, config: Config, path: str, environ: Mapping[str, str]) -> Table:
    """
    Return `dump` with sites in place of the listeners, routes and upstreams that they generate.

    A site has only the keys that were written, because a default in a nested route would override
    the value that it inherits.

    Args:
        dump: `config` as plain values, without secrets.
        config: The config that was loaded from `path` with the environment variables `environ`.
    """
    files = ConfigFiles(environ)
    files.read(path)
    tree = files.tree
    context = {"folder": os.path.dirname(os.path.abspath(path))}
    sections = {key: tree[key] for key in ("site", "site_defaults") if key in tree}
    parsed = Config.model_validate(sections, context=context)
    secrets: dict[str, set[str]] = {}
    for _, entry in iter_plugin_entries(config.plugins, config.listener, config.route):
        secrets.setdefault(entry.use, set()).update(entry.secrets)
    tables = {name: _dump(site, secrets) for name, site in parsed.site.items()}
    for name, table in tables.items():
        site = tree["site"][name]
        table.update(_upstream_options(site, dump["upstream"].get(name)))
        for route, nested in table.get("route", {}).items():
            nested.update(_upstream_options(site["route"][route], dump["upstream"].get(f"{name}.{route}")))
    result = dump | {"site": redact_passwords(tables)}
    if parsed.site_defaults is not None:
        result["site_defaults"] = redact_passwords(_dump(parsed.site_defaults, secrets))
    for kind in ("listener", "route", "upstream"):
        result[kind] = {name: table for name, table in dump[kind].items() if name in tree.get(kind, {})}
    for name, table in result["listener"].items():
        written = tree["listener"][name].get("tls")
        # The certificates of sites follow the listener's own.
        own = True if written in (True, "true") else table["tls"][: len(Written(written, ()).items())]
        result["listener"][name] = table | {"tls": own}
    return result


def _dump(section: Site | SiteDefaults | SiteRoute, secrets: Mapping[str, set[str]]) -> Table:
    """Return the keys that were written. `secrets` has the secret settings of each plugin."""
    values = section.model_dump(mode="json", exclude_unset=True, exclude={"plugins", "route"})
    table = {key: False if value is None else value for key, value in values.items()}  # As in `tls = false`.
    if section.plugins:
        table["plugins"] = [_dump_plugin(entry, secrets) for entry in section.plugins]
    if isinstance(section, Site) and section.route:
        table["route"] = {name: _dump(route, secrets) for name, route in section.route.items()}
    return table


def _upstream_options(written: Table, upstream: Any) -> Table:
    """Return the upstream's keys that a site or route has, with the values of its dumped `upstream`."""
    keys = (key for key in written if key in UPSTREAM_OPTIONS)
    return {key: _only_written(upstream[UPSTREAM_OPTIONS[key]], written[key]) for key in keys}


def _only_written(value: Any, written: Any) -> Any:
    return {key: value[key] for key in written} if isinstance(written, dict) else value


def _dump_plugin(entry: PluginEntry, secrets: Mapping[str, set[str]]) -> Table:
    # If no route runs the plugin, it was not loaded, so any of its settings may be a secret.
    hidden = list(secrets.get(entry.use, entry.settings))
    return entry.model_copy(update={"secrets": hidden}).model_dump(mode="json", exclude_unset=True)
