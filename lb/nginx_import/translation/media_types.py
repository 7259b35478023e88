"""Translates `default_type`, which nginx uses if the extension of the request's path gives no media type."""

from pathlib import PurePosixPath
from typing import Final

from lb.http.files.static_paths import UNKNOWN_TYPE, mime_type, well_known_type
from lb.http.paths import names_acme_challenges
from lb.nginx_import.semantics.locations import PathKind
from lb.nginx_import.semantics.processing import Processing
from lb.nginx_import.semantics.report import ImportReport
from lb.nginx_import.syntax.tree import Directive

_PLAIN_TEXT: Final = ("text/plain", "text/plain; charset=utf-8")  # Accord's own type for a fixed body.


def type_of_fixed_body(state: Processing, report: ImportReport) -> str:
    """Return the media type of the text in a `return`, or "" if Accord's own will do."""
    default = _chosen_default(state)
    if tables := state.location.inherited("types"):
        by_path = _type_in_tables(state, tables)
    else:  # The input lacks nginx's table, so a location's own directive is the better guide.
        by_path = "" if default and default.parent is state.location else _usual_type(state)
    media_type = by_path or (default.args[0] if default else "")
    if "{" in media_type:
        report.lost(default or state.location, "Accord would read the braces in its type as a placeholder")
        return ""
    return "" if media_type in _PLAIN_TEXT else media_type


def report_type_of_files(state: Processing, report: ImportReport) -> None:
    """List a `default_type` that may matter for static files, because Accord has no such setting."""
    default = _chosen_default(state)
    if default is None or default.args[0] == UNKNOWN_TYPE:
        return
    if _usual_type(state) or names_acme_challenges(state.variables.paths.start):
        return
    remedy = "set Content-Type with the headers plugin"
    report.changed(default, f"a file without a known extension gets {UNKNOWN_TYPE}; {remedy}")


def _chosen_default(state: Processing) -> Directive | None:
    """Return the `default_type` that applies, unless it is the one in the stock nginx.conf."""
    for directive in state.location.inherited("default_type"):
        is_in_location = directive.parent is not None and directive.parent.name == "location"
        if is_in_location or directive.args[0] != UNKNOWN_TYPE:
            return directive
    return None


def _named_path(state: Processing) -> str:
    """Return the location's path. A prefix such as /robots.txt is meant for that file, too."""
    paths = state.variables.paths
    return "" if paths.kind is PathKind.EXPRESSION or paths.text.endswith("/") else paths.text


def _type_in_tables(state: Processing, tables: list[Directive]) -> str:
    rows = [row for table in tables for row in table.children]
    types = {f".{extension.lower()}": row.name for row in rows for extension in row.args}
    return types.get(PurePosixPath(_named_path(state)).suffix.lower(), "")


def _usual_type(state: Processing) -> str:
    """Return the media type that Accord would give a file with the location's path, or ""."""
    path = _named_path(state)
    media_type = well_known_type(path.encode()) or mime_type(path, {})
    return "" if media_type == UNKNOWN_TYPE else media_type
