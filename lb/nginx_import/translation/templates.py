"""Writes nginx's values with the placeholders of Accord's plugins."""

import re
from collections.abc import Mapping
from typing import Final

from lb.nginx_import.semantics import expressions
from lb.nginx_import.semantics.conditions import Variables, map_rows, row_pattern
from lb.nginx_import.semantics.processing import Answer
from lb.nginx_import.semantics.report import ImportReport, UntranslatableError
from lb.nginx_import.semantics.values import Capture, Value, Variable, join, literal
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.drafts import Table

SEPARATE_REDIRECTS_MAX: Final = (
    5  # Up to here, each row gets a plugin, which ignores letter case as nginx does.
)
ROWS_PER_MAP_MAX: Final = 1000  # The limit of redirect_map's `paths`.
_QUERY: Final = {"args": "{query}", "is_args": "?"}
_REDIRECT: Final = {
    **_QUERY,
    "scheme": "{scheme}",
    "host": "{host}",
    "http_host": "{host}:{port}",
    "uri": "{path}",
    "request_uri": "{path}?{query}",
}
_REWRITE: Final = {**_QUERY, "uri": r"/\1", "request_uri": r"/\1?{query}"}
_WHOLE_PATH: Final = "^/(.*)$"
_DIRECTORY_GROUP: Final = "^(.*/)"
_GROUP_WITH_SLASH: Final = re.compile(r"(\(\?i\))?\^\((?:/|(?=\.\+|\.\*\)[^/]))")


def fill(directive: Directive, value: Value, variables: Variables, placeholders: Mapping[str, str]) -> str:
    """Write a value with placeholders, and groups as `\\1`. Raises UntranslatableError if one is missing."""
    text = ""
    for part in value:
        if isinstance(part, Capture):
            text += f"\\{part.number}"
        elif isinstance(part, str):
            text += part
        elif (known := placeholders.get(part.name) or literal(variables.known((part,)))) is not None:
            text += known
        else:
            raise UntranslatableError(directive, f"Accord has no placeholder for ${part.name} here")
    return text


def redirect_plugin(answer: Answer, variables: Variables) -> Table:
    """Return the plugin for a redirect whose target depends on the request."""
    pattern = _pattern_of(answer.directive, answer.text, 0) or answer.only_if
    if variables.rewrites and Variable("uri") in answer.text:
        raise UntranslatableError(answer.directive, "a redirect to a rewritten path has no translation")
    target = fill(answer.directive, answer.text, variables, _REDIRECT)
    if pattern in (_WHOLE_PATH, _WHOLE_PATH[:-1]) and target.count("\\") == target.count("/\\1"):
        pattern, target = answer.only_if, target.replace("/\\1", "{path}")
    if expressions.captures_whole_path(pattern):
        target = target.replace("\\1", "{path}")
    pattern, target = _with_leading_slash(pattern, target)
    if "{path}" in target and "?" not in target:
        target += "?"  # This confirms that the query is dropped.
    if target.startswith("{path}"):
        target = "{scheme}://{host}:{port}" + target
    if literal(answer.text) is not None or "{path}" not in target:
        target = target.removesuffix("?")
    return {
        "use": "redirect",
        **({"match": pattern} if pattern else {}),
        "to": target,
        "status": answer.status,
    }


