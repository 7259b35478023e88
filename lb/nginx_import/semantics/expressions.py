"""Converts nginx's regular expressions to RE2, and finds out which paths they can match."""

import re
from contextlib import suppress
from functools import lru_cache
from importlib import import_module
from typing import Any, Final

from lb.http.regex import compile_regex
from lb.http.regex_syntax import split_tokens
from lb.http.routes.pattern_prefixes import common_start, matches_all_from
from lb.nginx_import.semantics.report import UntranslatableError
from lb.nginx_import.syntax.tree import Directive

IGNORE_CASE: Final = "(?i)"
TREES_CACHED_MAX: Final = 4096
_PARSER: Final = import_module("re._parser")  # The standard library has no public syntax tree.
_LOOKAROUNDS: Final = ("(?=", "(?!", "(?<=", "(?<!")
_ANY_REST: Final = re.compile(r"(?<!\\)(?:\.\*|\((?:\?P<\w+>)?\.\*\))\$?\Z")
_ANY_PATH: Final = re.compile(r"\^?(?:\.\+|\(\.\+\)|\(/\.\*\))\$?")
_FINAL_EXTENSION: Final = re.compile(r"\\\.(?:[\w?]+|\((?:\?:)?[\w?|]+\))\$\Z")
_LEADING_WILDCARD: Final = re.compile(r"\^?(\(?)(/?)\.[*+]\??")


def escape(text: str) -> str:
    """Return an expression for a literal text. Unlike `re.escape`, this leaves harmless characters alone."""
    return re.sub(r"[.+*?()\[\]{}|^$\\]", r"\\\g<0>", text)


def to_re2(directive: Directive, source: str, *, ignores_case: bool = False) -> str:
    """Return a PCRE expression in Accord's syntax. Raises UntranslatableError."""
    pattern = re.sub(r"\(\?<(?=\w)", "(?P<", source).replace(r"\/", "/") or "^"
    if "(?!" in pattern and pattern.endswith(").*$"):
        pattern = pattern[:-1]
    if "(?!" in pattern and directive.name == "location":
        pattern = "|".join(map(_simplified_if_dead, top_level_choices(pattern)))
    pattern = IGNORE_CASE + pattern if ignores_case else pattern
    try:
        compile_regex(pattern)
    except ValueError:
        raise UntranslatableError(directive, "RE2 cannot express this regular expression") from None
    return pattern


def _simplified_if_dead(choice: str) -> str:
    """Drop the lookaheads of a choice that matches no path, as in rules that were written for Apache."""
    wider = _without_lookarounds(choice)
    return choice if _may_begin_at(wider, "/", 0) or not choice.startswith("^") else wider


def widen(directive: Directive, source: str) -> str:
    """Return an expression that matches at least what an untranslatable one does, in any letter case."""
    with suppress(UntranslatableError):
        return to_re2(directive, _without_lookarounds(source), ignores_case=True)
    return "^/"


def _without_lookarounds(source: str) -> str:
    kept: list[str] = []
    depth = 0  # Within a lookaround.
    for token in split_tokens(source):
        if depth or token in _LOOKAROUNDS:
            depth += (token[0] == "(" and token[-1] != ")") - (token == ")")
            kept += [] if depth else ["(?:)"]  # A quantifier may follow.
        else:
            kept.append(token)
    return "".join(kept)


def literal_start(pattern: str) -> str:
    """Return the text with which all paths that match begin."""
    return common_start("~" + pattern) or "/"


def literal_path(pattern: str) -> str:
    """Return the only path that an expression matches, or ""."""
    start = literal_start(pattern)
    return start if pattern == f"^{escape(start)}$" else ""


def captures_whole_path(pattern: str) -> bool:
    """Whether the first group of an expression is always the whole path."""
    match [(str(operator), value) for operator, value in syntax_tree(pattern) or ()]:
        case [("AT", _), ("SUBPATTERN", (1, *_)), ("AT", _)]:
            return pattern.removeprefix(IGNORE_CASE).startswith("^") and pattern.endswith("$")
        case _:
            return False


def group_starts_with_slash(pattern: str, number: int) -> bool:
    """Whether a group of an expression always matches, and begins with a slash."""
    groups = (value for operator, value in syntax_tree(pattern) or () if str(operator) == "SUBPATTERN")
    return any(each[0] == number and _literal_head(each[3]).startswith("/") for each in groups)


def may_single_out_pages(text: str) -> bool:
    """Whether a path or an expression may be for HTML files, without their directories or bare names."""
    return re.search(r"htm|index(?!\\?\.php)", text, re.IGNORECASE) is not None


def requires_extension(pattern: str) -> bool:
    """Whether an expression is known to match only paths that end in a file's extension."""
    return all(map(_FINAL_EXTENSION.search, top_level_choices(pattern)))


def matches_all_below(pattern: str, start: str) -> bool:
    """Whether an expression is known to match every path that begins with `start`."""
    body = pattern.removeprefix(IGNORE_CASE)
    if _ANY_PATH.fullmatch(body):
        return True
    if body.endswith(("(/.*)$", "(/.*)")):
        pattern = pattern.rpartition("(")[0] + "/"
    return matches_all_from("~" + (_ANY_REST.sub("", pattern) or "^"), start)


def matches_all_ending(pattern: str, end: str) -> bool:
    """Whether an expression is known to match every path that ends with `end`."""
    body = re.sub(r"^\^(?=\.[*+])", "", pattern.removeprefix(IGNORE_CASE))
    return {"^", r"\A"}.isdisjoint(split_tokens(body)) and compile_regex(pattern).matches(end)


def may_match_below(pattern: str, start: str) -> bool:
    """Whether an expression may match a path that begins with `start`."""
    own = literal_start(pattern)
    if not (own.startswith(start) or start.startswith(own)):
        return False
    return any(_may_begin_at(pattern, start, index) for index in range(len(start) + 1))


