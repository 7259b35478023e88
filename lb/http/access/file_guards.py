"""
Makes a route that guards a file guard that file's other URLs too.

The router matches URLs, but several URLs lead to one file: `/report`, `/report.html`,
`/report.html.gz`, other percent-encodings, symlinks, rewrites, and other routes that serve the same
directory. So before a file is sent, its other URLs are routed with the listener, host, headers
and query of the request. If one of them belongs to a guard, the file is withheld.

A route is a guard if it has an access-control plugin that the serving route lacks, or returns an
error status, or takes over the file's own URL. `skip` gives up a check only for the files in the public
route's own path. Any other protected file needs an entry in `exposes`, whether the route reaches it through
its own `files`, its fallback, a symlink or a rewrite.
The same applies to a file that a backend names in X-Accel-Redirect, except that only an error status
or a plugin that the request has not passed makes a guard.

A FastCGI script is guarded in the same way, whether a request names it or reaches it as a directory's index
or as the fallback. One fallback serves all pages of an application, so a route may run that of a protected
route only if it names the script in `exposes`. The page that the fallback shows keeps its own rules too,
whether a request reaches it as path info, through a rewrite, or where the application is mounted again.
The rate limits of a script or a page are applied, and are no reason to refuse a request.

The rules of another site apply only to the files in its own directory; see `inner_sites`.
"""

import json
from collections.abc import Sequence
from dataclasses import replace
from urllib.parse import urlsplit

from lb.http.access.directory_urls import (
    DirectoryUrl,
    canonical_path,
    canonical_prefix,
    directory_urls,
    front_controller_urls,
    known_roots,
    page_mounts_by_script,
    reachable_mounts,
)
from lb.http.access.exposes import (
    TargetRefusal,
    Verdict,
    extra_rate_limits,
    has_extra_condition,
    is_exposed,
    matches_behind_deny,
    refuses_or_checks,
    skipped_checks,
)
from lb.http.access.file_places import (
    FilePlace,
    is_page_behind_extension,
    means_directory,
    partial_mounts,
    served_url,
    serves_name,
    takes_index_for_directory,
    url_aliases,
)
from lb.http.access.file_readings import find_avoided_file_routes
from lb.http.access.inner_sites import InnerSites, SiteDirectories
from lb.http.access.loose_paths import apply_rate_limits, find_avoided_routes
from lb.http.access.rewrite_analysis import Source
from lb.http.access.script_pages import (
    PageMount,
    covers_application,
    front_controllers,
    has_same_disk,
    has_same_pages,
    names_page_below,
    page_urls,
    script_urls,
    without_script_directory,
)
from lb.http.files.script_call import ScriptCall
from lb.http.files.static_paths import HTML_SUFFIX, mount_prefix, target_path
from lb.http.paths import normalise_path, percent_encode
from lb.http.regex import compile_regex
from lb.http.rewriting import ANY_NAME
from lb.http.routes.maintenance import SitesInMaintenance
from lb.http.routes.match import Check, Match, missing_checks
from lb.http.routes.route_patterns import host_matches, path_matches
from lb.http.routes.routing import Router, routed_host
from lb.http.routes.value_patterns import HeaderCookieQueryLookup, ValueLookup
from lb.http.target import split_absolute_target
from lb.model import DENIED, MAINTENANCE, Files, Listener, PluginUse, Route, WorkerConfig
from lb.traits.rules import RedirectRule, is_redirect


class RoutingInputs:
    """The parts of a request that decide its route. `target` is as received, without the query."""

    __slots__ = ("headers", "host", "is_query_rewritten", "method", "path", "verdict")

    def __init__(self, host: str, target: str, method: str, headers: ValueLookup) -> None:
        if target[:1] != "/":
            target = split_absolute_target(target.encode())[1].decode()
        self.host = host
        self.path = canonical_path(normalise_path(target))
        self.method = method
        self.headers = headers
        self.is_query_rewritten = False  # If so, only the rules for a query remain to be checked.
        self.verdict = Verdict()  # It collects the rate limits of all readings.