def table_redirects(
    action: Directive, table: Directive, variables: Variables, report: ImportReport
) -> list[Table]:
    """Return the plugins for a `map` from paths to the targets of the `return` directive `action`."""
    plugins: list[Table] = []
    status = int(action.args[0])
    if table.args[0] == "$request_uri":
        report.changed(table, "the redirects also apply to requests that have a query")
    literals: dict[str, str] = {}
    rows = map_rows(table)
    is_large = sum(map(_is_literal_row, rows)) > SEPARATE_REDIRECTS_MAX
    for row in rows:
        if row.args[0] in ("", "0"):
            raise UntranslatableError(table, "a table of redirects with exceptions has no translation")
        question_mark = "\\?" if row.name[0] == "~" else "?"
        if table.args[0] == "$request_uri" and ("%" in row.name or question_mark in row.name):
            report.lost(row, "Accord's redirects match only the decoded path")
            continue
        if is_large and _is_literal_row(row):
            literals[row.name] = row.args[0]
            continue
        pattern, own = row_pattern(row), variables.copy()
        own.capture(pattern)
        plugins.append(redirect_plugin(Answer(row, status, own.value(row.args[0]), pattern), own))
    if literals:
        report.changed(table, "redirect_map tells upper and lower case apart")
    pairs = list(literals.items())
    return [
        *(
            {"use": "redirect_map", "paths": dict(pairs[start : start + ROWS_PER_MAP_MAX]), "status": status}
            for start in range(0, len(pairs), ROWS_PER_MAP_MAX)
        ),
        *plugins,
    ]


def _is_literal_row(row: Directive) -> bool:
    return row.name.startswith("/") and not re.search("[%?]", row.name) and "$" not in row.args[0]


def rewrite_plugin(
    directive: Directive, target: Value, variables: Variables, rewrites: int, only_if: str = ""
) -> Table:
    """
    Return the plugin that replaces the path and the query with `target`.

    Args:
        rewrites: The number of nginx's rewrites that have run before.
        only_if: An expression that the path must match.
    """
    pattern = _pattern_of(directive, target, rewrites) or only_if
    if Variable("uri") in target or Variable("request_uri") in target:
        if pattern or (rewrites and Variable("request_uri") in target):
            raise UntranslatableError(directive, "this combination of variables has no translation")
        pattern = _WHOLE_PATH
    text = fill(directive, target, variables, _REWRITE)
    pattern, text = _with_leading_slash(pattern or "^", "/" + text if text.startswith("?") else text)
    text = text.removesuffix("?{query}") if "?" in text else text + "?"
    return {"use": "rewrite", "match": pattern, "to": text}


def replace_prefix(old: str, new: str) -> Table:
    """Return the plugin that replaces the start of the path, as the URI in `proxy_pass` does."""
    if not (old.endswith("/") and new.endswith("/")) or "?" in new:
        target = new + r"\1" + ("&{query}" if "?" in new else "")
        return {"use": "rewrite", "match": f"^{expressions.escape(old)}(.*)$", "to": target}
    prefixes = {"strip_prefix": old[:-1], "add_prefix": new[:-1]}
    return {"use": "rewrite", **{key: value for key, value in prefixes.items() if value}}


def keeping_query(path: Value) -> Value:
    """Return a path with the client's query."""
    return join((*path, "?", Variable("args")))


def _pattern_of(directive: Directive, value: Value, rewrites: int) -> str:
    """Return the expression whose groups a value uses, which must be groups of the current path."""
    captures = [part for part in value if isinstance(part, Capture)]
    if any((each.pattern, each.rewrites) != (captures[0].pattern, rewrites) for each in captures):
        raise UntranslatableError(directive, "it uses the groups of an earlier expression")
    return captures[0].pattern if captures else ""


def _with_leading_slash(pattern: str, target: str) -> tuple[str, str]:
    """Move the path's first slash out of the first group, because Accord wants to see it in the target."""
    if not re.match(r"(?:[^/]*//[^/]*)?\\1", target):
        return pattern, target
    if pattern.startswith(_DIRECTORY_GROUP):
        return "^/(.*/|)" + pattern.removeprefix(_DIRECTORY_GROUP), target.replace("\\1", "/\\1")
    group = _GROUP_WITH_SLASH.match(pattern)
    if group is None:
        return pattern, target
    rest = pattern[group.end() :]
    rest = rest if group[0].endswith("/") else ".*" + rest[2:]
    return f"{group[1] or ''}^/({rest}", target.replace("\\1", "/\\1")
