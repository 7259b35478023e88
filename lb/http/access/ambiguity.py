"""
Keeps a request from avoiding protection because a backend reads it differently (decision 13).

`Router.find` looks up one reading of a request. This module looks up the others:

| Reading | Servers that use it | Response if it selects protection that the request lacks |
|---|---|---|
| Dot segments or `//` left unresolved | Express, WSGI frameworks | The normalised path is forwarded. |
| `%2F` decoded, or the path decoded again | nginx, WSGI servers, chains of proxies | 400 |
| Parameters after `;` removed | Tomcat and other servlet containers | That route handles it, or 400. |
| A backslash as `/`; final dots or blanks removed | Servers on Windows | 400 |
| Punctuation such as `%40` decoded | Most servers | 400 |
| Any letter case or final slash (`loose_paths`) | Express, file servers | That route handles it, or 400. |
| Path info and index files (`file_readings`) | PHP, CGI, file servers | That route handles it, or 400. |
| A page after `/index.php` (`file_readings`) | PHP frameworks | That route handles it, or 400. |
| A format suffix ignored (`format_suffixes`) | Rails | That route handles it, or 400. |
| The method in upper case | Django, Werkzeug | 400 |
| Another form of the host (`host_readings`) | URL parsers | 400 |
| Another of several values (`value_patterns`) | Most frameworks | 400 |

A path that a site's `deny` covers in some reading may get 403 instead of 400. All readings are charged to
the request's `work_budget`, which is the only limit on their number.
"""

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from lb.errors import ClientError
from lb.http.access.file_readings import find_avoided_file_routes, front_controller_page
from lb.http.access.format_suffixes import find_avoided_format_routes
from lb.http.access.loose_paths import apply_protection, apply_rate_limits, find_avoided_routes
from lb.http.files.static_paths import mount_prefix
from lb.http.message import RequestHead
from lb.http.paths import (
    decode_path,
    decode_punctuation,
    is_ambiguous_path,
    is_restructured,
    normalise_aggressively,
    normalise_path,
    path_readings,
    percent_encode,
    scan_work,
    shared_prefix,
    strip_path_params,
    unmerged_readings,
)
from lb.http.routes.host_readings import other_host_readings
from lb.http.routes.match import Match, MatchKind
from lb.http.routes.route_patterns import normalise_path_pattern
from lb.http.routes.route_tables import UNNAMED_PATH
from lb.http.routes.routing import Router
from lb.http.routes.value_patterns import HeaderCookieQueryLookup, ValueLookup
from lb.http.work_budget import SHORT_PATH_CHARS_MAX, STEP_WORK, charge, current_budget
from lb.model import PHP_INDEX, Route
from lb.traits import traits_of
from lb.traits.rules import is_redirect

AMBIGUOUS_PATH: Final = (
    "the path is ambiguous: it matches two routes, depending on how a backend reads"
    " ;, \\, percent-encoding, or a dot or space at the end of a segment"
)
AMBIGUOUS_ENCODING: Final = "the path matches a different route if its punctuation is percent-decoded"
AMBIGUOUS_HOST: Final = "the host is ambiguous: a backend could read it as that of another site or route"
AMBIGUOUS_VALUE: Final = (
    "a header, cookie or query parameter is ambiguous: a backend could read it as a value that belongs to a"
    " protected route; send it once, with the exact name, and without unnecessary percent-encoding"
)
_PLAIN_HEAD_BYTES_MAX: Final = 2048
_DEFAULT_ROUTE: Final = Route("")  # Stands for a listener's own upstream.
# A path with nothing that servers differ on, except for dot segments or else a leading `//`.
_SIMPLE_PATH: Final = re.compile(r"(?://?[\w~-][\w.~-]*+(?<!\.))++/?|(?:/(?:\.\.?|[\w.~-]++(?<!\.)))++/?")
_ENCODED_SLASH: Final = re.compile(r"%(?:25)*+(?:2F|5C)", re.IGNORECASE)
# An encoded letter, digit, `-`, `.` or `_`. Real clients encode `~`, and may have signed that spelling.
_NEEDLESS_ESCAPE: Final = re.compile(r"%(?:2[DE]|3[0-9]|[46][1-9A-F]|[57][0-9A]|5F)", re.IGNORECASE)