class FileGuardFactory:
    """The routes of one config, with paths in the one spelling that file URLs are given here."""

    def __init__(self, routes: Sequence[Route], config: WorkerConfig, listeners: Sequence[Listener]) -> None:
        """Start with `routes`. `config` gives the global plugins and the sites in maintenance mode."""
        plugins = config.plugins
        self._maintenance = SitesInMaintenance(config.maintenance)
        self._routes: list[Route] = []
        self._router = Router((), listeners, ())
        self._plugins = {each.name: (*plugins, *each.plugins) for each in listeners}
        self._mounts: dict[str, list[DirectoryUrl]] = {}  # The mounts, keyed by listener.
        self._directories = SiteDirectories(self._router, listeners, plugins)
        for route in routes:
            self.add(route)

    def add(self, route: Route) -> None:
        """Add a route. All routes must be added before any guards are requested."""
        canonical = with_canonical_path(self._with_maintenance_check(route))
        self._routes.append(canonical)
        self._router.add(canonical)
        self._directories.add(canonical)

    def _with_maintenance_check(self, route: Route) -> Route:
        """Return a route in which maintenance mode counts as one more plugin that controls access."""
        if not self._maintenance.applies_to(route):
            return route
        return replace(route, plugins=(*route.plugins, PluginUse(MAINTENANCE, "", "closed", route.site)))

    def plugins_of(self, listener: str, route: Route) -> tuple[PluginUse, ...]:
        """Return all plugins that run for a route on a listener, in order."""
        return (*self._plugins.get(listener, ()), *route.plugins)

    def for_route(self, listener: str, route: Route) -> FileAccessChecker | None:
        """Return the guards of a route's files on a listener, or None if there can be none."""
        routes, route = self._routes_on(listener), self._with_maintenance_check(route)
        inner = self._directories.inner_sites(listener, route)
        if inner is None and not any(each.files is None or missing_checks(each, route) for each in routes):
            return None
        own = with_canonical_path(route)
        return FileAccessChecker(self._router, listener, own, self._mounts_on(listener), inner)

    def for_scripts(self, listener: str, route: Route) -> FileAccessChecker | None:
        """Return the guards of a FastCGI route's scripts on a listener, or None if there can be none."""
        routes, route = self._routes_on(listener), self._with_maintenance_check(route)
        inner = self._directories.inner_sites(listener, route)
        # An authentication service has path rules of its own, which a misplaced script name would avoid.
        asks_service = any(use.traits.asks_service for use in self.plugins_of(listener, route))
        if not (inner or asks_service) and not any(
            refuses_or_checks(each, route) or extra_rate_limits(each, route) for each in routes
        ):
            return None
        # Routes also share a script if only the backends have its directory.
        mounts = [
            found
            for each in routes
            if each.fastcgi is not None and each.fastcgi.root
            for found in directory_urls(_with_backend_directory(each), self.plugins_of(listener, each))
        ]
        own = with_canonical_path(route if route.files else _with_backend_directory(route))
        checker = FileAccessChecker(self._router, listener, own, [*self._mounts_on(listener), *mounts], inner)
        checker.note_page_rules(route, routes)
        return checker

    def for_internal_route(self, listener: str, internal: Route, source: Route) -> FileAccessChecker:
        """Return the guards of an internal route's files, for requests that the route `source` took."""
        route = replace(
            with_canonical_path(internal),
            files=internal.internal_files,
            plugins=self._with_maintenance_check(source).plugins,
            requires_client_cert=source.requires_client_cert,
        )
        mounts = [*directory_urls(route, ()), *self._mounts_on(listener)]
        return FileAccessChecker(self._router, listener, route, mounts, None)

    def _routes_on(self, listener: str) -> list[Route]:
        return [each for each in self._routes if listener in (each.listeners or (listener,))]

    def _mounts_on(self, listener: str) -> list[DirectoryUrl]:
        if listener not in self._mounts:
            self._mounts[listener] = [
                found
                for route in self._routes_on(listener)
                for found in directory_urls(route, self.plugins_of(listener, route))
            ]
        return self._mounts[listener]


