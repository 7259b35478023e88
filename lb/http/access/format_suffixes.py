"""
Protects a page against backends that also serve it with a format suffix (decision 13).

Rails and Django REST framework run the same action for `/users` and `/users.json`. Elsewhere, a name such as
`/config.js` is an unrelated asset, so a read counts only if its extension is that of a data format. A write
takes effect before the backend notices an unknown format, so there any extension counts.
"""

from collections.abc import Sequence
from typing import Final

from lb.http.access.file_readings import FileRouteSearch
from lb.http.routes.maintenance import SitesInMaintenance
from lb.http.routes.match import Match
from lb.http.routes.route_tables import UNNAMED_PATH, PathTable
from lb.http.routes.value_patterns import ValueLookup
from lb.http.work_budget import STEP_WORK, charge

READ_METHODS: Final = ("GET", "HEAD", "OPTIONS")
DATA_FORMATS: Final = frozenset((
    "api", "atom", "csv", "geojson", "htm", "html", "ics", "json", "jsonl", "jsonp", "md", "ndjson", "pdf",
    "rss", "text", "tsv", "turbo_stream", "txt", "vcf", "xhtml", "xls", "xlsx", "xml", "yaml", "yml", "zip",
))  # fmt: skip
_ACCESS_STATUSES: Final = (401, 403, 405)  # Others, such as 410, describe one URL and keep nothing private.
_NO_MAINTENANCE: Final = SitesInMaintenance(())  # It closes every page of a site, and not a particular one.


def find_avoided_format_routes(
    tables: Sequence[PathTable], path: str, method: str, values: ValueLookup, match: Match
) -> list[Match]:
    """
    Return the access rules that a request avoids only through the extension of its path.

    The arguments are those of `find_avoided_routes`.
    """
    if "." not in path or not match.may_reach_backend or (match.route is not None and match.route.fastcgi):
        return []
    charge(STEP_WORK + len(path))
    page, _, extension = path.rstrip("/").rpartition(".")
    if "/" in extension or page.endswith("/"):
        return []
    if method in READ_METHODS and extension.lower() not in DATA_FORMATS:
        return []
    search = FileRouteSearch(tables, method, values, match, _NO_MAINTENANCE)
    # A rule that also covers the page's neighbours has been outranked on purpose, as by `~[.]json$`.
    avoided = search.avoided_by(page, unless=[page + UNNAMED_PATH[1:]])
    return [each for each in avoided if _guards_backend_of(each, match)]


def _guards_backend_of(rule: Match, match: Match) -> bool:
    """Whether a route keeps clients from a page of the backends to which `match` leads."""
    respond = None if rule.route is None else rule.route.respond
    if respond is not None:
        return rule.is_denied or respond.status in _ACCESS_STATUSES
    return not _upstreams(rule).isdisjoint(_upstreams(match))


def _upstreams(match: Match) -> set[str]:
    names = {match.upstream} if match.upstream else set()
    if match.route is not None:
        names.update(name for name, _ in match.route.split)
        names.update(match.route.upstream_aliases)
    return names
