"""Runs nginx's rewrite phase and its choice of a location for a class of requests."""

import re
from collections.abc import Collection
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import Final, NamedTuple

from lb.nginx_import.semantics import expressions
from lb.nginx_import.semantics.conditions import (
    Comparison,
    DependsOnPathError,
    Variables,
    map_rows,
    parse_condition,
    row_pattern,
)
from lb.nginx_import.semantics.directives import UnknownDirectives, is_harmless
from lb.nginx_import.semantics.filters import HeaderRefusal, header_refusal
from lb.nginx_import.semantics.locations import (
    PASSES,
    Location,
    LocationOrder,
    PathKind,
    PathSet,
    split_location,
)
from lb.nginx_import.semantics.report import ImportReport, UntranslatableError
from lb.nginx_import.semantics.requests import RequestClass
from lb.nginx_import.semantics.servers import written_names
from lb.nginx_import.semantics.tidying import only_tidies_urls
from lb.nginx_import.semantics.values import (
    Value,
    Variable,
    join,
    leading_text,
    literal,
    names_in,
    split_query,
)
from lb.nginx_import.syntax.tree import Directive, NginxConfig

INTERNAL_REDIRECTS_MAX: Final = 10  # As in nginx.
REDIRECT_STATUSES: Final = (301, 302, 303, 307, 308)
_SCRIPT: Final = ("set", "if", "return", "rewrite", "break")
_QUERY: Final = ("args", "query_string", "request_uri")
_URL: Final = re.compile(r"https?://|\$scheme")
_REQUESTED_FILE: Final = re.compile(
    r"\$request_filename|\$(document|realpath)_root/?\$(fastcgi_script_name|uri)"
)
# Nextcloud's way to send all scripts but a few to its front controller.
_ALL_SCRIPTS_EXCEPT: Final = re.compile(r"\^/\(\?!(.+)\)")
# The directives in which a variable can change where a request goes, or whether it is admitted.
_DECIDING: Final = re.compile(r"if|set|map|location|return|rewrite|root|alias|try_files|\w+_pass|auth_\w+")


class Answer(NamedTuple):
    """A response that nginx gives before it checks access. `text` is the body or the redirect's target."""

    directive: Directive
    status: int
    text: Value = ()
    only_if: str = ""  # An expression that the path must match, if only some paths get this response.


class PathChange(NamedTuple):
    """An internal `rewrite`. If it is not certain, then `pattern` may not match."""

    directive: Directive
    pattern: str
    target: Value
    is_certain: bool = True


class _Flow(Enum):
    CONTINUE = auto()
    STOP = auto()


@dataclass(slots=True)
class Processing:
    """
    What has happened to a class of requests so far.

    Attributes:
        location: The `location`, or the `server` before one is chosen.
        scope: The block whose settings apply: `location`, or an `if` or `limit_except` within it.
        filters: The `if` blocks that have refused some of the requests by a header, before all else.
        redirects: The redirects for only some of the paths, which precede `answer`.
        redirect_tables: The `return` directives that take their targets from a `map` of paths, with that map.
        if_missing: An `if` block that runs only if the requested file does not exist.
        has_left_location: A `break` has followed a rewrite, so nginx no longer trusts the location's prefix.
        is_error_page: An `error_page` has led here, so nginx follows no second one.
        only_scripts: An expression for the scripts that may run, if a rewrite takes away all others.
    """

    variables: Variables
    location: Directive
    scope: Directive
    answer: Answer | None = None
    filters: dict[Directive, HeaderRefusal] = field(default_factory=dict)
    redirects: list[Answer] = field(default_factory=list)
    redirect_tables: list[tuple[Directive, Directive]] = field(default_factory=list)
    changes: list[PathChange] = field(default_factory=list)
    if_missing: Directive | None = None
    has_left_location: bool = False
    is_error_page: bool = False
    only_scripts: str = ""
    is_internal: bool = False
    needs_location: bool = False
    jumps: int = 0