def route_request(
    router: Router,
    listener: str,
    host: str,
    path: str,
    method: str,
    values: HeaderCookieQueryLookup,
    head: RequestHead | None = None,
) -> Match:
    """
    Like `PathReadings.route`, but also consider the other readings of the host, headers, cookies and query.

    Otherwise `?action=view&action=delete` could select a public route for `view`, although the
    backend runs `delete`. Only a reading that leads to a protected route causes a ClientError,
    because browsers do repeat cookies. The work is charged to the budget of `head`, if that is given.
    """
    other_hosts = other_host_readings(host)
    readings = PathReadings(router, listener, host, method, values.get)
    match: Match | None = None
    if head is not None and not other_hosts and _is_plain(head, path):
        match = readings.route(path)  # Its work is small and fixed, so counting would only slow it down.
        if not (values.was_queried and router.has_protection):
            return match
    with current_budget() if head is None else head.work_budget():
        if head is not None and not head.normalised and head.target[:1] == b"/":
            normalise_path(head.target.partition(b"?")[0].decode("ascii"))  # This pays for the caller's work.
        match = match or readings.route(path)
        if match.kind is not MatchKind.FORWARD:
            return match
        for other_host in other_hosts:
            other = PathReadings(router, listener, other_host, method, values.get).route(path)
            if (
                other.site not in ("", match.site)
                or router.maintenance.bypasses(match, other)
                or _has_other_protection(router, listener, host, other_host)
            ):
                raise ClientError(400, AMBIGUOUS_HOST)
        if values.was_queried and router.has_protection:
            for reading in values.alternative_interpretations():
                others = [
                    PathReadings(router, listener, each, method, reading) for each in [host, *other_hosts]
                ]
                if any(router.maintenance.bypasses(match, each.route(path)) for each in others):
                    raise ClientError(400, AMBIGUOUS_VALUE)
        return match


def _has_other_protection(router: Router, listener: str, host: str, other_host: str) -> bool:
    """
    Whether `other_host` has other routes than `host`, and protects any of its paths.

    The request's path cannot settle this. A rewrite or a file may lead to any target, and their guards look
    only at the rules of `host`.
    """
    tables = router.tables_for_host(listener, other_host)
    is_protected = any(each.has_protected_routes for each in tables)
    return is_protected and tables != router.tables_for_host(listener, host)


def _is_plain(head: RequestHead, path: str) -> bool:
    """Whether a request is small, and its path has one reading and names at most one file."""
    if len(path) > SHORT_PATH_CHARS_MAX:
        return False
    is_small = len(head.target) + len(head.fields.block) <= _PLAIN_HEAD_BYTES_MAX
    dot = path.find(".")
    return is_small and head.normalised and (dot < 0 or (dot > path.rfind("/") and path[-1] != "."))


