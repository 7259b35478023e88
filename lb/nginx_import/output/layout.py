"""Names the parts of a draft, and moves what routes have in common to their site."""

import re
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from lb.nginx_import.semantics.servers import ANY_IPV4, ANY_IPV6
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.drafts import (
    Handling,
    ListenerDraft,
    PoolDraft,
    RouteDraft,
    SiteDraft,
    Table,
)
from lb.nginx_import.translation.forwarding import DEFAULT_TIMEOUT_S

NAME_LENGTH_MAX: Final = 24
_DEFAULT_LISTENERS: Final[dict[str, Table]] = {
    "http": {"address": ":80"},
    "https": {"address": ":443", "tls": True},
}
_ACCESS_PLUGINS: Final = ("basic_auth", "forward_auth", "ip_filter")
_ONLY_REPLACEABLE: Final = ("body_max", "upgrade", "replace_errors")  # A route cannot unset these.
_REDIRECT_CORRECTION: Final = {"use": "rewrite", "redirects": True}  # It changes no request.


class Block(NamedTuple):
    """A table of the config, and the drafts that it stands for."""

    header: str
    settings: Table
    comment: str = ""
    listener: ListenerDraft | None = None
    site: SiteDraft | None = None
    routes: tuple[RouteDraft, ...] = ()
    pool: PoolDraft | None = None


class _Names:
    """Makes valid names that are unique within one section."""

    def __init__(self) -> None:
        self._taken: set[str] = set()
        self._counts: Counter[str] = Counter()

    def new(self, text: str, default: str) -> str:
        name = base = (
            re.sub("[^a-z0-9]+", "_", text.lower()).strip("_")[:NAME_LENGTH_MAX].strip("_") or default
        )
        while name in self._taken:
            self._counts[base] += 1
            name = f"{base}_{self._counts[base] + 1}"
        self._taken.add(name)
        return name


def lay_out(listeners: list[ListenerDraft], sites: list[SiteDraft]) -> list[Block]:
    """Return the tables of a config, without the HTTP listeners that have no site."""
    used = {listener for site in sites for listener in site.listeners}
    return _Layout(
        [each for each in listeners if each in used or "upstream" in each.settings], sites
    ).blocks()


