"""Converts the config's routes and listeners to the router's model, for every check that needs that."""

import json
import os
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import NamedTuple

from lb import model
from lb.config.sections.plugin_sections import PluginEntry
from lb.config.sections.schema import Config, Route
from lb.config.values.section import cached_per_section
from lb.http.files.static_paths import mount_prefix
from lb.http.routes.route_order import PathRank, path_precedence


class RoutePath(NamedTuple):
    """One path pattern of a route. The name is "" for a route that stands for a listener's upstream."""

    name: str
    route: Route
    path: str | None

    @property
    def key_path(self) -> str:
        """Where the route is written."""
        return self.route.key_path(self.name)

    @property
    def is_expression(self) -> bool:
        """Whether the pattern is a regular expression."""
        return (self.path or "")[:1] == "~"

    @property
    def conditions(self) -> model.Route:
        """The route in the router's model, for reading anything but its path."""
        return route_models(self.route, self.name)[0]

    @property
    def rank(self) -> PathRank:
        """The sort key for precedence among the routes of one host."""
        return _ranks(self.route, self.name)[self.path]

    @property
    def mount_prefix(self) -> str:
        """The URL path of the top of the route's directory."""
        return "" if self.route.inherits_destination else mount_prefix(self.path)

    def directory_for(self, url: str) -> str | None:
        """Return where the route looks for the files below the path `url`, or None if it has no files."""
        files = self.route.files
        return files and os.path.normpath(files + url.removeprefix(self.mount_prefix))


def paths_of(routes: Mapping[str, Route]) -> Iterator[RoutePath]:
    """Yield each path of each route."""
    return (RoutePath(name, route, path) for name, route in routes.items() for path in route.paths())


@cached_per_section
def route_models(route: Route, name: str) -> list[model.Route]:
    """Return a route once for each path, with all that depends neither on other tables nor on the disk."""
    status = 404 if route.internal else route.respond and route.respond.status
    conditions, plugins = route.conditions(), _uses(route.plugins)
    return [
        model.Route(
            name,
            path=path,
            **conditions,
            split=tuple((each, 0.0) for each in route.upstream_names()),
            respond=model.Respond(status) if status else None,
            plugins=plugins,
            passthrough=route.passthrough,
            site=route.site,
            inherits_destination=route.inherits_destination,
            refusal=route.refusal,
            requires_client_cert=route.client_auth == "require",
            exposes=tuple(route.exposes),
        )
        for path in route.paths()
    ]


@cached_per_section
def _ranks(route: Route, name: str) -> dict[str | None, PathRank]:
    return {each.path: path_precedence(each) for each in route_models(route, name)}


def models_for_guards(config: Config, name: str, route: Route, aliases: tuple[str, ...]) -> list[model.Route]:
    """Return `route_models` with the directories and scripts, which the workers' guards read too."""
    files = None if route.files is None else model.Files(route.files, resolved=os.path.realpath(route.files))
    fastcgi = None
    if config.uses_fastcgi(route):
        root, scripts = (route.fastcgi.root, route.fastcgi.scripts) if route.fastcgi else ("", [])
        fastcgi = model.FastCgi(route.fallback_script()[1:], root or "", tuple(scripts))
    public, internal = (None, files) if route.internal else (files, None)
    return [
        replace(each, files=public, internal_files=internal, fastcgi=fastcgi, upstream_aliases=aliases)
        for each in route_models(route, name)
    ]


def http_listeners(config: Config) -> list[model.Listener]:
    """Return the HTTP listeners, each with the global plugins before its own."""
    return [
        model.Listener(name, (), each.upstream, plugins=_uses([*config.plugins.use, *each.plugins]))
        for name, each in config.listener.items()
        if each.protocol != model.TCP
    ]


def _uses(entries: Iterable[PluginEntry]) -> tuple[model.PluginUse, ...]:
    return tuple(model.PluginUse(each.use, each.owner, "", json.dumps(each.values or {})) for each in entries)