class FileAccessChecker:
    """Decides which files one route on one listener must withhold."""

    def __init__(
        self,
        router: Router,
        listener: str,
        route: Route,
        mounts: Sequence[DirectoryUrl],
        inner_sites: InnerSites | None,
    ) -> None:
        files = route.files
        assert files is not None, "internal error: the route serves no files"
        self._router = router
        self._listener = listener
        self._route = route
        self._inner_sites = inner_sites
        roots = self._roots = known_roots(route, files)
        self._mounts = [  # Keep the mounts that may serve the same files.
            (each, prefix, root)
            for each, prefix, root in mounts
            if files.external_symlinks or any(own.startswith(root) or root.startswith(own) for own in roots)
        ]
        self._prefix = canonical_prefix(route)
        self._base_url = mount_prefix(route.mount_path)
        self._scripts = front_controller_urls(route, roots, self._mounts)
        self._page_mounts = page_mounts_by_script(self._scripts, self._prefix, roots)
        self._applications = [  # These protect a whole application with a check that this route lacks.
            (each, prefix, root)
            for each, prefix, root in self._mounts
            if has_same_disk(each, route)
            and any(check != MAINTENANCE for check, _ in missing_checks(each, route))
            and covers_application(each)
        ]
        self._owners = reachable_mounts([each for each in self._mounts if each[0].site == route.site])
        self._optional_directory = ""  # See `optional_fallback_directory`.
        self.has_rate_limits = True  # Whether any result of `check_script` can have rate limits.
        # The keys are the full paths of scripts; see `note_page_rules`.
        self._long_prefixes: dict[str, list[tuple[Route, str, str]]] = {}

    def note_page_rules(self, route: Route, routes: Sequence[Route]) -> None:
        """
        Find the rules that name a page below the fallback or its directory, such as `/index.php/admin`.

        Args:
            route: The serving FastCGI route.
            routes: All routes of the listener.
        """
        assert route.fastcgi is not None, "internal error: the route does not use FastCGI"
        fallback = route.fastcgi.fallback
        self.has_rate_limits = any(extra_rate_limits(each, route) for each in routes)
        self._optional_directory = _percent_encode(optional_fallback_directory(route, routes))
        if not fallback.endswith(".php"):
            return
        has_rules: dict[str, bool] = {}  # Many sites may have the same URL or rule.
        rules = list({each.path: each for each in routes}.values())
        for mount, prefix, root, script in self._scripts:
            names = (_percent_encode(script), self._optional_directory)
            for start in [f"{prefix}/{name}" for name in names if name]:
                if start not in has_rules:
                    has_rules[start] = any(names_page_below(each, start) for each in rules)
                if has_rules[start]:
                    self._long_prefixes.setdefault(root + script, []).append((mount, prefix, start))

    def is_only_route(self, host: str) -> bool:
        """Whether every path of a host leads to the serving route, so that `check_file` refuses nothing."""
        if self._inner_sites is not None:
            return False
        tables = self._router.tables_for_host(self._listener, routed_host(self._route.hosts, host))
        match = tables[0].match_for_all_paths() if tables and not tables[0].has_protected_routes else None
        return match is not None and match.route is not None and match.route.name == self._route.name

    def check_file(self, request: RoutingInputs, name: str, real: str, suffix: str) -> TargetRefusal | None:
        """
        Return why a file must not be sent in response to `request`, or None if it may be.

        Args:
            request: The request as the client sent it, before any rewrite.
            name: The file's name, relative to the route's directory.
            real: The same without symlinks; absolute if that is outside the directory.
            suffix: What was appended to the requested name to find the file, such as ".html".

        Raises:
            ClientError: The request's work budget is used up.
        """
        if (refusal := self._check_inner_sites(name, real)) is not None:
            return refusal
        request.host = routed_host(self._route.hosts, request.host)
        urls = self._file_urls(request.host, name, real)
        # A rewrite by regular expression cannot be inverted, but this URL is known to lead here.
        urls.setdefault(request.path + suffix, self._base_url)
        for url, base_url in urls.items():
            refusal = self._check_file_url(request, url, base_url, real)
            if refusal is not None:
                return refusal
        if self._route.internal_files is not None:  # A backend has chosen the name.
            return self._check_owners(request, real, "GET", self._owners) if real[:1] == "/" else None
        return self._check_owners(request, name, "GET", self._owners) or (
            self._check_owners(request, real, "GET", self._owners) if real != name else None
        )

    def check_script(
        self, request: RoutingInputs, values: HeaderCookieQueryLookup, script: ScriptCall, rewritten: bytes
    ) -> Verdict:
        """
        Decide whether `request` may run a script. Raises ClientError like `check_file`.

        Args:
            request: The request as the client sent it.
            values: The source of `request.headers`. Each way in which PHP may read them is tried.
            script: The script that the request would run.
            rewritten: The path that the script gets if a plugin has changed it, or else b"".
        """
        request.host = routed_host(self._route.hosts, request.host)
        refusal = self._check_inner_sites(script.name, script.real)
        refusal = refusal or self._check_call(request, script, rewritten)
        if refusal is None and values.was_queried:
            for reading in values.alternative_interpretations():
                request.headers = reading
                refusal = self._check_call(request, script, rewritten)
                if refusal is not None:
                    break
        request.verdict.refusal = refusal
        return request.verdict

    def _check_inner_sites(self, name: str, real: str) -> TargetRefusal | None:
        """Check the other sites whose directories hold a file or a script."""
        if self._inner_sites is None:
            return None
        own = f"{self._prefix}/{_percent_encode(name)}"
        if any(is_exposed(self._route, each, None) for each in url_aliases(own)):
            return None
        for path in dict.fromkeys(self._full_paths(name) + self._full_paths(real)):
            if (found := self._inner_sites.find_rule(self._listener, path)) is not None:
                return TargetRefusal(self._route, found[0], own, found[1])
        return None

    def _check_call(
        self, request: RoutingInputs, script: ScriptCall, rewritten: bytes
    ) -> TargetRefusal | None:
        """Check the routes that protect the script, or the page that it would show."""
        refusal = self._check_front_controller(request, script)
        if refusal is not None:
            return refusal
        settings, info = self._route.fastcgi, percent_encode(script.path_info)
        if settings is not None and script.name == settings.fallback:
            refusal = self._check_fallback(request, script, info, rewritten)
            is_moved = False
        else:
            refusal = self._check_script_urls(request, script, info, is_fallback=False)
            is_moved = bool(rewritten) or bool(self._prefix) or script.real != script.name
        if refusal is not None or request.is_query_rewritten:
            return refusal
        return self._check_script_owners(request, script, is_moved=is_moved)

    def _check_fallback(
        self, request: RoutingInputs, script: ScriptCall, info: str, rewritten: bytes
    ) -> TargetRefusal | None:
        """Check the routes that protect the fallback's URLs, or the page that the path or `info` names."""
        if not info:
            path = canonical_path(target_path(rewritten)) if rewritten else request.path
            own = "/" + _percent_encode(script.name)
            if self._misplaces_script(path, own):
                return TargetRefusal(self._route, self._route, "", "")
            rest = path[len(self._prefix) :] if (path + "/").startswith(self._prefix + "/") else path
            rest = rest.replace("%2F", "/")
            if not rest.startswith(own):
                refusal = self._check_page(request, script, rest, is_rewritten=bool(rewritten))
                page = without_script_directory(rest, own)
                if refusal is None and page != rest:
                    refusal = self._check_page(request, script, page, is_rewritten=False)
                refusal = refusal or self._check_long_url(request, script, page)
                if refusal is not None:
                    return refusal
                if self._optional_directory and page != rest:
                    info = page
            elif rest != own:  # Frameworks need no slash to split the path after the script's name.
                info = "/" + rest[len(own) :].lstrip("/")
        return self._check_script_urls(request, script, info, is_fallback=True)

    def _check_script_urls(
        self, request: RoutingInputs, script: ScriptCall, info: str, *, is_fallback: bool
    ) -> TargetRefusal | None:
        """Check the routes that protect one of a script's URLs, or the page that the path `info` names."""
        paths = self._script_paths(script)
        # Another route's front controller shows pages even if this route has another fallback, or none.
        has_pages = is_fallback or any(each in self._page_mounts for each in paths)
        for url, base_url in self._file_urls(request.host, script.name, script.real).items():
            for each in script_urls(url, info, is_fallback=is_fallback):
                # A rate limit for `/index.php` is not meant for all pages.
                refusal = self._check_url(request, each, base_url, script.real, is_limited=not is_fallback)
                if refusal is not None:
                    return refusal
            for each in page_urls([base_url, url.rpartition("/")[0]], info) if has_pages and info else []:
                is_limited = not self._has_path_below(url)
                refusal = self._check_url(request, each, base_url, "", is_limited=is_limited)
                if refusal is not None:
                    return refusal
        return self._check_page(request, script, info, is_rewritten=False) if has_pages and info else None

    def _script_paths(self, script: ScriptCall) -> list[str]:
        """Return the full paths of a script, by its name and without symlinks."""
        return self._full_paths(script.name) + self._full_paths(script.real)

    def _other_mounts(self, script: ScriptCall) -> list[PageMount]:
        return [each for path in self._script_paths(script) for each in self._page_mounts.get(path, [])]

    def _check_page(
        self, request: RoutingInputs, script: ScriptCall, page: str, *, is_rewritten: bool
    ) -> TargetRefusal | None:
        """Check the routes that protect one of a script's pages under a URL that has not been routed."""
        prefixes = [self._prefix] if is_rewritten else []
        for mount, prefix in self._other_mounts(script):
            if prefix not in prefixes and _serves_host(mount, request.host):
                prefixes.append(prefix)
        for prefix in prefixes:
            for url in page_urls([prefix], page or "/"):
                refusal = self._check_url(request, url, prefix, "", is_limited=True)
                if refusal is not None:
                    return refusal
        return None

    def _check_long_url(self, request: RoutingInputs, script: ScriptCall, page: str) -> TargetRefusal | None:
        """Check the routes that protect a page by a URL with the fallback or its directory."""
        if not self._long_prefixes and script.real == script.name:
            return None
        paths = dict.fromkeys(self._script_paths(script))
        known = [each for path in paths for each in self._long_prefixes.get(path, [])]
        starts = [(start, prefix) for mount, prefix, start in known if _serves_host(mount, request.host)]
        if script.real != script.name:  # The config does not show where a symlink leads.
            starts.extend(self._file_urls(request.host, script.real, script.real).items())
        for start, prefix in dict.fromkeys(starts):
            for url in page_urls([start], page):
                for other in self._routes_of_readings(request, url, prefix):
                    if names_page_below(other, start) and self._is_bound_by(other, url):
                        return TargetRefusal(self._route, other, url, url)
        return None

    def _check_script_owners(
        self, request: RoutingInputs, script: ScriptCall, *, is_moved: bool
    ) -> TargetRefusal | None:
        """Check the routes of other directories that hold a script, and with `is_moved` those of this one."""
        mounts = [
            (each, prefix, root)
            for each, prefix, root in self._owners
            if (is_moved or root not in self._roots)
            and (each.fastcgi is None or has_same_disk(each, self._route))
        ]
        for file in dict.fromkeys((script.name, script.real)):
            refusal = self._check_owners(request, file, request.method, mounts)
            if refusal is not None:
                return refusal
        return None

    def _check_front_controller(self, request: RoutingInputs, script: ScriptCall) -> TargetRefusal | None:
        """Check the routes that protect a whole application, whichever route has this script's own URL."""
        for owner, prefix, root in self._applications:
            paths = self._script_paths(script)
            for front in front_controllers(owner):
                if root + front not in paths or not _serves_host(owner, request.host):
                    continue
                name = "/" + _percent_encode(script.name)
                if is_exposed(self._route, self._prefix + name, None) or is_exposed(self._route, name, None):
                    return None
                return TargetRefusal(self._route, owner, name, f"{prefix}/{_percent_encode(front)}")
        return None

    def _misplaces_script(self, path: str, script_path: str) -> bool:
        """
        Whether a path has the script's file name, but is not in the script's directory.

        A framework then guesses where the path of the page begins, so no rule can be matched with that.
        `script_path` is relative to the route's prefix, which a rewrite to the script itself may omit.
        """
        directory, _, name = (self._prefix + script_path).rpartition("/")
        return name in path and path != script_path and not path.startswith(directory + "/")

    def _check_url(
        self, request: RoutingInputs, url: str, base_url: str, script: str, *, is_limited: bool
    ) -> TargetRefusal | None:
        """
        Check the routes of `url`, which names the file `script`, or a page if that is empty.

        With `is_limited`, their rate limits apply too. That of a script must name exactly its URL.
        """
        for other in self._routes_of_readings(request, url, base_url):
            if other.refusal != DENIED and self._has_path_below(url):
                continue
            file = (
                url.partition(".php/")[0].removesuffix(".php") + ".php"
            )  # A rule for path info is narrower.
            if self._is_bound_by(other, url) and not (
                script and path_matches(other.path, file) and self._exposes_file(other, file, script)
            ):
                return TargetRefusal(self._route, other, url, url)
            if is_limited and (not script or other.path in (url, "=" + url)):
                request.verdict.add_rate_limits(other, self._route)
        return None

    def _is_bound_by(self, guard: Route, url: str) -> bool:
        """Whether `guard` has protection for `url` that the serving route neither has nor waives."""
        return refuses_or_checks(guard, self._route) and not self._exposes(guard, url, Source(url))

    def _exposes_file(self, guard: Route, url: str, real: str) -> bool:
        """Whether `exposes` names a file by the `url` that `guard` protects, or by its path here."""
        own = url if real[:1] == "/" else f"{self._prefix}/{_percent_encode(real)}"
        return any(
            self._exposes(guard, alias, Source(url, len(url) - len(path)))
            for path in dict.fromkeys((url, own))
            for alias in url_aliases(path)
        )

    def _exposes(self, guard: Route, target: str, source: Source) -> bool:
        return is_exposed(self._route, target, guard.path, source) and not has_extra_condition(
            guard, self._route
        )

    def _has_path_below(self, url: str) -> bool:
        """Whether the serving route names a path below `url`, as `/index.php/share/` does for its script."""
        return (self._route.path or "").removeprefix("=").startswith(url + "/")

    def _routes_of_readings(self, request: RoutingInputs, url: str, base_url: str) -> list[Route]:
        """
        Return the routes that a request for `url` would pass, except those that this route overrides.

        Besides the URL's own route, these are the routes of other readings, such as another letter case.
        """
        router, method, values = self._router, request.method, request.headers
        tables, maintenance = router.tables_for_host(self._listener, request.host), router.maintenance
        matches: list[Match] = []
        for path in dict.fromkeys((url, _encode_punctuation(url))):
            match = router.find(self._listener, request.host, path, method, values)
            matches += [match, apply_rate_limits(tables, path, method, values, match, maintenance)]
            matches += matches_behind_deny(tables, path, method, values) if match.is_denied else []
            matches += find_avoided_routes(tables, path, method, values, match, maintenance)
            matches += find_avoided_file_routes(tables, path, method, values, match, maintenance)
        return [
            each.route
            for each in matches
            if each.route is not None
            and each.route.name != self._route.name
            and (bool(each.route.query) or not request.is_query_rewritten)
            and not self._overrides_guard(each.route, request, method, base_url)
        ]

    def _check_owners(
        self, request: RoutingInputs, file: str, method: str, mounts: list[DirectoryUrl]
    ) -> TargetRefusal | None:
        """Apply `deny` and the access control for each URL at which one of `mounts` holds `file`."""
        for owner in self._places(request.host, file, mounts):
            url = served_url(owner)
            if not url:
                continue
            for rule in self._other_routes(request, url, method, is_loose=url != request.path):
                checks = set(missing_checks(rule, self._route))
                if checks and rule.refusal != DENIED:
                    places = self._places(request.host, file, self._mounts)
                    for place in partial_mounts(places, owner, self._route):
                        checks -= self._skipped_at(request, place)
                if (checks or rule.refusal == DENIED) and not self._exposes_file(rule, owner.url, file):
                    return TargetRefusal(self._route, rule, owner.url, owner.url)
        return None

    def _places(self, host: str, file: str, mounts: list[DirectoryUrl]) -> list[FilePlace]:
        return [
            FilePlace(route, prefix + _percent_encode(path[len(root) - 1 :]), path[len(root) :])
            for route, prefix, root in mounts
            if route.site == self._route.site and _serves_host(route, host)
            for path in self._full_paths(file)
            if path.startswith(root) and serves_name(route, path[len(root) :])
        ]

    def _skipped_at(self, request: RoutingInputs, place: FilePlace) -> set[Check]:
        """Return the checks that a route skips for a file in its path."""
        aliases = url_aliases(place.url)
        for alias in aliases:
            for path in dict.fromkeys((alias, _encode_punctuation(alias))):
                found = self._find_route(request, path, request.method)
                if found and found.name == place.route.name and not means_directory(found, path, aliases):
                    tables = self._router.tables_for_host(self._listener, request.host)
                    return skipped_checks(tables, found, path, request.method, request.headers)
        return set()

    def _full_paths(self, file: str) -> list[str]:
        return [file] if file[:1] == "/" else [root + file for root in self._roots]

    def _file_urls(self, host: str, name: str, real: str) -> dict[str, str]:
        """Map the file's URL under each route that serves it to this directory's URL there."""
        file_paths = [*self._full_paths(name), *self._full_paths(real)]
        urls: dict[str, str] = {}
        for mount, prefix, root in self._mounts:
            if not _serves_host(mount, host):
                continue
            above = [each[len(root) - 1 : -1] for each in self._roots if each.startswith(root)]
            base_url = prefix + _percent_encode(above[0]) if above else self._base_url
            if mount.name == self._route.name and prefix != mount_prefix(mount.mount_path):
                base_url = self._base_url  # A rewrite creates no exception.
            for file_path in file_paths:
                if file_path.startswith(root):
                    url = prefix + _percent_encode(file_path[len(root) - 1 :])
                    if mount.name == self._route.name or path_matches(mount.path, url):
                        urls.setdefault(url, base_url)
        return urls

    def _check_file_url(
        self, request: RoutingInputs, url: str, base_url: str, real: str
    ) -> TargetRefusal | None:
        """Check the guards of the file `real`, whose own URL is `url`, under that or a shorter URL."""
        aliases = url_aliases(url)
        has_exception = not is_page_behind_extension(self._route, request.path, url)
        for alias in aliases:
            # A rule such as `~^/admin/` protects /admin only because a final slash is ignored.
            is_loose = alias + HTML_SUFFIX in aliases
            # A regular expression may expect the percent-encoded spelling.
            for path in dict.fromkeys((alias, _encode_punctuation(alias))):
                for method in dict.fromkeys((request.method, "GET")):
                    for other in self._other_routes(request, path, method, is_loose=is_loose):
                        if (
                            self._restricts_access(other, path, aliases, exact=alias == url)
                            and not (
                                has_exception and self._overrides_guard(other, request, method, base_url)
                            )
                            and not self._exposes_file(other, url, real)
                        ):
                            return TargetRefusal(self._route, other, url, url)
        return None

    def _other_routes(
        self, request: RoutingInputs, path: str, method: str, *, is_loose: bool = False
    ) -> list[Route]:
        """
        Return the route of `path` and those behind a `deny` for it, except for the serving route.

        With `is_loose`, add the routes that protect it in another spelling, as they would for a request.
        """
        router, values = self._router, request.headers
        matches = [router.find(self._listener, request.host, path, method, values)]
        if matches[0].is_denied:
            tables = router.tables_for_host(self._listener, request.host)
            matches += matches_behind_deny(tables, path, method, values)
        elif is_loose:
            tables = router.tables_for_host(self._listener, request.host)
            for each in find_avoided_routes(tables, path, method, values, matches[0], router.maintenance):
                if each.route is not None and not takes_index_for_directory(each.route, path):
                    matches.append(each)
        return [each.route for each in matches if each.route and each.route.name != self._route.name]

    def _find_route(self, request: RoutingInputs, path: str, method: str) -> Route | None:
        return self._router.find(self._listener, request.host, path, method, request.headers).route

    def _overrides_guard(self, guard: Route, request: RoutingInputs, method: str, base_url: str) -> bool:
        """Whether `guard` is outranked, or covers the whole directory. `_check_owners` then decides."""
        # A backend chooses an internal route by name, so precedence does not apply to it.
        if self._route.internal_files is None and path_matches(guard.path, request.path):
            return not self._other_routes(request, request.path, method)
        return path_matches(guard.path, base_url + ANY_NAME)

    def _restricts_access(self, other: Route, path: str, aliases: list[str], *, exact: bool) -> bool:
        """Whether `other`, the route of `path`, keeps clients from the file with these URLs."""
        if missing_checks(other, self._route):
            return True
        if other.files is not None or _is_redirected(other, path):
            return False
        respond = other.respond
        exact = exact and self._route.internal_files is None  # Clients never have that URL anyway.
        if respond is None:
            return exact
        if respond.location and urlsplit(respond.location).path in aliases:
            return False  # It redirects to the preferred URL of the same file.
        return exact or respond.status >= 400


