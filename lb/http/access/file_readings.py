"""
Protects a file against backends that also serve it under other paths (decision 13).

PHP and CGI run `/tool.php` for `/tool.php/x`, and pass it the rest as `PATH_INFO` (RFC 3875 4.1.5).
Some servers also ignore such a rest after a static file. Most file servers send the same index file for
`/report/` and for `/report/index.html`. A PHP framework shows the page `/admin` for `/index.php/admin`.

Accord cannot see a backend's files, so like those in `loose_paths`, these readings only add protection.
"""

import re
from collections.abc import Sequence
from itertools import islice
from typing import Final

from lb.http.access.loose_paths import find_avoided_routes, find_strictly
from lb.http.files.static_paths import mount_prefix
from lb.http.paths import decode_path, fold_case, normalise_path, split_at_script
from lb.http.routes.maintenance import SitesInMaintenance
from lb.http.routes.match import Match, MatchKind
from lb.http.routes.route_patterns import front_controller_of, path_matches
from lb.http.routes.route_tables import UNNAMED_PATH, PathTable
from lb.http.routes.value_patterns import ValueLookup
from lb.http.work_budget import STEP_WORK, charge
from lb.model import PHP_INDEX

# The number of segments of a path that are tried as the name of a file. A client cannot push a file
# beyond this limit, because the segments before it must be the directories that contain it.
FILE_NAMES_MAX: Final = 8
_SEARCH_WORK: Final = 12  # Per byte of a path that is searched for file names.
INDEX_NAMES: Final = ("index.html", "index.htm", "index.php", "index.jsp")
SCRIPT_EXTENSIONS: Final = (".php", ".phtml", ".cgi", ".fcgi", ".pl", ".py", ".shtml", ".aspx", ".ashx")
# A segment that has an extension, unlike `v1.2`, and that is not the last.
_INNER_FILE_NAME: Final = re.compile(r"/(?=[^/]*?\.[0-9]*+[A-Za-z%])[^/]*+(?=/.)")


def find_avoided_file_routes(
    tables: Sequence[PathTable],
    path: str,
    method: str,
    values: ValueLookup,
    match: Match,
    maintenance: SitesInMaintenance,
    unprotected: set[str] | None = None,
) -> list[Match]:
    """
    Return the routes that protect a file which a backend may serve for a path, and that a request avoids.

    The arguments are those of `find_avoided_routes`. The readings of one path mostly name the same files, so
    calls that differ only in `path` can share the set `unprotected`, which collects the files without a rule.
    """
    may_protect_index = any(table.names_index_file for table in tables)
    if "." not in path and not may_protect_index:
        return []
    charge(STEP_WORK + len(path))
    search = FileRouteSearch(tables, method, values, match, maintenance)
    avoided = search.for_index_file(path.rstrip("/"))
    last_dot = path.rfind(".", 0, path.rfind("/") + 1)
    if last_dot >= 0:
        end = path.find("/", last_dot) + 2  # The expression looks two characters beyond a name.
        charge(_SEARCH_WORK * end)
        for name in islice(_INNER_FILE_NAME.finditer(path, 0, end), FILE_NAMES_MAX):
            file = path[: name.end()]
            if unprotected is None or file not in unprotected:
                if search.protection_of(file) or search.for_index_file(file):
                    avoided += search.for_path_info(file, path[name.end() :]) + search.for_index_file(file)
                elif unprotected is not None:
                    unprotected.add(file)
    avoided += search.for_page(path)
    if may_protect_index:
        avoided += search.for_directory(path) + search.for_page_with_script(
            split_at_script(path, PHP_INDEX)[1] or path
        )
    return avoided


def front_controller_page(path: str, match: Match) -> tuple[str, str]:
    """Return `split_at_script` for `index.php`, unless that is the FastCGI fallback of the route `match`."""
    script, page = split_at_script(path, PHP_INDEX)
    return ("", "") if page and _is_fallback(script, match) else (script, page)


def _is_fallback(script: str, match: Match) -> bool:
    """Whether Accord itself runs this script for all pages. `file_guards` then protects those pages."""
    route = match.route
    if route is None or route.fastcgi is None:
        return False
    return script == f"{mount_prefix(route.mount_path)}/{route.fastcgi.fallback}"


