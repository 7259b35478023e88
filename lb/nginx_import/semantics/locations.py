"""
Flattens the locations of a server into one list, in which the first match is the one that nginx chooses.

At each level, nginx finds the longest prefix, and searches within it. Unless that gives an exact location
or an expression, or the prefix has `^~`, nginx then tries the level's expressions in their order.
"""

import re
from dataclasses import dataclass, replace
from enum import Enum
from typing import Final
from urllib.parse import quote

from lb.http.regex import compile_regex
from lb.nginx_import.semantics import expressions
from lb.nginx_import.semantics.report import UntranslatableError
from lb.nginx_import.syntax.tree import Directive

LOCATIONS_MAX: Final = 2000  # For one server, besides the exact ones. Each is compared with all others.
PASSES: Final = ("proxy_pass", "fastcgi_pass", "grpc_pass")
_MODIFIER: Final = re.compile(r"=|\^~|~\*|~|")


class PathKind(Enum):
    """How a text selects paths."""

    EXACT = "exact"
    PREFIX = "prefix"
    EXPRESSION = "expression"


@dataclass(frozen=True, slots=True)
class PathSet:
    """The paths that some requests can have, except those that match an `excluded` expression."""

    kind: PathKind
    text: str
    excluded: frozenset[str] = frozenset()
    matched: frozenset[str] = frozenset()  # Further expressions that all of the paths match.

    @property
    def start(self) -> str:
        """The text with which all of the paths begin."""
        return expressions.literal_start(self.text) if self.kind is PathKind.EXPRESSION else self.text

    @property
    def pattern(self) -> str:
        """The paths in Accord's syntax, including the excluded ones."""
        if self.kind is PathKind.EXACT:
            return "=" + quote(self.text, safe="/~@+!$&'()*,;=:")
        return "~" + self.text if self.kind is PathKind.EXPRESSION else "~^" + expressions.escape(self.text)

    @property
    def is_everything(self) -> bool:
        return self.kind is PathKind.PREFIX and self.text == "/"

    def matches(self, pattern: str) -> bool | None:
        """Whether all of the paths match an expression, or none. None means that it depends on the path."""
        if pattern in self.excluded:
            return False
        if self.kind is PathKind.EXACT:
            return compile_regex(pattern).matches(self.text)
        is_own = pattern in self.matched or (self.kind is PathKind.EXPRESSION and pattern == self.text)
        if is_own or expressions.matches_all_below(pattern, self.start):
            return True
        return None if expressions.may_match_below(pattern, self.start) else False

    def is_within(self, other: PathSet) -> bool | None:
        """Like `matches`, for the paths of a location."""
        if other.kind is PathKind.EXPRESSION:
            return self.matches(other.text)
        if self.kind is PathKind.EXACT and other.kind is PathKind.EXACT:
            return self.text == other.text
        if other.kind is PathKind.PREFIX and self.start.startswith(other.text):
            return True
        return None if self.kind is not PathKind.EXACT and other.text.startswith(self.start) else False


@dataclass(frozen=True, slots=True)
class Location:
    """
    Paths, and the block that handles them.

    Attributes:
        block: The `location`, or the `server` for the paths that have none.
        adds_slash: nginx redirects this path to the block's prefix, which has a final slash.
        problem: Why `paths` is wider than the block's paths, so that all of them must be closed.
        source: The rule that singles out these paths, if that is not the block.
    """

    paths: PathSet
    block: Directive
    adds_slash: bool = False
    problem: str = ""
    source: Directive | None = None


def split_location(block: Directive) -> tuple[str, str]:
    """Return the modifier and the text of a `location`, which need no space between them."""
    if len(block.args) != 1:
        return (block.args[0], block.args[1]) if block.args else ("", "/")
    modifier = _MODIFIER.match(block.args[0])
    end = modifier.end() if modifier else 0
    return block.args[0][:end], block.args[0][end:]


def is_predicate(block: Directive) -> bool:
    """Whether a `location` takes the requests for which a variable is true, as nginx 1.31.5 allows."""
    modifier, text = split_location(block)
    return not modifier and text.startswith("$")