def _serves_host(route: Route, host: str) -> bool:
    return not route.hosts or any(host_matches(each, host) for each in route.hosts)


def optional_fallback_directory(route: Route, routes: Sequence[Route]) -> str:
    """
    Return the subdirectory of a route's PHP fallback if URLs may include or omit it, or else "".

    With the fallback `/public/index.php`, frameworks show the same page for `/public/admin` and `/admin`.
    That does not matter if all `routes` with this fallback serve only the subdirectory.
    """
    fallback = "" if route.fastcgi is None else route.fastcgi.fallback
    directory = fallback.rpartition("/")[0]
    if not directory or not fallback.endswith(".php"):
        return ""
    prefix = canonical_prefix(route)
    serves_top = any(
        path_matches(with_canonical_path(each).path, prefix + ANY_NAME)
        for each in (route, *routes)
        if each.hosts == route.hosts and has_same_pages(each, route)
    )
    return directory if serves_top else ""


def _with_backend_directory(route: Route) -> Route:
    """Return a FastCGI route as if it served the directory that its backends see."""
    assert route.fastcgi is not None, "internal error: the route does not use FastCGI"
    return replace(route, files=Files(route.fastcgi.root))


def _is_redirected(route: Route, path: str) -> bool:
    """Whether the `redirect` plugin answers for `path`, as it does to remove ".html" from URLs."""
    rules = [RedirectRule.of(json.loads(use.settings)) for use in route.plugins if is_redirect(use.plugin)]
    return any(compile_regex(rule.match).matches(path) for rule in rules if rule.to)


def with_canonical_path(route: Route) -> Route:
    """Return a route in whose path exactly those bytes are percent-encoded that have to be."""
    path = route.path
    return route if path is None or path[0] == "~" else replace(route, path=canonical_path(path))


def _percent_encode(name: str) -> str:
    return percent_encode(name.encode(errors="surrogateescape"))


def _encode_punctuation(url: str) -> str:
    return percent_encode(url, "/%")
