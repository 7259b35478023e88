"""Translates what happens to one class of requests after nginx's rewrite phase."""

import re
from copy import deepcopy
from dataclasses import replace
from typing import Final

from lb.nginx_import.semantics.locations import PASSES, PathKind
from lb.nginx_import.semantics.processing import REDIRECT_STATUSES, Answer, Processing, ServerRules
from lb.nginx_import.semantics.report import UntranslatableError
from lb.nginx_import.semantics.values import Variable, literal, split_query
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.access import translate_access
from lb.nginx_import.translation.directories import find_mount, translate_fastcgi
from lb.nginx_import.translation.drafts import Handling, Table
from lb.nginx_import.translation.fallbacks import FileSearch, file_search
from lb.nginx_import.translation.headers import cache_control, headers_plugin, request_rules, seconds_of
from lb.nginx_import.translation.media_types import report_type_of_files, type_of_fixed_body
from lb.nginx_import.translation.proxying import translate_proxy
from lb.nginx_import.translation.templates import redirect_plugin, rewrite_plugin, table_redirects

DEFAULT_TIMEOUT_S: Final = 60  # In both programs.
_INDEXES: Final = ("index.html", "index.htm", "index.php", "index.nginx-debian.html")
_ANY_INDEX_SCRIPT: Final = r"~/index\.php$"