class PathReadings:
    """
    Compares the routes that the readings of one request's path select.

    Args:
        router: The routes of the config.
        listener: The name of the listener.
        host: The lower-case host, without a port.
        method: The method, as received.
        values: Returns the values of a header, cookie or query parameter.
    """

    __slots__ = ("_host", "_listener", "_method", "_router", "_values")

    def __init__(self, router: Router, listener: str, host: str, method: str, values: ValueLookup) -> None:
        self._router = router
        self._listener = listener
        self._host = host
        self._method = method
        self._values = values

    def route(self, path: str) -> Match:
        """
        Route a normalised path, and reject it if a backend could read it as belonging to another route.

        Returns:
            The route of the path, or a protected route of another reading (see `loose_paths` and
            `file_readings`).

        Raises:
            ClientError: Another interpretation of the path (see `disambiguate`), or the upper-case
                method, would select other protection or another destination, or the budget is used up.
        """
        is_ambiguous = is_ambiguous_path(path)
        match = self._route_strictly(path, is_ambiguous=is_ambiguous)
        has_readings = is_ambiguous and match.may_reach_backend and self._depends_on_reading(path)
        if has_readings:
            self._check_readings(path, match)
        if match.kind is MatchKind.FORWARD and self._router.has_protection:
            match = self._with_protection(path, match, has_readings=has_readings)
        if self._router.has_limited_paths and match.may_reach_backend:
            if is_ambiguous:  # First, because this reading may match a more specific route.
                match = self._with_rate_limits(normalise_aggressively(path), match)
            match = self._with_rate_limits(path, match)
        return match

    def _with_rate_limits(self, path: str, match: Match) -> Match:
        router = self._router
        tables = router.tables_for_host(self._listener, self._host)
        method, page = self._method.upper(), front_controller_page(path, match)[1]
        if page:
            match = apply_rate_limits(tables, page, method, self._values, match, router.maintenance)
        return apply_rate_limits(tables, path, method, self._values, match, router.maintenance)

    def _with_protection(self, path: str, match: Match, *, has_readings: bool) -> Match:
        avoided, by_format = self._find_avoided(path, match), self._find_avoided_by_format(path, match)
        if has_readings:
            unprotected: set[str] = set()
            for reading in unmerged_readings(path)[1:]:
                avoided += self._find_avoided(reading, match, unprotected)
                by_format += self._find_avoided_by_format(reading, match)
        if not (avoided or by_format):
            return match
        protected = apply_protection(match, avoided + by_format, self._router.maintenance)
        if not avoided and protected.kind is MatchKind.RESPOND and self._may_be_static_file(match):
            return Match(MatchKind.FORWARD, match.route)  # It has the route's files, but no upstream.
        return protected

    def _may_be_static_file(self, match: Match) -> bool:
        route = match.route
        return route is not None and bool(route.files) and not route.split and self._method in ("GET", "HEAD")

    def disambiguate(self, path: str) -> str:
        """
        Choose which interpretation of an ambiguous path to route by.

        Path parameters belong to the preceding segment, so `/shop;jsessionid=1` is routed as `/shop`.

        Raises:
            ClientError: A server could read the path as that of a route with other protection or another
                destination, and ignoring the parameters does not settle that safely.
        """
        match = self._find(path)
        stripped = strip_path_params(path)
        if match.site:
            for reading in dict.fromkeys((path, stripped, normalise_aggressively(path))):
                if self._find(reading).is_denied:
                    return reading
        if match.route_has_ambiguous_chars:
            return path
        if stripped != path:
            found = self._find(stripped)
            if match.has_plugin_missing_from(found) or self._router.maintenance.is_bypassed(found, match):
                self._choose(match, found, AMBIGUOUS_PATH)
            elif not match.is_equivalent(found):
                match, path = found, stripped
        self._choose(match, self._find(normalise_aggressively(path)), AMBIGUOUS_PATH)
        return path

    def _choose(self, own: Match, other: Match, reason: str) -> Match:
        """
        Return the route for a path that matches `own`, and that a backend may read as a path of `other`.

        A spelling must neither avoid a plugin, such as one that sets security headers, nor get a page into
        the cache as if it were an image. In those cases `other` is chosen, unless that avoids a rate limit.

        Raises:
            ClientError: The routes differ in protection or destination. The message is `reason`.
        """
        if own.is_equivalent(other):
            return own
        charge(20 * STEP_WORK)
        maintenance = self._router.maintenance
        if (
            own.kind is not MatchKind.FORWARD
            or _destination(own) != _destination(other)
            or maintenance.bypasses(own, other)
            or maintenance.bypasses(other, own)
        ):
            raise ClientError(400, reason)
        is_cached = own.route is not None and own.route.cache is not None
        prefers_other = is_cached or other.has_plugin_missing_from(own)
        return other if prefers_other and not own.has_rate_limit_missing_from(other) else own

    def must_forward_normal_path(self, received: str, match: Match, plugins: Sequence[str]) -> bool:
        """
        Whether the backend must get the normalised path, because it might not normalise the path itself.

        Such a backend would serve `/admin/../x` from `/admin`, although `match` is the route for `/x`.

        Args:
            received: The path as the client sent it, which differs from the normalised path.
            match: The result of `route_request`.
            plugins: The names of all plugins that run for the request.

        Raises:
            ClientError: The path has more readings than can be checked.
        """
        if not match.may_reach_backend:
            return False
        restructured = is_restructured(received)
        if (restructured or _NEEDLESS_ESCAPE.search(received) is not None) and any(
            traits_of(name).grants_by_path for name in plugins
        ):
            return True  # The plugin judges only the normal form, but many routers match the raw path.
        if self._may_hide_page(received, match, restructured=restructured):
            return True
        if not self._depends_on_reading(received):
            return False
        if restructured and _SIMPLE_PATH.fullmatch(received) is None:
            return True  # Its readings would depend on the order of too many steps.
        readings = {received}
        if "//" in received:
            readings.update(unmerged_readings(received))
        # `route` has already checked a path that differs from its normal form only in its escapes.
        is_unchecked = restructured or "//" in received
        return any(
            self._router.maintenance.bypasses(match, self._find_as_backend(each))
            or (
                is_unchecked
                and bool(self._find_avoided(each, match) + self._find_avoided_by_format(each, match))
            )
            for each in readings
        )

    def _may_hide_page(self, received: str, match: Match, *, restructured: bool) -> bool:
        """
        Whether a FastCGI application could show a protected page because it does not normalise a path.

        A framework selects the page from the path after its script or prefix, and `file_guards` checks only
        the normal form of that path. Real URLs contain `//`, so it is kept unless it changes the protection.
        """
        route = match.route
        if route is None or route.fastcgi is None or not self._router.has_protection:
            return False
        if restructured or "//" not in received:
            return restructured
        path, prefix = decode_path(received), mount_prefix(route.mount_path)
        pages = {path.removeprefix(decode_path(prefix)), "/" + path.partition(".php")[2].removeprefix("/")}
        return any(
            self._router.maintenance.bypasses(match, self._find_as_backend(start + percent_encode(page)))
            for start in {"", prefix}
            for page in pages
            if "//" in page
        )

    def _route_strictly(self, normal: str, *, is_ambiguous: bool) -> Match:
        path = self.disambiguate(normal) if is_ambiguous else normal
        own = match = self._find(path)
        if is_ambiguous and not own.is_denied and not own.route_has_ambiguous_chars:
            match = self._choose(own, self._find(normalise_aggressively(path)), AMBIGUOUS_PATH)
        if "%" in path and not match.is_denied:
            decoded = decode_punctuation(path)
            if decoded != path:
                # Most backends decode `%40` to `@`, so it must not avoid a route for `/@staff/`.
                other = self._route_strictly(decoded, is_ambiguous=is_ambiguous)
                if other.is_denied:
                    return other
                if not own.route_has_encoded_punctuation:
                    match = self._choose(match, other, AMBIGUOUS_ENCODING)
        if not self._method.isupper() and not own.is_equivalent(self._find_as_backend(path)):
            raise ClientError(400, f"method names are case-sensitive: use {self._method.upper()}")
        return match

    def _check_readings(self, path: str, match: Match) -> None:
        """Raise ClientError if a reading of a normalised path selects protection that `match` lacks."""
        for reading in unmerged_readings(path)[1:]:
            for each in {reading, decode_punctuation(reading)} if "%" in reading else {reading}:
                other = self._find_as_backend(each)
                if other is not match and self._router.maintenance.bypasses(match, other):
                    judged = [*_deliberate_readings(match, path, reading)]
                    if ";" in reading:  # `disambiguate` has judged the route of `path` with parameters.
                        judged.append(path)
                    if other.is_denied or not any(
                        other.is_equivalent(self._find_as_backend(known)) for known in judged
                    ):
                        raise ClientError(400, AMBIGUOUS_PATH)

    def _find_avoided(self, path: str, match: Match, unprotected: set[str] | None = None) -> list[Match]:
        """Return the routes whose protection `match` lacks, in the readings that only add protection."""
        tables, method = self._router.tables_for_host(self._listener, self._host), self._method.upper()
        maintenance = self._router.maintenance
        avoided = find_avoided_routes(tables, path, method, self._values, match, maintenance)
        if match.may_reach_backend:  # `file_guards` protects the files that Accord serves itself.
            avoided += find_avoided_file_routes(
                tables, path, method, self._values, match, maintenance, unprotected
            )
        return avoided

    def _find_avoided_by_format(self, path: str, match: Match) -> list[Match]:
        if "." not in path:
            return []
        tables = self._router.tables_for_host(self._listener, self._host)
        return find_avoided_format_routes(tables, path, self._method.upper(), self._values, match)

    def _depends_on_reading(self, path: str) -> bool:
        """Whether two readings of a path could select different protection among the routes of its host."""
        if not self._router.has_protection:
            return False
        tables, prefix = self._router.tables_for_host(self._listener, self._host), shared_prefix(path)
        if self._router.maintenance.is_empty and not any(each.has_protected_routes for each in tables):
            return False
        if PHP_INDEX in prefix.lower():
            return True  # The page after the script has another prefix.
        return any(each.front_controllers or each.may_have_route_below(prefix) for each in tables)

    def _find(self, path: str) -> Match:
        return self._router.find(self._listener, self._host, path, self._method, self._values)

    def _find_as_backend(self, path: str) -> Match:
        """Like `_find`, but with the method in upper case, as some backends read it."""
        return self._router.find(self._listener, self._host, path, self._method.upper(), self._values)