class LocationOrder:
    """The locations of a server. Raises UntranslatableError if there are too many."""

    def __init__(self, server: Directive) -> None:
        blocks = [each for each in server.walk() if each.name == "location"]
        if sum(split_location(each)[0] != "=" for each in blocks) > LOCATIONS_MAX:
            raise UntranslatableError(server, f"it has more than {LOCATIONS_MAX:,} locations")
        for block in blocks:
            if split_location(block)[0] not in ("", "=", "^~", "~", "~*"):
                raise UntranslatableError(block, "nginx has no such modifier")
            if split_location(block) in (("", ""), ("^~", "")):
                raise UntranslatableError(block, "an empty prefix has no translation")
            if is_predicate(block) and (block.parent is not server or block.find("location")):
                raise UntranslatableError(block, "nested locations with a variable have no translation")
        self._server = server
        self._predicates = list(filter(is_predicate, blocks))
        early, late = _flatten(server, "/", [])
        everything = [*early, *late, Location(PathSet(PathKind.PREFIX, "/"), server)]
        self.exact: dict[str, Location] = {}
        for each in sorted(everything, key=lambda each: each.adds_slash):
            if each.paths.kind is PathKind.EXACT:
                self.exact.setdefault(each.paths.text, each)
        others = [each for each in everything if each.paths.kind is not PathKind.EXACT]
        self.ranked = others[: 1 + [each.paths.is_everything for each in others].index(True)]
        self.named = {each.args[0]: each for each in server.find("location") if each.args[0][:1] == "@"}

    def predicates_before(self, location: Location) -> list[Directive]:
        """Return the predicate locations that outrank a location. They come right after the expressions."""
        if location.block is self._server:
            return self._predicates
        outermost = next(each for each in location.block.scopes() if each.parent is self._server)
        is_prefix = split_location(location.block)[0] in ("", "^~") and not location.adds_slash
        return self._predicates if is_prefix and split_location(outermost)[0] != "^~" else []

    def find_path(self, path: str) -> Location | None:
        """Return the location for one path."""
        return self.find(PathSet(PathKind.EXACT, path))

    def find(self, paths: PathSet) -> Location | None:
        """Return the location for all of the paths, or None if it depends on the path."""
        if paths.kind is PathKind.EXACT:
            if paths.text in self.exact:
                return self.exact[paths.text]
        elif any(each.startswith(paths.start) for each in self.exact):
            return None
        for location in self.ranked:
            is_within = paths.is_within(location.paths)
            if is_within is not False:
                return location if is_within else None
        return None


def _flatten(block: Directive, base: str, outer: list[Directive]) -> tuple[list[Location], list[Location]]:
    """
    Return the locations within a block, as those before and those after the expressions around it.

    `outer` lists those expressions, and `base` is the block's prefix.
    """
    by_modifier = [(*split_location(each), each) for each in block.find("location")]
    own = [each for modifier, _, each in by_modifier if modifier.startswith("~")]
    prefixes = {
        text: (modifier, each)
        for modifier, text, each in by_modifier
        if modifier in ("", "^~") and text.startswith("/")
    }
    early: list[Location] = []
    late: list[Location] = []
    for text in sorted(prefixes, key=len):
        modifier, prefix = prefixes[text]
        competing = outer if modifier else own + outer
        first, last = _flatten(prefix, text, competing)
        if prefix.find("location"):
            longer = tuple(each for each in prefixes if each != text and each.startswith(text))
            first, last = _outside(first, longer), _outside(last, longer)
        last.append(Location(PathSet(PathKind.PREFIX, text), prefix))
        below = PathSet(PathKind.PREFIX, text)
        is_outranked = any(
            below.is_within(each.paths) is not False
            for each in early
            if each.paths.kind is not PathKind.EXACT
        )
        if is_outranked or (modifier and own):
            early[:0] = [*first, *_expressions(competing, text), *last]
        else:
            early[:0] = first
            late[:0] = last
    exact = [
        Location(PathSet(PathKind.EXACT, text), x) for modifier, text, x in by_modifier if modifier == "="
    ]
    # If an exact location and a prefix have the same text, the exact one sends the redirect for either.
    blocks = {text: each for text, (_, each) in prefixes.items()} | {x.paths.text: x.block for x in exact}
    proxied = (text for modifier, text, x in by_modifier if modifier[:1] != "~" and x.find(*PASSES))
    exact += [
        Location(PathSet(PathKind.EXACT, text[:-1]), blocks[text], adds_slash=True)
        for text in proxied
        if text.endswith("/") and text[:-1].startswith(base) and text[:-1] not in prefixes
    ]
    return [*exact, *early, *_expressions(own, base)], late


def _outside(locations: list[Location], prefixes: tuple[str, ...]) -> list[Location]:
    """Leave out the nested locations that nginx never sees, because a longer outer prefix wins."""
    return [each for each in locations if not each.paths.start.startswith(prefixes)]


def _expressions(blocks: list[Directive], prefix: str) -> list[Location]:
    """Return the locations for expressions, as far as they match below a prefix."""
    found: list[Location] = []
    for block in blocks:
        modifier, text = split_location(block)
        problem = (
            "a location within a regular expression has no translation" if block.find("location") else ""
        )
        try:
            pattern = expressions.to_re2(block, text, ignores_case=modifier == "~*")
        except UntranslatableError as error:
            pattern, problem = expressions.widen(block, text), error.reason
        patterns, is_exact = expressions.confine(pattern, prefix)
        if not is_exact:
            problem = "this expression cannot be limited to the prefix below which it applies"
        location = Location(PathSet(PathKind.EXPRESSION, pattern), block, problem=problem)
        found += [
            replace(location, paths=PathSet(PathKind.EXPRESSION, each, matched=frozenset({pattern})))
            for each in patterns
        ]
    return found
