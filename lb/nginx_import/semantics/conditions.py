"""Evaluates variables, `map` blocks and the conditions of `if` for a class of requests."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from itertools import groupby
from typing import Final, NamedTuple

from lb.http.regex import compile_regex
from lb.nginx_import.semantics import expressions
from lb.nginx_import.semantics.locations import PathKind, PathSet
from lb.nginx_import.semantics.report import UntranslatableError
from lb.nginx_import.semantics.requests import RequestClass, ValueTest
from lb.nginx_import.semantics.values import Capture, Value, Variable, expand, join, literal
from lb.nginx_import.syntax.tree import Directive

MAP_DEPTH_MAX: Final = 8
TRUE_VALUE: Final = "^(?:[^0]|..)"  # nginx takes only the empty text and "0" as false.
METHODS: Final = (
    *("GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"),
    *("MKCOL", "COPY", "MOVE", "PROPFIND", "PROPPATCH", "LOCK", "UNLOCK"),
)
_SYNONYMS: Final = {"document_uri": "uri", "query_string": "args"}
_KEYS: Final = {"http": "header", "cookie": "cookie", "arg": "query"}
_WHOLE_PATH: Final = re.compile(r"\^?\(/?\.[*+]\)\$?")
# With these, an expression for `$request_uri` could depend on the query or on percent-encoding.
_BEYOND_PATH: Final = re.compile(r"(?<!\\)\.[*+{]|\[\^|\\[SWD?]|\[[^][]*\?|%")
_MAP_OPTIONS: Final = ("default", "hostnames", "volatile")


class DependsOnPathError(UntranslatableError):
    """A rule applies to only some of the paths. The caller can split them by `pattern`, and try again."""

    def __init__(self, directive: Directive, pattern: str) -> None:
        super().__init__(directive, "it applies to only a part of a location's paths")
        self.pattern = pattern


class Comparison(NamedTuple):
    """The condition of an `if`. A file test, such as `!-f`, has its operand in `subject`."""

    subject: str
    operator: str = ""
    operand: str = ""


def parse_condition(directive: Directive) -> Comparison:
    """Return the condition of an `if`. Raises UntranslatableError if nginx would refuse it."""
    words = list(directive.args)
    if words[0].startswith("(") and words[-1].endswith(")"):
        words[:1] = [words[0][1:]] if words[0] != "(" else []
        words[-1:] = [words[-1][:-1]] if words[-1] != ")" else []
        if len(words) == 1 and words[0].startswith("$"):
            return Comparison(words[0])
        if len(words) == 2 and re.fullmatch("!?-[fdex]", words[0]):
            return Comparison(words[1], words[0])
        if len(words) == 3 and words[1] in ("=", "!=", "~", "~*", "!~", "!~*"):
            return Comparison(*words)
    raise UntranslatableError(directive, "nginx does not accept this condition")


def map_rows(table: Directive) -> list[Directive]:
    """Return the rows of a `map` in the order in which nginx tries them. Raises UntranslatableError."""
    rows = [each for each in table.children if each.name not in _MAP_OPTIONS]
    if table.find("include") or any(len(each.args) != 1 for each in rows + table.find("default")):
        raise UntranslatableError(table, "a row is malformed, or an included file is missing")
    return sorted(rows, key=lambda row: row.name.startswith("~"))


def row_pattern(row: Directive) -> str:
    """Return the expression for the key of a row in a `map`."""
    if row.name.startswith("~"):
        ignores_case = row.name.startswith("~*")
        return expressions.to_re2(row, row.name[1 + ignores_case :], ignores_case=ignores_case)
    key = row.name.removeprefix("\\")
    text = expressions.escape(key)
    if row.parent is not None and row.parent.find("hostnames"):
        text = re.sub(
            r"\\\.\\\*\Z", r"\\..+", re.sub(r"\A\\\*", ".+", re.sub(r"\A\\\.", r"(?:.+\\.)?", text))
        )
    return f"{expressions.IGNORE_CASE}^{text}$"


@dataclass(slots=True)
class Variables:
    """
    The variables of a class of requests, at one point of their processing.

    Attributes:
        requested: The client's own paths, once a rewrite or an internal redirect has replaced `paths`.
        has_query: Whether the requests still have the client's query.
    """

    request: RequestClass
    paths: PathSet
    maps: Mapping[str, Directive]
    assigned: dict[str, Value] = field(default_factory=dict)
    rewrites: int = 0
    requested: PathSet | None = None
    has_query: bool = True

    @property
    def _known_path(self) -> str:
        """The path, if nginx has replaced it with a fixed one, which Accord's plugins may never see."""
        return self.paths.text if self.requested and self.paths.kind is PathKind.EXACT else ""

    def moved_to(self, paths: PathSet) -> Variables:
        """Return the variables after a rewrite or an internal redirect."""
        return replace(self.copy(), paths=paths, requested=self.requested or self.paths)

    def copy(self) -> Variables:
        """Return variables that can change without affecting these."""
        return replace(self, assigned=dict(self.assigned))

    def value(self, text: str, depth: int = 0) -> Value:
        """Expand a text that decides where requests go. Raises UntranslatableError."""
        return expand(text, lambda name: self._look_up(name, depth))

    def loose_value(self, text: str) -> Value:
        """Expand a text such as a header's, which is not worth further routes."""
        probe = replace(self.copy(), request=RequestClass(self.request.origin))
        try:
            value = probe.value(text)
        except UntranslatableError:
            value = None
        if value is None or probe.request.asked_tests or probe.request.asked_methods:
            return expand(text, lambda name: self.assigned.get(name, (Variable(name),)))
        return value

    def known(self, value: Value) -> Value:
        """Fill in the host, the scheme and the port, where they are known."""
        return join(self._from_origin(each) if isinstance(each, Variable) else each for each in value)

    def text(self, directive: Directive, text: str) -> str:
        """Expand a text that Accord needs as a constant. Raises UntranslatableError."""
        result = literal(self.known(self.value(text)))
        if result is None:
            raise UntranslatableError(directive, "its value depends on the request")
        return result

    def holds(self, directive: Directive, condition: Comparison) -> bool:
        """Evaluate a condition other than a file test. Raises UntranslatableError."""
        if "-" in condition.operator:
            raise UntranslatableError(directive, "Accord has no conditions on files")
        subject, operator = self.value(condition.subject), condition.operator.removeprefix("!")
        if subject == (Variable("ssl_protocol"),) and operator in ("", "=") and not condition.operand:
            subject = (Variable("https"),)  # Both are empty without TLS.
        if operator == "=":
            text = self.text(directive, condition.operand)
            result = self._matches(directive, subject, f"^{expressions.escape(text)}$", text)
        elif operator:
            pattern = expressions.to_re2(directive, condition.operand, ignores_case=operator == "~*")
            self.forget_captures()
            result = self._matches(directive, subject, pattern)
        else:
            result = self._matches(directive, subject, TRUE_VALUE)
        return result != condition.operator.startswith("!")

    def path_matches(self, directive: Directive, pattern: str) -> bool:
        """Whether the path matches, in which case the groups become variables. Raises DependsOnPathError."""
        result = self.paths.matches(pattern)
        if result is None:
            raise DependsOnPathError(directive, pattern)
        if result:
            self.capture(pattern)
        return result

    def capture(self, pattern: str) -> None:
        """Make the groups of an expression that has matched the path available as variables."""
        count = compile_regex(pattern).groups
        groups: list[Value] = [(Capture(pattern, 1 + each, self.rewrites),) for each in range(count)]
        if self._known_path and (found := compile_regex(pattern).search(self._known_path)):
            groups = [join([each]) for each in found[1:]]
        elif _WHOLE_PATH.fullmatch(pattern):
            groups = [(Variable("uri"),)]
        self._assign_groups(pattern, groups)

    def forget_captures(self) -> None:
        """Make `$1` to `$9` unknown, as after a match whose groups Accord cannot use."""
        self.assigned = {name: value for name, value in self.assigned.items() if not name.isdigit()}

    def _assign_groups(self, pattern: str, groups: list[Value]) -> None:
        if groups:
            self.forget_captures()
        self.assigned.update({str(number): value for number, value in enumerate(groups, 1)})
        for name, number in compile_regex(pattern).group_names.items():
            self.assigned[name.lower()] = groups[number - 1]

    def _look_up(self, name: str, depth: int) -> Value:
        if name in self.assigned:
            return self.assigned[name]
        if name in self.maps:
            return self._map(self.maps[name], depth + 1)
        name = _SYNONYMS.get(name, name)
        if name == "uri" and self._known_path:
            return (self._known_path,)
        return () if name.startswith("arg_") and not self.has_query else (Variable(name),)

    def _from_origin(self, variable: Variable) -> Variable | str:
        origin = self.request.origin
        if variable.name == "scheme":
            return origin.read("scheme")
        if variable.name == "https":
            return "on" if origin.read("scheme") == "https" else ""
        if variable.name == "server_port":
            return origin.read("port")
        if variable.name not in ("host", "http_host") or "*" in origin.read("host"):
            return variable
        has_port = variable.name == "http_host" and origin.read("port") not in ("80", "443")
        return f"{origin.host}:{origin.port}" if has_port else origin.host

    def _map(self, table: Directive, depth: int) -> Value:
        if depth > MAP_DEPTH_MAX:
            raise UntranslatableError(table, "too many maps refer to each other")
        subject = self.value(table.args[0], depth)
        default = next((each.args[0] for each in table.find("default") if each.args), "")
        rows = map_rows(table)
        if table.find("hostnames"):  # Exact names win, and then the longest wildcards.
            rows.sort(key=_host_row_rank)
        while rows and rows[-1].args[0] == default:
            rows.pop()
        is_known = literal(self.known(subject)) is not None
        for result, group in groupby(rows, key=lambda row: row.args[0]):
            patterns = list(map(row_pattern, group))
            if not is_known:  # Each separate test would double the classes of requests.
                patterns = [any_of(patterns)]
            own = self.copy()
            own.forget_captures()
            if any(own._matches(table, subject, each) for each in patterns):
                return own.value(result, depth)
        return self.value(default, depth)

    def _matches(self, directive: Directive, subject: Value, pattern: str, exact: str | None = None) -> bool:
        """Whether a value matches an expression. `exact` is the only text that does, if that is known."""
        if (text := literal(self.known(subject))) is not None:
            found = compile_regex(pattern).search(text)
            if found is not None:
                self._assign_groups(pattern, [join([each]) for each in found[1:]])
            return found is not None
        name = subject[0].name if len(subject) == 1 and isinstance(subject[0], Variable) else ""
        if name == "request_method":
            named = [each.upper() for each in re.findall("[A-Za-z]{3,}", pattern)]
            return compile_regex(pattern).matches(self.request.read_method([*METHODS, *named]))
        if name == "uri":
            return self.path_matches(directive, pattern)
        if name == "request_uri" and _sees_only_path(pattern):
            # Once the path has changed, the groups go to a copy, because Accord could not supply them.
            original = replace(self.copy(), paths=self.requested, requested=None) if self.requested else self
            return original.path_matches(directive, pattern)
        if name in ("host", "http_host"):
            return self._wildcard_host_matches(directive, pattern, exact)
        return self._passes(directive, name, pattern, exact)

    def _wildcard_host_matches(self, directive: Directive, pattern: str, exact: str | None) -> bool:
        # A name that a condition spells out gets a site of its own, so the wildcard never stands for it.
        if exact is None or exact not in directive.args[-1] + directive.args[-2] or ":" in exact:
            raise UntranslatableError(
                directive, "a pattern for the host cannot be applied to a wildcard name"
            )
        return compile_regex(pattern).matches(self.request.origin.host)

    def _passes(self, directive: Directive, variable: str, pattern: str, exact: str | None) -> bool:
        source, _, name = variable.partition("_")
        if source not in _KEYS or not name:
            subject = f"${variable}" if variable else "a combination of variables"
            raise UntranslatableError(directive, f"Accord cannot route by {subject}")
        if source == "arg" and re.search(r"%|\\\+", pattern):
            raise UntranslatableError(directive, "Accord compares parameters after decoding them")
        name = name.replace("_", "-") if source == "http" else name
        if pattern.removeprefix(expressions.IGNORE_CASE) == "^$":
            return not self.request.passes(ValueTest(_KEYS[source], name, "~."))
        if compile_regex(pattern).matches(""):
            raise UntranslatableError(directive, "the expression also matches a missing value")
        return self.request.passes(ValueTest(_KEYS[source], name, f"={exact}" if exact else f"~{pattern}"))


def _host_row_rank(row: Directive) -> tuple[int, int]:
    if row.name.startswith("~"):
        return 3, 0
    return (1 if row.name.startswith(("*", ".")) else 2 if row.name.endswith("*") else 0), -len(row.name)


def any_of(patterns: list[str]) -> str:
    """Return an expression that matches whatever one of several does."""
    return patterns[0] if len(patterns) == 1 else "|".join(map(_as_group, patterns))


def _as_group(pattern: str) -> str:
    body = pattern.removeprefix(expressions.IGNORE_CASE)
    return f"(?:{body})" if body == pattern else f"(?i:{body})"


def _sees_only_path(pattern: str) -> bool:
    body = re.sub(r"(?:\.\*|\(\.\*\))\$?\Z", "", pattern.removeprefix(expressions.IGNORE_CASE))
    is_anchored = body.startswith("^") and not expressions.has_top_level_choice(body)
    return is_anchored and not _BEYOND_PATH.search(body)