def _destination(match: Match) -> object:
    """Return all that decides which backend, file or script gets a request, and with which path."""
    route = match.route or _DEFAULT_ROUTE
    files = route.files and replace(route.files, cache_control="", has_access_control=False)
    prefix = mount_prefix(route.mount_path) if route.files or route.fastcgi else ""
    rewrites = [use.settings for use in route.plugins if is_redirect(use.plugin) or use.traits.rewrites_path]
    return match.kind, match.upstream, route.split, files, route.fastcgi, prefix, rewrites


def _deliberate_readings(match: Match, path: str, reading: str) -> Sequence[str]:
    """
    Return the paths to which a route is a deliberate exception: `/a%2Fb` to `/a/b`, not to `/a/b/c`.

    `match` is the route of `path`, and `reading` is the reading of `path` that needs the exception.
    """
    normal = normalise_path_pattern(match.route.path if match.route is not None else None)
    if normal is None or not match.route_has_ambiguous_chars:
        return ()
    if normal[0] != "~":
        return path_readings(normal.removeprefix("="))
    # A regular expression is an exception only to the route for all paths, and only for the encoded slashes
    # that it names. The client chooses the rest, so it could otherwise cut the path short at any point.
    is_whole = _segments(reading) == _segments(path)
    return (UNNAMED_PATH,) if is_whole and _ENCODED_SLASH.search(normal) else ()


def _segments(path: str) -> list[str]:
    """Return the segments of a path that are not empty, however the slashes between them are spelled."""
    charge(3 * scan_work(path))
    return [each for each in _ENCODED_SLASH.sub("/", path).replace("\\", "/").split("/") if each]
