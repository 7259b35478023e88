"""Translates `types`, and `default_type`, which nginx uses if the path's extension gives no media type."""

from pathlib import PurePosixPath
from typing import Final

from lb.http.files.php_sources import is_php_source
from lb.http.files.static_paths import UNKNOWN_TYPE, mime_type, well_known_type
from lb.http.paths import names_acme_challenges
from lb.nginx_import.semantics.directives import STOCK_TYPES, is_stock_table
from lb.nginx_import.semantics.locations import PathKind
from lb.nginx_import.semantics.processing import Processing, ServerRules
from lb.nginx_import.semantics.report import ImportReport
from lb.nginx_import.syntax.tree import Directive

_PLAIN_TEXT: Final = ("text/plain", "text/plain; charset=utf-8")  # Accord's own type for a fixed body.
# Browsers run the scripts in such files, which is the usual reason to replace the stock table.
_ACTIVE_EXTENSIONS: Final = ("html", "htm", "shtml", "xhtml", "svg", "xml", "xsl", "xsd", "rss", "atom", "js")


def type_of_fixed_body(state: Processing, report: ImportReport) -> str:
    """Return the media type of the text in a `return`, or "" if Accord's own will do."""
    default = _chosen_default(state)
    if tables := report.take(state.location, "types"):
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


def types_of_files(rules: ServerRules, state: Processing) -> dict[str, str]:
    """Return a route's `types`, for the extensions whose media types the config itself has chosen."""
    tables = rules.report.take(state.location, "types")
    own = [each for each in tables if not is_stock_table(each)]
    if not own:
        return {}
    types = _by_extension(own)
    if len(own) == len(tables) and not _extends_unseen_table(rules, own[0]):
        default = rules.report.setting(state.location, "default_type", UNKNOWN_TYPE)
        active = (each for each in _ACTIVE_EXTENSIONS if mime_type(f".{each}", {}) != UNKNOWN_TYPE)
        types = dict.fromkeys(active, default) | types
        rules.report.changed(
            own[0], "other extensions keep Accord's types, except those of pages and scripts"
        )
    # With a type, Accord would send the source of a script that another route runs.
    sources = [each for each in types if is_php_source(f"a.{each}", {})]
    if sources:
        rules.report.changed(own[0], "the source of a PHP script is not served, unless you set types")
    return {
        extension: media_type
        for extension, media_type in types.items()
        if extension not in sources and mime_type(f".{extension}", {}).partition(";")[0] != media_type
    }


def _extends_unseen_table(rules: ServerRules, table: Directive) -> bool:
    """Whether the stock table is probably in the same block, although the input lacks it."""
    config = rules.context.config
    includes = (each for each in config.assumed_includes if each.args[0].endswith(STOCK_TYPES))
    return table.parent is config.root or any(each.parent is table.parent for each in includes)


def _by_extension(tables: list[Directive]) -> dict[str, str]:
    rows = [row for table in tables for row in table.children if "/" in row.name]
    return {extension.lower(): row.name for row in rows for extension in row.args if "." not in extension}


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
    return _by_extension(tables).get(PurePosixPath(_named_path(state)).suffix[1:].lower(), "")


def _usual_type(state: Processing) -> str:
    """Return the media type that Accord would give a file with the location's path, or ""."""
    path = _named_path(state)
    media_type = well_known_type(path.encode()) or mime_type(path, {})
    return "" if media_type == UNKNOWN_TYPE else media_type