class ConfigContext:
    """What all servers of a config share. Those in `without_prefixes` get expressions in their place."""

    def __init__(self, config: NginxConfig, without_prefixes: Collection[Directive] = ()) -> None:
        self.config = config
        self.without_prefixes = without_prefixes
        self.report = ImportReport()
        self.unknown = UnknownDirectives(config.http)
        self.maps = {each.args[1].lstrip("$").lower(): each for each in config.http.find("map")}
        self.upstreams = {each.args[0].lower(): each for each in config.http.find("upstream")}
        self.rate_zones = {
            word.removeprefix("zone=").partition(":")[0]: zone
            for zone in config.http.find("limit_req_zone")
            for word in zone.args
            if word.startswith("zone=")
        }
        rows = [word for table in self.maps.values() for row in table.children for word in row.args]
        self.read_by_maps = names_in([*rows, *(each.args[0] for each in self.maps.values())])


class ServerRules:
    """The rules of one `server`. Its methods raise UntranslatableError."""

    def __init__(self, context: ConfigContext, server: Directive) -> None:
        self.context = context
        self.report = context.report
        self.server = server
        self.locations = LocationOrder(server)
        self._deciding = context.read_by_maps | names_in(
            word
            for each in server.walk()
            if _DECIDING.fullmatch(each.name)
            for word in each.args[each.name == "set" :]
        )

    def start(self, request: RequestClass, paths: PathSet) -> Processing:
        """Run the directives of the server itself."""
        self.report.reached.add(self.server)
        self.context.unknown.check(self.server)
        variables = Variables(request, paths, self.context.maps)
        name = next(iter(written_names(self.server)), "").lower().removeprefix(".")
        variables.assigned["server_name"] = join([name])
        state = Processing(variables, self.server, self.server)
        self._run(state, self.server)
        return state

    def process(self, request: RequestClass, paths: PathSet, location: Location | None) -> Processing:
        """Run all rules before the access checks. `location` is that of `paths`, if they have only one."""
        state = self.start(request, paths)
        if state.answer is None:
            self._enter(state, self._choose(state, None if state.changes else location))
        return state

    def redirect_internally(self, state: Processing, directive: Directive, target: str) -> Processing:
        """Return what happens if `directive` passes the requests to a path or a named location."""
        if state.jumps >= INTERNAL_REDIRECTS_MAX:
            raise UntranslatableError(directive, "it redirects requests in a loop")
        other = Processing(state.variables.copy(), self.server, self.server, jumps=state.jumps + 1)
        other.is_internal, other.filters = True, state.filters
        is_recursive = any(each.args == ("on",) for each in state.scope.inherited("recursive_error_pages"))
        other.is_error_page = state.is_error_page or (directive.name == "error_page" and not is_recursive)
        if target.startswith("@"):
            if target not in self.locations.named:
                raise UntranslatableError(directive, "the named location does not exist")
            other.changes, other.has_left_location = list(state.changes), state.has_left_location
            self._enter(other, Location(state.variables.paths, self.locations.named[target]))
            return other
        other.variables = other.variables.moved_to(PathSet(PathKind.EXACT, target))
        other.variables.has_query &= keeps_query(directive)
        # After a location's `rewrite`, nginx only chooses a location again.
        if directive.name != "rewrite" or all(each.name != "location" for each in directive.scopes()):
            self._run(other, self.server)
        if other.answer is None:
            self._enter(other, self._choose(other))
        return other

    def location_of_subrequest(self, state: Processing, path: str) -> Directive | None:
        """Return the block that gets a subrequest for a fixed path, or None if a rule may divert it."""
        location = self.locations.find_path(path) if re.fullmatch("/[^$?]*", path) else None
        if location is None or location.problem or location.adds_slash:
            return None
        other = self.start(state.variables.request, PathSet(PathKind.EXACT, path))
        if other.answer or other.changes or self.locations.predicates_before(location):
            return None
        self.report.reached.update(location.block.scopes())
        return location.block

    def _choose(self, state: Processing, by_path: Location | None = None) -> Location:
        location = by_path or self.locations.find(state.variables.paths)
        if location is None:
            rule = state.changes[-1].directive if state.changes else self.server
            raise UntranslatableError(rule, "after this rule, the location depends on the request")
        for block in self.locations.predicates_before(location):
            if state.variables.holds(block, Comparison(block.args[0])):
                return Location(state.variables.paths, block)
        return location

    def _enter(self, state: Processing, location: Location) -> None:
        block = state.location = state.scope = location.block
        state.needs_location = False
        self.report.reached.update(block.scopes())
        if location.problem:
            raise UntranslatableError(block, location.problem)
        if self.report.take(block, "internal") and not state.is_internal:
            state.answer = Answer(block, 404)
            return
        self.context.unknown.check(block)
        if location.adds_slash:
            state.answer = Answer(block, 301, (split_location(block)[1] + "?", Variable("args")))
        elif block is not self.server and not self._is_limited(state):
            modifier, text = split_location(block)
            if modifier.startswith("~"):
                state.variables.capture(expressions.to_re2(block, text, ignores_case=modifier == "~*"))
            self._run(state, block)
        if state.needs_location and state.answer is None:
            state.jumps += 1
            if state.jumps > INTERNAL_REDIRECTS_MAX:
                raise UntranslatableError(state.changes[-1].directive, "it rewrites requests in a loop")
            self._enter(state, self._choose(state))
        elif state.answer is None:
            _check_client_address(state)

    def _is_limited(self, state: Processing) -> bool:
        """Apply `limit_except`. For the methods that it limits, nginx skips the location's rewrite rules."""
        for limit in state.location.find("limit_except"):
            self.report.handled.add(limit)
            methods = [each.upper() for each in limit.args]
            methods += ["HEAD"] if "GET" in methods else []
            if state.variables.request.read_method(["GET", "HEAD", *methods]) not in methods:
                self.context.unknown.check(limit)
                state.scope = limit
                return True
        return False

    def _run(self, state: Processing, block: Directive) -> _Flow:
        for directive in block.find(*_SCRIPT):
            self.report.handled.add(directive)
            if self._execute(state, directive) is _Flow.STOP:
                return _Flow.STOP
        return _Flow.CONTINUE

    def _execute(self, state: Processing, directive: Directive) -> _Flow:
        match directive.name:
            case "set":
                name, text = directive.args[0].lstrip("$").lower(), directive.args[1]
                if name in ("args", "query_string"):
                    raise UntranslatableError(directive, "a change of the query has no translation")
                expand = state.variables.value if name in self._deciding else state.variables.loose_value
                state.variables.assigned[name] = expand(text)
                return _Flow.CONTINUE
            case "if":
                return self._if(state, directive)
            case "rewrite":
                return self._rewrite(state, directive)
            case "return":
                self._return(state, directive)
            case _:
                is_rewritten = state.needs_location or (state.location is self.server and bool(state.changes))
                state.has_left_location |= is_rewritten
                state.needs_location = False
        return _Flow.STOP

    def _return(self, state: Processing, directive: Directive) -> None:
        first = directive.args[0]
        if not (re.fullmatch("[0-9]{3}", first) or _URL.match(first)):
            raise UntranslatableError(directive, "nginx does not accept this status")
        status, text = (int(first), "".join(directive.args[1:])) if first.isdigit() else (302, first)
        for page in state.scope.inherited("error_page") if not text and not state.is_error_page else ():
            if first in page.args and page.args[-2] == "=" and page.args[-1] in self.locations.named:
                self.report.handled.add(page)
                state.is_internal, state.is_error_page, state.jumps = True, True, state.jumps + 1
                self._enter(state, Location(state.variables.paths, self.locations.named[page.args[-1]]))
                state.needs_location = False
                if directive.parent is self.server or directive.parent in self.server.find("if"):
                    raise UntranslatableError(
                        directive, "a jump from a server to a location has no translation"
                    )
                return
        expand = state.variables.value if status < 400 else state.variables.loose_value
        state.answer = Answer(directive, status, expand(text))

    def _if(self, state: Processing, block: Directive) -> _Flow:
        condition = parse_condition(block)
        if self._decides_nothing(block):
            if "~" in condition.operator:
                state.variables.forget_captures()
            for each in block.find("set"):
                state.variables.assigned[each.args[0].lstrip("$").lower()] = (Variable("conditional"),)
            self.report.handled.update(block.find("set"))
            return _Flow.CONTINUE
        if condition.operator in ("!-f", "!-e") and _REQUESTED_FILE.fullmatch(condition.subject):
            if state.if_missing is not None and state.if_missing.parent is not self.server:
                raise UntranslatableError(block, "a second condition on a file has no translation")
            self.context.unknown.check(block)
            self.report.reached.add(block)
            state.if_missing = block
            return _Flow.CONTINUE
        if self._is_redirect_table(state, block, condition):
            return _Flow.CONTINUE if state.is_internal else self._redirect_index_pages(state)
        if self._is_filter(state, block, condition) or not self._holds(state, block, condition):
            return _Flow.CONTINUE
        self.context.unknown.check(block)
        self.report.reached.add(block)
        if state.location is not self.server:
            state.scope = block
        return self._run(state, block)

    def _is_filter(self, state: Processing, block: Directive, condition: Comparison) -> bool:
        """Record a refusal by a header. As a route, it would double the routes of each location."""
        if block in state.filters or state.jumps:
            return block in state.filters
        # Only a route's refusal also withholds a single page at its other URLs.
        is_for_pages = state.location is not self.server and split_location(state.location)[0] not in (
            "",
            "^~",
        )
        if is_for_pages and not state.location.find("proxy_pass"):
            return False
        refusal = header_refusal(block, condition, state.variables)
        if refusal is None:
            return False
        if refusal.action.args[1:]:
            siblings = (each for scope in block.scopes() for each in scope.find("if") if each is not block)
            if all(parse_condition(each).subject != condition.subject for each in siblings):
                return False  # A route keeps the body, but can test a header only once.
            self.report.changed(refusal.action, "header_filter responds with its own body")
        if state.redirects or state.redirect_tables:
            self.report.changed(block, "header_filter refuses these clients before the earlier redirects")
        self.report.handled.add(refusal.action)
        state.filters[block] = refusal
        return True

    def _holds(self, state: Processing, block: Directive, condition: Comparison) -> bool:
        try:
            return state.variables.holds(block, condition)
        except UntranslatableError:
            if self._decides_nothing(block, "add_header", "expires"):
                loss = "these headers are not added"
            elif only_tidies_urls(block, condition):
                loss = "these URLs are served instead of redirected to their shorter form"
            else:
                raise
        self.report.lost(block, f"Accord has no such condition, so {loss}")
        self.report.handled.update(block.children)
        return False

    def _decides_nothing(self, block: Directive, *tolerated: str) -> bool:
        return all(
            each.args[0].lstrip("$").lower() not in self._deciding | {"args"}
            if each.name == "set"
            else each.name in tolerated or is_harmless(each)
            for each in block.children
        )

    def _is_redirect_table(self, state: Processing, block: Directive, condition: Comparison) -> bool:
        """Recognise `if ($new) { return 301 $new; }`, where a `map` of paths defines `$new`."""
        table = self.context.maps.get(condition.subject[1:].lower())
        if table is None or table.args[0] not in ("$uri", "$request_uri") or len(block.children) != 1:
            return False
        action = block.children[0]
        is_table = (
            condition[1:] in (("", ""), ("!=", ""))
            and action.name == "return"
            and action.args[1:] == (condition.subject,)
            and action.args[0] in map(str, REDIRECT_STATUSES)
            and all(each.args in (("",), ("0",)) for each in table.find("default"))
            and not state.changes
        )
        if is_table and not state.is_internal:
            self.report.handled.add(action)
            state.redirect_tables.append((action, table))
        return is_table

    def _redirect_index_pages(self, state: Processing) -> _Flow:
        """Give the index pages in the latest table routes, or their directories would still serve them."""
        action, table = state.redirect_tables[-1]
        has_files = self.server.inherited("root") or any(
            x.name in ("root", "alias") for x in self.server.walk()
        )
        for row in map_rows(table) if has_files and table.args[0] == "$uri" else ():
            is_index = "index" in row.name.lower() and expressions.may_single_out_pages(row.name)
            if is_index and state.variables.path_matches(action, row_pattern(row)):
                state.answer = Answer(action, int(action.args[0]), state.variables.value(row.args[0]))
                return _Flow.STOP
        return _Flow.CONTINUE

    def _rewrite(self, state: Processing, directive: Directive) -> _Flow:
        source, replacement, flag = (*directive.args, "")[:3]
        if (others := _ALL_SCRIPTS_EXCEPT.fullmatch(source)) and state.location.find("fastcgi_pass"):
            script = re.fullmatch(r"(/[\w/-]+\.php)\$request_uri", replacement)
            if script and not flag:
                state.only_scripts = expressions.to_re2(directive, f"^/(?:{others[1]})")
                self.report.changed(directive, "other scripts get 404 instead of the front controller")
                return _Flow.CONTINUE
        pattern = expressions.to_re2(directive, source)
        is_redirect = flag in ("permanent", "redirect") or _URL.match(replacement) is not None
        is_certain = True
        state.variables.forget_captures()  # nginx does so even if the expression does not match.
        try:
            if not state.variables.path_matches(directive, pattern):
                return _Flow.CONTINUE
        except DependsOnPathError:
            if not _can_be_optional(state, directive, is_redirect=is_redirect):
                raise
            state.variables.capture(pattern)
            is_certain = False
        target = _with_query(state.variables.value(replacement))
        if not is_redirect:
            _change_path(state, PathChange(directive, pattern, target, is_certain))
            state.has_left_location |= flag == "break"
            state.needs_location = flag != "break" and state.location is not self.server
            return _Flow.STOP if flag else _Flow.CONTINUE
        answer = Answer(directive, 301 if flag == "permanent" else 302, target)
        if is_certain:
            state.answer = answer
            return _Flow.STOP
        state.redirects.append(answer._replace(only_if=pattern))
        state.variables.forget_captures()
        return _Flow.CONTINUE