class HandlingTranslator:
    """Translates the requests of one server. Its methods raise UntranslatableError."""

    def __init__(self, rules: ServerRules, *, knows_client: bool) -> None:
        self._rules = rules
        self._report = rules.report
        self._knows_client = knows_client

    def translate(self, state: Processing) -> Handling:
        """Return what a route must do with the requests."""
        guards = (
            None if state.answer else translate_access(self._rules, state, knows_client=self._knows_client)
        )
        if guards is None:
            handling = self._fixed_response(state, state.answer or Answer(state.location, 403))
        else:
            handling = self._content(state, guards)
        # A refusal counts as protection in Accord only if its route has no redirect.
        tables = [] if handling.refuses and state.location.args not in ((), ("/",)) else state.redirect_tables
        handling.redirects[:0] = [
            *(x for each in tables for x in table_redirects(*each, state.variables, self._report)),
            *(redirect_plugin(each, state.variables) for each in state.redirects),
        ]
        return handling

    def _fixed_response(self, state: Processing, answer: Answer) -> Handling:
        respond: Table = {"status": answer.status}
        handling = Handling({"respond": respond}, rule=answer.directive)
        text = literal(answer.text)
        if answer.status in REDIRECT_STATUSES:
            respond["location"] = (
                text.removesuffix("?") if text else literal(split_query(answer.text)[0]) or "/"
            )
            if text is None:  # The plugin answers all requests, but a route needs a destination.
                handling.redirects.append(redirect_plugin(answer, state.variables))
        elif text is None and answer.status < 400:
            respond["body"] = state.variables.text(answer.directive, answer.directive.args[-1])
        elif text is None:
            self._report.changed(answer.directive, "the response has no body, because it has a variable")
        elif text and answer.status not in (204, 304, 444):
            respond["body"] = text
        if answer.status != 444:
            media_type = type_of_fixed_body(state, self._report) if "body" in respond else ""
            replaced = {"Content-Type": media_type} if media_type else {}
            only_errors = bool(media_type) and answer.status >= 400
            handling.decorations = headers_plugin(state, self._report, {}, replaced, only_errors=only_errors)
        if (
            answer.status == 404
            and answer.directive.find("internal")
            and answer.directive.find("alias", "root")
        ):
            self._report.lost(answer.directive, "for X-Accel-Redirect, add a route with internal = true")
        return handling

    def _content(self, state: Processing, guards: list[Table]) -> Handling:
        handling = Handling(guards=guards)
        handling.rewrites = [
            rewrite_plugin(
                each.directive, each.target, state.variables, index, "" if each.is_certain else each.pattern
            )
            for index, each in enumerate(state.changes)
        ]
        target = state.scope.first(*PASSES) or state.location.first(*PASSES)
        if target is None and (status := state.location.first("stub_status")):
            self._report.lost(status, "its requests get 404; see lb status and the metrics")
            return self._fixed_response(state, Answer(status, 404))
        if target is None:
            return self._files(state, handling)
        self._report.handled.add(target)
        request: Table = {}
        if target.name == "fastcgi_pass":
            self._script(state, target, handling)
        elif check := state.scope.first("try_files") or state.if_missing:
            raise UntranslatableError(check, f"a check for files before {target.name} has no translation")
        else:
            translate_proxy(self._rules, state, target, handling)
            request = request_rules(state, self._report, target.name.replace("pass", "set_header"))
        expires = cache_control(state, self._report)
        handling.decorations = self._decorations(
            state, request, {"Cache-Control": expires} if expires else {}
        )
        handling.settings |= self._limits(state, target)
        return handling

    def _script(self, state: Processing, target: Directive, handling: Handling) -> None:
        search = file_search(self._rules, state)
        if search.fallback and state.variables.paths.text != search.fallback:
            self._report.changed(search.directive, "a missing script gets 404")
        translate_fastcgi(self._rules, state, target, handling)
        paths = state.variables.paths
        if not state.changes:
            return
        keeps_query = all(split_query(each.target)[1] == (Variable("args"),) for each in state.changes)
        is_one_script = paths.kind is PathKind.EXACT and paths.text.endswith(".php")
        if keeps_query and is_one_script and len(handling.rewrites) == len(state.changes):
            handling.rewrites = []  # As a fallback, the script sees the client's path in REQUEST_URI.
            fastcgi = handling.settings["fastcgi"]
            files = handling.settings.pop("files", None)
            fastcgi["root"] = fastcgi["root"] or files
            handling.settings["fallback"] = handling.settings["fallback"] or paths.text
        else:
            self._report.changed(state.changes[0].directive, "the script sees the new path in REQUEST_URI")

    def _decorations(self, state: Processing, request: Table, replaced: Table) -> list[Table]:
        compresses = self._report.setting(state.scope, "gzip") == "on"
        return [
            *headers_plugin(state, self._report, request, replaced),
            *([{"use": "compress"}] * compresses),
        ]

    def _limits(self, state: Processing, target: Directive) -> Table:
        limits: Table = {}
        size = self._report.setting(state.scope, "client_max_body_size", "1m")
        parts = re.fullmatch(r"([0-9]{1,15})([kmg]?)", size.lower())
        if parts is None:
            raise UntranslatableError(state.scope.inherited("client_max_body_size")[-1], "this is not a size")
        if int(parts[1]):
            limits["body_max"] = f"{int(parts[1])}{parts[2].upper()}{'iB' if parts[2] else 'B'}"
        for timeout in self._report.take(state.scope, target.name.replace("pass", "read_timeout")):
            seconds = seconds_of(timeout.args[0]) if timeout.args else None
            if not seconds:
                self._report.lost(timeout, "only whole seconds are translated; see response_timeout")
            elif seconds != DEFAULT_TIMEOUT_S:
                limits["response_timeout"] = f"{seconds // 3600}h" if seconds % 3600 == 0 else f"{seconds}s"
        return limits

    def _files(self, state: Processing, handling: Handling) -> Handling:
        other: Handling | None
        if state.if_missing is not None and (target := state.if_missing.first("proxy_pass")):
            search = FileSearch(target)
            other = self._proxy_if_missing(state, state.if_missing, handling)
        else:
            search = file_search(self._rules, state)
            other = self._fallback(state, search)
        mount = find_mount(self._rules, state)
        if mount is None or not search.has_files:
            if search.is_redirect or mount is None:
                return self._without_files(state, search, handling, other)
            page = rewrite_plugin(search.directive, (search.fallback,), state.variables, 0)
            handling.rewrites, search = [page], FileSearch(search.directive, has_index=False)
        report_type_of_files(state, self._report)
        handling.settings["files"] = mount.directory
        handling.settings["cache_control"] = cache_control(state, self._report) or None
        handling.rewrites += mount.rewrites
        handling.decorations = self._decorations(state, {}, {})
        if other is not None and "respond" in other.settings and not other.refuses:
            if state.variables.request.read_method(["GET", "HEAD"]) in ("GET", "HEAD"):
                raise UntranslatableError(search.directive, "its fallback is a fixed response or a redirect")
            return self._without_files(state, search, Handling(guards=handling.guards), other)
        if other is not None and not other.refuses:
            _add_fallback(search, handling, other, mount.rewrites)
            self._expose_if_internal(search, handling)
        elif search.fallback and not search.is_redirect and search.fallback.endswith((".html", ".htm")):
            handling.settings["fallback"] = _within_mount(search, mount.rewrites)
        if search.has_index:
            self._add_index_scripts(state, handling)
        return handling

    def _proxy_if_missing(self, state: Processing, block: Directive, handling: Handling) -> Handling:
        if any(each.name in ("rewrite", "return", "set") for each in block.children):
            raise UntranslatableError(block, "only a fallback or a refusal is translated for a missing file")
        self._report.handled.update(block.find("break"))
        return self._content(replace(state, scope=block, if_missing=None), handling.guards)

    def _fallback(self, state: Processing, search: FileSearch) -> Handling | None:
        """Return the handling of the location to which the requests for missing files go."""
        if not search.fallback or not search.is_redirect:
            return None
        paths = state.variables.paths
        if state.is_internal and paths.kind is PathKind.EXACT and paths.text == search.fallback:
            return None  # This is the fallback page itself.
        return self.translate(self._rules.redirect_internally(state, search.directive, search.fallback))

    def _without_files(
        self, state: Processing, search: FileSearch, own: Handling, other: Handling | None
    ) -> Handling:
        """Return the handling of requests that all go to the fallback."""
        if other is None:
            if search.has_files and state.location.name == "location":
                self._report.changed(state.location, "it has no root, so its requests get 404")
            return self._fixed_response(state, Answer(state.location, 404))
        other.guards[:0] = [each for each in own.guards if each not in other.guards]
        if search.fallback.startswith("/") and "respond" not in other.settings:
            if "fastcgi" in other.settings and not other.rewrites:
                other.settings["fastcgi"]["root"] = _script_root(other)
                other.settings.pop("files", None)
                other.settings["fallback"] = other.settings["fallback"] or search.fallback
                self._expose_if_internal(search, other)
            else:
                other.rewrites[:0] = [
                    rewrite_plugin(search.directive, (search.fallback,), state.variables, 0)
                ]
        return other

    def _expose_if_internal(self, search: FileSearch, handling: Handling) -> None:
        """Let a route reach a fallback that clients cannot request by its own path."""
        location = self._rules.locations.find_path(search.fallback)
        if location is not None and location.block.inherited("internal"):
            handling.settings["exposes"] = [search.fallback]

    def _add_index_scripts(self, state: Processing, handling: Handling) -> None:
        """Let a directory's `index.php` run, if nginx would pass it to a location with the same rules."""
        directives = self._report.take(state.scope, "index")
        names = [name for each in directives for name in each.args]
        if any(name not in _INDEXES for name in names):
            self._report.changed(directives[0], "Accord uses only index.html and index.php")
        paths = state.variables.paths
        if "index.php" not in names or handling.rewrites or paths.kind is PathKind.EXPRESSION:
            return
        if state.jumps or (paths.kind is PathKind.EXACT and not paths.text.endswith("/")):
            return
        base = paths.text.rstrip("/")
        for path, scripts in ((f"{base}/any/index.php", _ANY_INDEX_SCRIPT), (f"{base}/index.php", "")):
            other = self._rules.redirect_internally(state, state.location, path)
            is_excluded = other.only_scripts and not other.variables.paths.matches(other.only_scripts)
            if other.answer or other.changes or is_excluded or not other.location.find("fastcgi_pass"):
                continue
            index = self.translate(other)
            if (
                "fastcgi" not in index.settings
                or index.rewrites
                or index.settings["fallback"] not in (False, path)
            ):
                continue
            if handling.pool is None:
                page = handling.settings.pop("fallback", False)
                _add_fallback(FileSearch(directives[0]), handling, index, [])
                handling.settings["fallback"], handling.settings["fastcgi"]["scripts"] = page, []
            if handling.pool == index.pool and all(each in handling.guards for each in index.guards):
                own = handling.settings["fastcgi"]["scripts"]
                own[:] = [scripts] if scripts else list(dict.fromkeys([*own, f"={path}"]))
            return