class _Layout:
    def __init__(self, listeners: list[ListenerDraft], sites: list[SiteDraft]) -> None:
        self._sites = sites
        names = _Names()
        self._listeners = {each: names.new(_listener_name(each), "listener") for each in listeners}
        self._http = [each for each in listeners if "upstream" not in each.settings]
        self._names = _Names()  # A site with `backends` defines an upstream, so they share their names.
        self._upstreams: dict[str, Block] = {}
        self._uses = Counter(repr(route.handling.pool) for site in sites for route in site.routes)

    def blocks(self) -> list[Block]:
        names = [self._names.new(_site_name(each), "default") for each in self._sites]
        sites = [x for name, site in zip(names, self._sites, strict=True) for x in self._site(name, site)]
        settings = [each.settings for each in self._http]
        is_default = _DEFAULT_LISTENERS["http"] in settings and all(
            x in _DEFAULT_LISTENERS.values() for x in settings
        )
        listeners = [
            Block(f"listener.{name}", self._with_upstream_name(listener.settings), listener=listener)
            for listener, name in self._listeners.items()
            if not (is_default and listener in self._http)
        ]
        return [*listeners, *sites, *self._upstreams.values()]

    def _with_upstream_name(self, table: Table) -> Table:
        return {**table, "upstream": self._upstream_name(table["upstream"])} if "upstream" in table else table

    def _upstream_name(self, pool: PoolDraft) -> str:
        if repr(pool) not in self._upstreams:
            address = re.sub(
                r"^(https://)?(unix:.*/|[0-9.]+:|\[.*\]:)?|\.sock$", "", str(pool.settings["backends"][0])
            )
            name = self._names.new(pool.name or (f"port_{address}" if address.isdigit() else address), "app")
            self._upstreams[repr(pool)] = Block(f"upstream.{name}", pool.settings, pool=pool)
        return self._upstreams[repr(pool)].header.removeprefix("upstream.")

    def _destination(self, handling: Handling, downloads: dict[str, str]) -> Table:
        """Return a route's settings. `downloads` has the names of the internal routes, by their paths."""
        pool, settings = handling.pool, dict(handling.settings)
        if pool is None:
            return settings
        if paths := settings.get("x_accel_redirect"):
            settings["x_accel_redirect"] = [downloads[each] for each in paths if each in downloads]
        if pool.name or self._uses[repr(pool)] > 1 or "tls" in pool.settings:  # A site has its own `tls`.
            return {"upstream": self._upstream_name(pool), **settings}
        return {**pool.settings, **settings}

    def _site(self, name: str, site: SiteDraft) -> Iterator[Block]:
        default = next(each for each in site.routes if each.is_default)
        others = [each for each in site.routes if each is not default and not each.handling.is_internal]
        shared = _shared_plugins(default, others)
        route_names = _Names()
        internal = {
            route_names.new(_route_name([each]), "files"): each
            for each in site.routes
            if each.handling.is_internal
        }
        downloads = {route.path: f"{name}.{each}" for each, route in internal.items()}
        is_merged = (
            shared == default.handling.plugins
            and all(_can_inherit(each.handling, default.handling) for each in others)
            and "skip" not in default.confirmations
        )
        own = (
            self._destination(default.handling, downloads) | _confirmations(default, []) if is_merged else {}
        )
        groups = _merge_alike(others if is_merged else [*others, default])
        skips = [_split_plugins(shared, group[0].handling) for group in groups]
        names = _skip_names(shared, site)
        plugins = [
            {
                "use": plugin["use"],
                **(
                    {"id": names[index]}
                    if names[index] != plugin["use"] and any(index in x for x, _ in skips)
                    else {}
                ),
                **self._with_upstream_name(plugin),
            }
            for index, plugin in enumerate(shared)
        ]
        if site.https_redirect not in (0, 308):
            plugins.insert(0, {"use": "redirect", "https": True, "status": site.https_redirect})
        settings = {**self._site_keys(site), **own, "plugins": plugins}
        comment = _comment(default) if is_merged and default.handling.closed_by else site.source.place
        yield Block(f"site.{name}", settings, comment, site=site, routes=(default,) if is_merged else ())
        for group, (skipped, rest) in zip(groups, skips, strict=True):
            route = group[0]
            settings = {
                **_conditions(group),
                **_without_inherited(self._destination(route.handling, downloads), own, route.handling),
                **_confirmations(route, [names[index] for index in skipped]),
                "plugins": list(map(self._with_upstream_name, rest)),
            }
            header = f"site.{name}.route.{route_names.new(_route_name(group), 'root')}"
            yield Block(header, settings, _comment(route), site=site, routes=tuple(group))
        for each, route in internal.items():
            settings = {"path": route.path, **route.handling.settings}
            yield Block(f"site.{name}.route.{each}", settings, _comment(route), site=site, routes=(route,))

    def _site_keys(self, site: SiteDraft) -> Table:
        has_tls = any(each.has_tls for each in site.listeners)
        is_plain = not all(each.has_tls for each in site.listeners)
        is_everywhere = len(site.listeners) == len(self._http)
        return {
            "host": site.hosts,
            "listener": [] if is_everywhere else [self._listeners[each] for each in site.listeners],
            "tls": site.certificates if has_tls else False,
            "https_redirect": False if has_tls and is_plain and site.https_redirect != 308 else None,
        }


def _listener_name(listener: ListenerDraft) -> str:
    address = listener.settings["address"]
    kind = "tcp" if "upstream" in listener.settings else "https" if listener.has_tls else "http"
    usual = _DEFAULT_LISTENERS.get(kind, {}).get("address")
    is_usual = address.removeprefix(ANY_IPV4).removeprefix(ANY_IPV6) == usual
    return (kind if is_usual else f"{kind}_{listener.port}") + ("_ipv6" if address.startswith("[") else "")


def _site_name(site: SiteDraft) -> str:
    is_redirect = all(each.handling.redirects and "respond" in each.handling.settings for each in site.routes)
    return (site.hosts[0].replace("*.", "any.").strip("*") or "default") + (
        "_redirect" if is_redirect else ""
    )


def _route_name(group: list[RouteDraft]) -> str:
    route = group[0]
    path = "all" if len(group) > 1 else re.sub(r"\(\?\w*[:)]|\\[a-zA-Z]|\[[^][]*\]", "", route.path)
    is_slash = route.path.startswith("=") and route.source.args[-1:] == (route.path[1:] + "/",)
    words = [*re.findall("[A-Za-z0-9]+", path)[:3], *(["slash"] * is_slash), *route.methods[:1]]
    default = {"=/": "home", "/": "root"}.get(route.path, "pattern")
    return "_".join([*words, *(test.name for test in route.tests)]) or default


def _comment(route: RouteDraft) -> str:
    if error := route.handling.closed_by:
        return f"CLOSED by {error.directive.place}: {error.directive.name}"
    source: Directive = (
        route.handling.rule if route.handling.rule and (route.tests or route.methods) else route.source
    )
    return source.place