def keeps_query(directive: Directive) -> bool:
    """Whether the internal redirect of a directive passes on the query."""
    drops_by_default = directive.name in ("try_files", "error_page")
    return not drops_by_default or not names_in(directive.args[-1:]).isdisjoint(_QUERY)


def _check_client_address(state: Processing) -> None:
    """Raise UntranslatableError if `allow` or `deny` would check another address than in nginx."""
    rule = next((each for each in state.scope.inherited("allow", "deny")), None)
    if rule is None or rule.args[0] == "all":
        return
    if difference := state.variables.request.origin.clients.difference(state.scope):
        raise UntranslatableError(rule, difference)


def _can_be_optional(state: Processing, rewrite: Directive, *, is_redirect: bool) -> bool:
    """Whether a plugin with `match` can replace a rewrite, so that its paths need no route of their own."""
    if state.location.name == "server":
        return False
    if is_redirect:
        # Without a route of its own, a redirected page would still be served at its other URLs.
        needs_route = (
            state.variables.paths.kind is PathKind.PREFIX
            and not state.location.find(*PASSES)
            and expressions.may_single_out_pages(rewrite.args[0])
            and (rewrite.args[2:] != ("permanent",) or "index" in rewrite.args[0].lower())
        )
        return not state.changes and not needs_route
    has_uri = any(each.args[0].count("/") > 2 for each in state.location.find("proxy_pass"))
    has_alias = any(each.name == "alias" for each in state.location.inherited("root", "alias"))
    is_last = state.location.find(*_SCRIPT)[-1] is rewrite
    return rewrite.args[2:] == ("break",) and is_last and not (has_uri or has_alias)


def _with_query(target: Value) -> Value:
    """Append the client's query as `rewrite` does, unless the replacement ends with a question mark."""
    last = target[-1] if target else ""
    if isinstance(last, str) and last.endswith("?"):
        shortened = join((*target[:-1], last[:-1]))
        has_query = split_query(shortened)[1] is not None or Variable("request_uri") in shortened
        return shortened if has_query else target
    if Variable("request_uri") in target:
        return target  # nginx repeats the query here, which is never intended.
    return join((*target, "?" if split_query(target)[1] is None else "&", Variable("args")))


def _change_path(state: Processing, change: PathChange) -> None:
    path = split_query(change.target)[0]
    text = literal(path)
    paths = (
        PathSet(PathKind.PREFIX, leading_text(path) or "/") if text is None else PathSet(PathKind.EXACT, text)
    )
    if not change.is_certain:
        paths = PathSet(PathKind.PREFIX, "/")
    state.changes.append(change)
    state.variables = replace(state.variables.moved_to(paths), rewrites=len(state.changes))
    if change.is_certain and not split_query(change.target)[1] and Variable("request_uri") not in path:
        state.variables.has_query = False
    state.is_internal = True