def _script_root(handling: Handling) -> str:
    return str(handling.settings["fastcgi"]["root"] or handling.settings["files"])


def _within_mount(search: FileSearch, rewrites: list[Table]) -> str:
    """Return the fallback's path within the route's directory."""
    prefix = str(rewrites[0].get("strip_prefix", "?")) if rewrites else ""
    if not search.fallback.startswith(prefix + "/"):
        raise UntranslatableError(search.directive, "its fallback is outside the directory of the alias")
    return search.fallback.removeprefix(prefix)


def _add_fallback(search: FileSearch, own: Handling, other: Handling, mount_rewrites: list[Table]) -> None:
    """Let a route for files give the requests for missing ones the handling `other`."""
    checks = [each for each in other.guards if each not in own.guards]
    if any(each["use"] != "rate_limit" for each in checks) or any(
        x not in own.redirects for x in other.redirects
    ):
        raise UntranslatableError(search.directive, "its fallback has rules that its files do not have")
    own.guards[:0] = checks
    if other.pool is None:
        if search.fallback.startswith("@") or (other.settings["files"], other.rewrites) != (
            own.settings["files"],
            mount_rewrites,
        ):
            raise UntranslatableError(search.directive, "its fallback is in another directory")
        page = _within_mount(search, mount_rewrites)
        own.settings["fallback"] = page + "index.html" if page.endswith("/") else page
        return
    is_script = "fastcgi" in other.settings
    paths = [each for each in other.rewrites if "host" not in each]
    if (paths != own.rewrites or mount_rewrites) if not is_script else (paths != mount_rewrites):
        raise UntranslatableError(search.directive, "its fallback gets another path than its files")
    if not is_script and search.fallback.startswith("/"):
        raise UntranslatableError(search.directive, "its fallback gets another path than its files")
    files = own.settings["files"]
    own.pool = other.pool
    own.rewrites += [each for each in other.rewrites if "host" in each]
    own.settings |= {**other.settings, "files": files}
    own.decorations = _merge_decorations(own, other)
    is_fixed = is_script and other.settings["fastcgi"]["scripts"] == [f"={other.settings['fallback']}"]
    if is_fixed or (is_script and search.fallback.startswith("/")):
        own.settings["fallback"] = (
            other.settings["fallback"] if is_fixed else _within_mount(search, mount_rewrites)
        )
        own.settings["fastcgi"]["scripts"] = [f"={own.settings['fallback']}"]
    if is_script:
        root = _script_root(other)
        own.settings["fastcgi"]["root"] = None if root == files else root


def _merge_decorations(own: Handling, other: Handling) -> list[Table]:
    """Return the plugins of both the files and the backend. Only the files keep their Cache-Control."""
    merged = {each["use"]: deepcopy(each) for each in own.decorations}
    added = merged.get("headers", {}).get("response", {}).get("append", {})
    for name in [each for each in added if each.lower() == "cache-control"]:
        own.settings["cache_control"] = ", ".join(
            filter(None, (own.settings["cache_control"], added.pop(name)))
        )
    for plugin in other.decorations:
        merged[plugin["use"]] = _merge_tables(merged.get(plugin["use"], {}), plugin)
    return [merged[use] for use in ("headers", "compress") if use in merged]


def _merge_tables(first: Table, second: Table) -> Table:
    return first | {
        key: _merge_tables(first.get(key, {}), value) if isinstance(value, dict) else value
        for key, value in second.items()
    }