def confine(pattern: str, prefix: str) -> tuple[list[str], bool]:
    """
    Return expressions for the paths that match `pattern` and begin with `prefix`, with the same groups.

    The second result is false if the expressions may also match other paths.
    """
    if prefix == "/":
        return [pattern], True
    flag = IGNORE_CASE if pattern.startswith(IGNORE_CASE) else ""
    body, start = pattern.removeprefix(flag), "^" + escape(prefix)
    if has_top_level_choice(body):
        is_exact = "^" not in body and not _beginnings(pattern, prefix)
        return [f"{start}{flag}.*(?:{body})" if is_exact else pattern], is_exact
    if wildcard := _LEADING_WILDCARD.match(body):
        group, rest = wildcard[1], body[wildcard.end() :]
        can_move = not (group and (flag or "|" in rest.partition(")")[0] or re.search(r"\)[?*{]", rest)))
        if can_move and not _beginnings(flag + group + rest, prefix):
            return [f"^{group}{escape(prefix)}{flag}.*{rest}"], True
    unanchored = body.removeprefix("^")
    found = [] if body.startswith("^") else [f"{start}{flag}.*{body}"]
    for index in _beginnings(pattern, prefix):
        overlap = len(prefix) - index
        if len(common_start("~^" + unanchored)) >= overlap:
            found.append(start + flag + "".join(split_tokens(unanchored)[overlap:]))
        elif not flag and len(_literal_head(syntax_tree(unanchored) or ())) >= overlap:
            found.append("^" + escape(prefix[:index]) + unanchored)
        else:
            return [pattern], False
    return found, True


def has_top_level_choice(pattern: str) -> bool:
    """Whether an expression has a `|` outside all groups."""
    return len(top_level_choices(pattern)) > 1


def top_level_choices(pattern: str) -> list[str]:
    """Split an expression at each `|` outside all groups."""
    choices: list[list[str]] = [[]]
    depth = 0
    for token in split_tokens(pattern):
        depth += (token[0] == "(" and token[-1] != ")") - (token == ")")
        if token == "|" and not depth:
            choices.append([])
        else:
            choices[-1].append(token)
    return list(map("".join, choices))


@lru_cache(maxsize=TREES_CACHED_MAX)
def syntax_tree(pattern: str) -> Any:
    """Return Python's syntax tree of an expression without its `(?i)`, or None if Python would misread it."""
    if re.search(r"\[:|\[\[|--|&&|\|\||~~", pattern):
        return None
    try:
        return _PARSER.parse(re.sub(r"\(\?<(?=\w)", "(?P<", pattern.replace(IGNORE_CASE, "")))
    except re.error, RecursionError, OverflowError:
        return None


def _literal_head(items: Any) -> str:
    head = ""
    for operator, value in items:
        if str(operator) == "SUBPATTERN":
            return head + _literal_head(value[3])
        if str(operator) != "LITERAL":
            break
        head += chr(value)
    return head


def _beginnings(pattern: str, prefix: str) -> list[int]:
    return [index for index in range(len(prefix)) if _may_begin_at(pattern, prefix, index)]


def _may_begin_at(pattern: str, text: str, index: int) -> bool:
    """Whether a match may begin at `index` of a path that begins with `text`."""
    tree = syntax_tree(pattern)
    if tree is None:
        return index == 0 or not pattern.startswith("^") or has_top_level_choice(pattern)
    return bool(_PartialMatcher(text, ignores_case="(?i" in pattern).advance(tree, {index}))


class _PartialMatcher:
    """Runs an expression over the known start of a path. In doubt, a part of the expression matches."""

    def __init__(self, text: str, *, ignores_case: bool) -> None:
        self._text = text
        self._ignores_case = ignores_case
        self._beyond = len(text) + 1  # Any position in the unknown rest of the path.

    def advance(self, items: Any, positions: set[int]) -> set[int]:
        """Return where a match of `items` may end, if it begins at one of the positions."""
        for operator, value in items:
            if not positions or self._beyond in positions:
                break
            positions = self._step(str(operator), value, positions)
        return positions

    def _step(self, operator: str, value: Any, positions: set[int]) -> set[int]:
        if operator in ("LITERAL", "NOT_LITERAL", "ANY", "IN"):
            return {each + 1 for each in positions if self._accepts(operator, value, each)}
        if operator == "BRANCH":
            return {end for branch in value[1] for end in self.advance(branch, positions)}
        if operator == "SUBPATTERN":
            return self.advance(value[3], positions)
        if operator.endswith("_REPEAT"):
            reached = self.advance(value[2], positions)
            while value[1] > 1 and (further := self.advance(value[2], reached) - reached):
                reached = reached | further
            return reached if value[0] else reached | positions
        anchors = {"AT_BEGINNING": {0}, "AT_END": {len(self._text)}}
        return positions & anchors.get(str(value), positions)

    def _accepts(self, operator: str, value: Any, position: int) -> bool:
        if position == len(self._text) or operator == "ANY":
            return True
        char = self._text[position]
        codes = {ord(each[0]) for each in ((char.lower(), char.upper()) if self._ignores_case else (char,))}
        members = value if operator == "IN" else [("LITERAL", value)]
        kinds = {str(kind) for kind, _ in members}
        is_listed = any(
            code == member if str(kind) == "LITERAL" else member[0] <= code <= member[1]
            for kind, member in members
            if str(kind) in ("LITERAL", "RANGE")
            for code in codes
        )
        if operator == "NOT_LITERAL" or "NEGATE" in kinds:
            return not is_listed or len(codes) > 1
        return is_listed or "CATEGORY" in kinds
