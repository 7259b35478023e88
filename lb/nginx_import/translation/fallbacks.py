"""Finds out which files a block tries, and where the requests for missing files go."""

import re
from typing import Final, NamedTuple

from lb.nginx_import.semantics import expressions
from lb.nginx_import.semantics.locations import PathKind
from lb.nginx_import.semantics.processing import Processing, ServerRules, keeps_query
from lb.nginx_import.semantics.report import UntranslatableError
from lb.nginx_import.syntax.tree import Directive

_OWN_FILE: Final = re.compile(
    r"\$uri(/|\.html|/index\.(html?|php))?|\$\{uri\}(/|\.html)?|\$fastcgi_script_name"
)
_NEVER_EXISTS: Final = re.compile(r"|_|/dev/null|/?(non|not|does)(?>[\w-]*?exist)\w*", re.IGNORECASE)
# With the query in its name, a file is never found, which those who write this rarely intend.
_FILE_WITH_QUERY: Final = re.compile(r"\$uri(?:\$is_args)?\$(?:args|query_string)(/?)")
_TARGET: Final = re.compile(r"([^?$]*)(.*)", re.DOTALL)
_SAME_QUERY: Final = re.compile(r"(\?|\$is_args)\$(args|query_string)|")


class FileSearch(NamedTuple):
    """
    How a block looks for files.

    Attributes:
        has_files: It serves the requested file, if that exists.
        has_index: It serves the index of a directory.
        fallback: The path or named location for all other requests, or "" if they are refused.
        is_redirect: The fallback passes the rules of its own location.
        has_page_in_place: It serves a directory's `index.html` itself, instead of that page's location.
        rewrite: The rule of a named location that leads to the fallback.
    """

    directive: Directive
    has_files: bool = True
    has_index: bool = True
    fallback: str = ""
    is_redirect: bool = True
    has_page_in_place: bool = False
    rewrite: Directive | None = None


def file_search(rules: ServerRules, state: Processing) -> FileSearch:
    """Interpret `try_files`, or what people write instead of it. Raises UntranslatableError."""
    tries = state.scope.first("try_files")  # Unlike other settings, it is never inherited.
    search = _try_files(rules, state, tries) if tries else FileSearch(state.location)
    paths = state.variables.paths
    if paths.kind is PathKind.EXACT and paths.text.endswith("/") and not search.has_index:
        search = search._replace(has_files=False)  # Accord would serve the directory's index.
    if state.if_missing is not None:
        search = _if_missing(rules, state, state.if_missing)
        ends_with_404 = any(each.args == ("404",) for each in state.if_missing.find("return"))
    else:
        ends_with_404 = not search.fallback and (
            tries is None or tries.args[-1][:1] != "=" or "=404" in tries.args
        )
    for page in state.scope.inherited("error_page") if ends_with_404 and not state.is_error_page else ():
        if "404" in page.args and page.args[-2] in ("=", "=200") and page.args[-1].startswith(("/", "@")):
            rules.report.handled.add(page)
            fallback = _target(rules, state, page, page.args[-1])
            return search._replace(directive=page, fallback=fallback, is_redirect=True)
    return search


def _try_files(rules: ServerRules, state: Processing, directive: Directive) -> FileSearch:
    rules.report.handled.add(directive)
    *candidates, last = directive.args
    candidates = [each for each in candidates if not _NEVER_EXISTS.fullmatch(each)]
    if any(map(_FILE_WITH_QUERY.fullmatch, candidates)):
        rules.report.changed(directive, "a file is served even if the request has a query")
        candidates = [_FILE_WITH_QUERY.sub(r"$uri\1", each) for each in candidates]
    is_redirect = not last.startswith("=")
    if (
        not is_redirect
        and candidates
        and not _OWN_FILE.fullmatch(candidates[-1])
        and "$uri" not in candidates[-1]
    ):
        last = candidates.pop()
    if _OWN_FILE.fullmatch(last):
        candidates.append(last)
        last = "=404"
    has_own_file = any(each in ("$uri", "${uri}", "$fastcgi_script_name") for each in candidates)
    if not all(map(_OWN_FILE.fullmatch, candidates)) or (candidates and not has_own_file):
        raise UntranslatableError(
            directive, "only the requested file, its index and a fallback are translated"
        )
    if last.startswith("=") and last != "=404":
        rules.report.changed(directive, "a missing file gets 404")
    fallback = "" if last.startswith("=") else _target(rules, state, directive, last)
    indexes = [each for each in candidates if "/" in each]
    return FileSearch(
        directive,
        has_files=bool(candidates),
        has_index=bool(indexes),
        fallback=fallback,
        is_redirect=is_redirect,
        has_page_in_place=indexes[:1] == ["$uri/index.html"],
        rewrite=_only_rewrite(state, named) if (named := rules.locations.named.get(last)) else None,
    )


def _if_missing(rules: ServerRules, state: Processing, block: Directive) -> FileSearch:
    actions = [each for each in block.children if each.name != "break"]
    rules.report.handled.update(block.children)
    if len(actions) == 1 and actions[0].name == "return" and actions[0].args[0] in ("403", "404"):
        return FileSearch(block)
    if rewrite := _only_rewrite(state, block):
        return FileSearch(rewrite, fallback=_target(rules, state, rewrite, rewrite.args[1]))
    raise UntranslatableError(block, "only a fallback or a refusal is translated for a missing file")


def _only_rewrite(state: Processing, block: Directive) -> Directive | None:
    """Return a block's `rewrite`, if the block does nothing but send all its requests to another path."""
    rewrite, *others = block.children or [block]
    if rewrite.name != "rewrite" or rewrite.args[2:] not in ((), ("last",)):
        return None
    if others and (not rewrite.args[2:] or any(each.name != "break" for each in others)):
        return None
    pattern = expressions.to_re2(rewrite, rewrite.args[0])
    takes_all = pattern in (".", "^/(.+)$") or state.variables.paths.matches(pattern)
    return rewrite if takes_all and rewrite.args[1].startswith("/") else None


def _target(rules: ServerRules, state: Processing, directive: Directive, text: str) -> str:
    """Return the fixed path at the start of a fallback."""
    named = rules.locations.named.get(text)
    if named is not None and (rewrite := _only_rewrite(state, named)):
        rules.report.handled.update(named.children)
        directive, text = rewrite, rewrite.args[1]
    parts = _TARGET.fullmatch(text)
    path, rest = parts.groups() if parts else (text, "")
    if rest.startswith("$") and not _SAME_QUERY.fullmatch(rest):
        if not path.rstrip("/").endswith(".php"):
            return state.variables.text(directive, text)
        rules.report.changed(directive, "the script gets the path in REQUEST_URI, but not in PATH_INFO")
        return path.rstrip("/")
    if not _SAME_QUERY.fullmatch(rest):
        rules.report.changed(
            directive, "the fallback lacks the added parameters, so the application must route by REQUEST_URI"
        )
    if path.endswith(".php") and text == directive.args[-1] and not keeps_query(directive):
        rules.report.changed(directive, "the script gets the client's query, which nginx drops here")
    if not path.startswith(("/", "@")):
        rules.report.changed(directive, "the fallback lacks its first slash, so a missing file gets 404")
        return ""
    return path