class FileRouteSearch:
    """Looks up the other paths of a file for one request. Each method returns the avoided routes."""

    __slots__ = ("_maintenance", "_match", "_method", "_tables", "_values")

    def __init__(
        self,
        tables: Sequence[PathTable],
        method: str,
        values: ValueLookup,
        match: Match,
        maintenance: SitesInMaintenance,
    ) -> None:
        self._tables = tables
        self._method = method
        self._values = values
        self._match = match
        self._maintenance = maintenance

    def for_path_info(self, file: str, rest: str) -> list[Match]:
        """Read the path `file + rest` as `file`."""
        directory, name = _split(file)
        if name.endswith(SCRIPT_EXTENSIONS) and self._is_own_route(directory + UNNAMED_PATH + rest):
            # No route is meant for the paths below this script, so `/tool.php/a.css` is not a style sheet.
            return self.avoided_by(file)
        # The name may be a directory's, as in `/users/j.doe/posts`, so the rule must depend on how it ends.
        return self.avoided_by(file, unless=[file + UNNAMED_PATH[1:]])

    def for_page(self, path: str) -> list[Match]:
        """Read `/index.php/admin` as `/admin`. Ignore the rules that the request's route has outranked."""
        script, page = front_controller_page(path, self._match)
        if not page:
            return []
        directory = script.rpartition("/")[0]
        return [
            each
            for each in self.protection_of(page)
            if not _covers(each, path) and not _covers_all_below(each, directory)
        ]

    def for_page_with_script(self, path: str) -> list[Match]:
        """Read `/admin` as `/index.php/admin`, for the rules that name a page in that way."""
        avoided: list[Match] = []
        for script in [each for table in self._tables for each in table.front_controllers]:
            directory = script.rpartition("/")[0]
            if path.lower().startswith(directory + "/") and not _is_fallback(script, self._match):
                avoided += [
                    each
                    for each in self.protection_of(script + path[len(directory) :])
                    if front_controller_of(_pattern(each)) and not _covers_all_below(each, script)
                ]
        return avoided

    def for_index_file(self, file: str) -> list[Match]:
        """Read the path of an index file as its directory. Ignore the rules for all directories."""
        directory, name = _split(file)
        if name not in INDEX_NAMES:
            return []
        return self.avoided_by(directory + "/", unless=[directory + UNNAMED_PATH + "/"])

    def for_directory(self, path: str) -> list[Match]:
        """Read a path as its index file. Ignore the rules for all index files, and for all scripts."""
        directory = path.rstrip("/")
        decoded = decode_path(directory) if "%" in directory else directory
        if not any(table.may_protect_index_of(decoded) for table in self._tables):
            return []
        avoided: list[Match] = []
        for name in INDEX_NAMES:
            others = [f"{directory}{UNNAMED_PATH}/{name}", directory + UNNAMED_PATH + name[name.find(".") :]]
            avoided += self.avoided_by(f"{directory}/{name}", unless=others)
        # Sites refuse `/index.php` to turn scanners away, and not to close their home page.
        return avoided if directory else [each for each in avoided if each.kind is not MatchKind.RESPOND]

    def avoided_by(self, reading: str, unless: Sequence[str] = ()) -> list[Match]:
        """Return the avoided routes of a reading, unless all its rules also cover a path in `unless`."""
        avoided = self.protection_of(reading)
        if not avoided or self._is_exception_to(reading):
            return []
        general = [each for path in unless for each in self.protection_of(path)]
        specific = [each for each in avoided if not any(each is other for other in general)]
        # A general rule that takes precedence must not cancel the protection that a specific one would give.
        return avoided if not specific and self._has_specific_rule(reading, unless) else specific

    def _has_specific_rule(self, reading: str, others: Sequence[str]) -> bool:
        """Whether the request avoids a route, of any precedence, that covers `reading` but not `others`."""
        for table in self._tables:
            general = {rule for path in others for rule in table.loose_rules(path)}
            for rule in table.loose_rules(reading):
                is_avoided = rule not in general and self._maintenance.bypasses(self._match, rule.match)
                if is_avoided and rule.matches(self._method, self._values):
                    return True
        return False

    def protection_of(self, path: str) -> list[Match]:
        """Read the request's path as `path`, without any exception."""
        match, maintenance = self._match, self._maintenance
        avoided = find_avoided_routes(self._tables, path, self._method, self._values, match, maintenance)
        other = self._find(path)
        if other is not None and other.may_protect and maintenance.bypasses(match, other):
            avoided.append(other)
        return avoided

    def _is_exception_to(self, reading: str) -> bool:
        """Whether the request's route spells out how its path differs, as `/index.php/share/` does."""
        own = self._match.route.path if self._match.route is not None else None
        if own is None or own[0] == "~":
            return False
        return own[0] == "=" or (normalise_path(own).startswith(reading) and normalise_path(own) != reading)

    def _is_own_route(self, path: str) -> bool:
        other = self._find(path)
        return self._match.route is None if other is None else other.is_equivalent(self._match)

    def _find(self, path: str) -> Match | None:
        return find_strictly(self._tables, path, self._method, self._values)[1]


def _pattern(match: Match) -> str:
    return "/" if match.route is None else match.route.path or "/"


def _covers(match: Match, path: str) -> bool:
    return path_matches(_pattern(match), path)


def _covers_all_below(match: Match, directory: str) -> bool:
    return _covers(match, directory + UNNAMED_PATH) and _covers(match, directory + UNNAMED_PATH * 2)


def _split(file: str) -> tuple[str, str]:
    """Return the directory of a file without its final slash, and the name decoded and case-folded."""
    directory, _, name = file.rpartition("/")
    return directory, fold_case(decode_path(name) if "%" in name else name)