def _shared_plugins(default: RouteDraft, others: list[RouteDraft]) -> list[Table]:
    """Return the leading plugins of the default route that suit the site. A route can skip them."""
    if default.handling.closed_by:
        plugins = next((each.handling.plugins for each in others if not each.handling.refuses), [])
        return [x for x in plugins if _is_rule(x) and sum(x in each.handling.plugins for each in others) > 1]
    shared: list[Table] = []
    for plugin in default.handling.plugins:
        rivals = (
            x for each in others for x in each.handling.plugins if x["use"] == plugin["use"] and x != plugin
        )
        is_rewrite = plugin["use"] == "rewrite" and plugin != _REDIRECT_CORRECTION
        if others and (is_rewrite or (plugin["use"] in _ACCESS_PLUGINS and any(rivals))):
            break
        if others and plugin["use"] == "redirect" and "match" not in plugin:
            break
        shared.append(plugin)
    return shared


def _split_plugins(shared: list[Table], handling: Handling) -> tuple[list[int], list[Table]]:
    """Return the positions of the site's plugins that a route must skip, and the route's own plugins."""
    rest = handling.plugins
    skipped: list[int] = []
    for index, plugin in enumerate(shared):
        if "respond" in handling.settings and plugin["use"] == "headers":
            plugin = _for_responses(plugin)  # noqa: PLW2901  # Without a backend, the rest has no effect.
            if not plugin.get("response"):
                continue
        if rest and rest[0] == plugin:
            rest.pop(0)
        elif rest and plugin["use"] == "headers" and plugin == _for_responses(rest[0]):
            rest[0] = {"use": "headers", "request": rest[0]["request"]}
        elif plugin in rest and (plugin["use"] == "compress" or _is_next_rule(plugin, rest)):
            rest.remove(plugin)
        elif not _is_idle(plugin, handling):
            skipped.append(index)
    return skipped, rest


def _is_rule(plugin: Table) -> bool:
    """Whether a plugin responds to some requests itself, as the rules of a server do before any location."""
    return plugin["use"] in ("header_filter", "redirect_map") or (
        plugin["use"] == "redirect" and "match" in plugin
    )


def _is_next_rule(plugin: Table, rest: list[Table]) -> bool:
    """Whether a rule can run on the site, because only the route's headers and compression precede it."""
    return _is_rule(plugin) and plugin == next(x for x in rest if x["use"] not in ("headers", "compress"))


def _is_idle(plugin: Table, handling: Handling) -> bool:
    """Whether a plugin of the site makes no difference to a route that lacks it."""
    if plugin["use"] == "header_filter":
        return handling.closed_by is not None
    if "respond" not in handling.settings:
        return False
    if plugin == _REDIRECT_CORRECTION:
        return "location" not in handling.settings["respond"] and not handling.plugins
    return bool(plugin["use"] == "compress")


def _for_responses(headers: Table) -> Table:
    return {key: value for key, value in headers.items() if key != "request"}


def _skip_names(shared: list[Table], site: SiteDraft) -> list[str]:
    counts = Counter(each["use"] for each in shared)
    counts["redirect"] += bool(site.https_redirect)
    return [x["use"] if counts[x["use"]] == 1 else f"{x['use']}_{index}" for index, x in enumerate(shared, 1)]


def _merge_alike(routes: Iterable[RouteDraft]) -> list[list[RouteDraft]]:
    """Group the routes that a single condition of the server has added to several locations."""
    groups: dict[object, list[RouteDraft]] = {}
    for route in routes:
        rule = route.handling.rule if route.tests or route.methods else None
        key = (rule, route.methods, route.tests, route.priority, repr(route.handling)) if rule else id(route)
        groups.setdefault(key, []).append(route)
    return list(groups.values())


def _conditions(group: list[RouteDraft]) -> Table:
    route = group[0]
    table: Table = {
        "path": [each.path for each in group],
        "priority": route.priority or None,
        "method": list(route.methods),
    }
    for test in route.tests:
        table.setdefault(test.key, {})[test.name] = test.pattern
    return table


def _confirmations(route: RouteDraft, skipped: list[str]) -> Table:
    own = {"exposes": route.handling.settings.get("exposes", []), "skip": skipped}
    return {key: list(dict.fromkeys([*each, *route.confirmations.get(key, ())])) for key, each in own.items()}


def _can_inherit(route: Handling, site: Handling) -> bool:
    """Whether a route replaces each setting that it would inherit, and that has an effect on it."""
    if route.pool and any(key in site.settings and key not in route.settings for key in _ONLY_REPLACEABLE):
        return False
    pages = set(site.settings.get("error_pages", ())) - set(route.settings.get("error_pages", ()))
    return not pages or "respond" in route.settings


def _without_inherited(settings: Table, of_site: Table, handling: Handling) -> Table:
    if handling.pool and "response_timeout" in of_site:
        settings.setdefault("response_timeout", f"{DEFAULT_TIMEOUT_S}s")
    keys = ("response_timeout", "error_pages", *_ONLY_REPLACEABLE)
    inherited = [key for key in keys if settings.get(key) == of_site.get(key)]
    return {key: value for key, value in settings.items() if key not in inherited}
