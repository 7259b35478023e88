"""Builds routes without the config loader, which would take ten times as long as a test of a guard."""

import json
from dataclasses import replace
from typing import Any

from lb.http.rewriting import PathRewriteRule, path_rewrite_rules
from lb.http.routes.route_tables import PathTable
from lb.http.routes.routing import Router
from lb.model import DENIED, FastCgi, Files, Listener, PluginUse, Respond, Route

HOST = "shop.test"
WEB = Listener("web", ())


def use(plugin: str, **settings: object) -> PluginUse:
    return PluginUse(plugin, "route.a", "closed", json.dumps(settings))


LOGIN, OFFICE, SERVICE, LIMIT = use("basic_auth"), use("ip_filter"), use("forward_auth"), use("rate_limit")


def rewrite(match: str, to: str) -> PluginUse:
    return use("rewrite", match=match, to=to)


def prefixes(strip: str, add: str = "") -> PluginUse:
    return use("rewrite", strip_prefix=strip, add_prefix=add)


def rule(plugin: PluginUse) -> PathRewriteRule:
    return path_rewrite_rules([plugin])[0]


def proxy(path: str | None = None, *plugins: PluginUse, **changes: Any) -> Route:
    """Return a route of the site `shop` to its HTTP upstream. Routes that differ get different names."""
    name = f"shop.{path} {[each.plugin for each in plugins]} {changes}"
    return replace(Route(name, path=path, plugins=plugins, upstream="app", site="shop"), **changes)


def static(path: str | None = None, *plugins: PluginUse, mount: str = "", **changes: Any) -> Route:
    """Return a route that serves the directory `mount` below its path, or else the site's `/www`."""
    settings = {"upstream": None, "files": Files(mount or "/www"), "inherits_destination": not mount}
    return proxy(path, *plugins, **settings | changes)


def php(path: str | None = None, *plugins: PluginUse, fallback: str = "index.php", **changes: Any) -> Route:
    settings: dict[str, Any] = {"upstream": "fpm", "fastcgi": FastCgi(fallback)}
    return static(path, *plugins, **settings | changes)


def remote(path: str | None = None, *plugins: PluginUse, **changes: Any) -> Route:
    """Return a PHP route whose directory only the backends have."""
    settings: dict[str, Any] = {"files": None, "fastcgi": FastCgi(root="/srv")}
    return php(path, *plugins, **settings | changes)


def respond(path: str | None, status: int, *plugins: PluginUse, **changes: Any) -> Route:
    return proxy(path, *plugins, upstream=None, respond=Respond(status), **changes)


def deny(path: str) -> Route:
    return respond(path, 403, refusal=DENIED)


def path_table(*routes: Route) -> PathTable:
    return Router(routes, [WEB], ()).tables_for_host(WEB.name, HOST)[0]
