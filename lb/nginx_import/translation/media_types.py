"""Translates `default_type`, which nginx uses if the extension of the request's path gives no media type."""

from __future__ import annotations

from lb.http.files.static_paths import UNKNOWN_TYPE, mime_type, well_known_type
from lb.nginx_import.semantics.locations import PathKind
from lb.nginx_import.semantics.processing import Processing
from lb.nginx_import.semantics.report import ImportReport
from lb.nginx_import.syntax.tree import Directive


def type_of_fixed_body(state: Processing) -> str:
    """Return the media type of the text in a `return`, or "" if plain text will do."""
    own = state.location.first("default_type") if state.location.name == "location" else None
    if own is not None:
        return own.args[0]
    inherited = _chosen_default(state)
    media_type = _type_by_path(state) or (inherited.args[0] if inherited else "")
    return "" if media_type.startswith("text/plain") else media_type


def report_type_of_files(state: Processing, report: ImportReport) -> None:
    """List a `default_type` that may apply to static files, because Accord has no such setting."""
    directive = _chosen_default(state)
    if directive is not None and not _type_by_path(state):
        report.changed(directive, f"a file with no known extension gets {UNKNOWN_TYPE}; see types")


def _chosen_default(state: Processing) -> Directive | None:
    """Return the `default_type` that applies, unless it has the value of the stock nginx.conf."""
    return next((x for x in state.location.inherited("default_type") if x.args[0] != UNKNOWN_TYPE), None)


def _type_by_path(state: Processing) -> str:
    """Return the media type that an exact location's path implies, or ""."""
    paths = state.variables.paths
    if paths.kind is not PathKind.EXACT:
        return ""
    media_type = well_known_type(paths.text.encode()) or mime_type(paths.text, {})
    return "" if media_type == UNKNOWN_TYPE else media_type
