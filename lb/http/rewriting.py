"""
The rules with which the `rewrite` plugin changes a request's path and query.

The plugin applies them to requests. The checks that keep a rewrite away from protected pages apply the same
code, because they would judge the wrong path if their result differed from the plugin's.

The new path depends only on the old path, and text from the path stays within one parameter of the new query.
In this module, `path` is a normalised path, and `query` has no leading question mark.
"""

import json
import re
from collections.abc import Sequence
from typing import Final

from lb.http.paths import collapse_leading_slashes, may_start_with, normalise_aggressively, normalise_path
from lb.http.regex import Regex, compile_regex
from lb.http.routes.pattern_prefixes import common_start
from lb.model import PluginUse

ANY_NAME: Final = "/%01"  # A segment that only a pattern for a whole directory matches.
CLIENT_QUERY: Final = "{query}"  # As a parameter in `to`, this stands for all parameters of the request.
_GROUP_REFERENCE: Final = re.compile(r"\\([1-9][0-9]?|g<\w+>)", re.ASCII)
_QUERY_ESCAPES: Final = (("&", "%26"), (";", "%3B"), ("=", "%3D"), ("+", "%2B"))


class Replacement:
    """
    A part of `to`, in which literal text alternates with references to the groups of `match`.

    Attributes:
        texts: The text before each reference, and after the last one.
        groups: The number of the group that each reference names.
    """

    __slots__ = ("groups", "texts")

    def __init__(self, written: str, pattern: Regex | None) -> None:
        """Raises ValueError if a backslash does not refer to a group of `pattern`."""
        parts = _GROUP_REFERENCE.split(written)
        self.texts: list[str] = parts[::2]
        self.groups: list[int] = [_group_number(each, pattern) for each in parts[1::2]]
        if any("\\" in each for each in self.texts):
            raise ValueError("a backslash must refer to a group, as in \\1 or \\g<name>; otherwise write %5C")

    def expand(self, captured: list[str]) -> str:
        """Return the text with each reference replaced. `captured` is indexed by the groups' numbers."""
        text = self.texts[0]
        for index, group in enumerate(self.groups):
            text = text + captured[group] + self.texts[index + 1]
        return text


class PathRewriteRule:
    """
    What one use of the `rewrite` plugin does to a request target.

    Attributes:
        strip: The prefix to remove, without a final slash, or "".
        add: The prefix to add, in the same form.
        pattern: The expression in `match`, if there is one.
        new_path: The path in `to`.
        start: The text with which all paths start that `strip` or `pattern` applies to.
    """

    __slots__ = ("_parameters", "add", "new_path", "pattern", "start", "strip")

    def __init__(
        self, strip_prefix: str | None, add_prefix: str | None, match: str | None, to: str | None
    ) -> None:
        """The arguments are the plugin's settings. Raises ValueError if `match` or `to` is invalid."""
        self.strip: str = normalise_path(strip_prefix).rstrip("/") if strip_prefix else ""
        self.add: str = (add_prefix or "").rstrip("/")
        self.pattern: Regex | None = None if match is None else compile_regex(match)
        self.start: str = self.strip + "/" if match is None else common_start("~" + match) or "/"
        path, mark, query = (to or "").partition("?")
        self.new_path = Replacement(path, self.pattern)
        self._parameters: list[Replacement | None] = [  # None stands for the client's query.
            None if each == CLIENT_QUERY else Replacement(each, self.pattern)
            for each in (query if mark else CLIENT_QUERY).split("&")
        ]

    def rewrite_target(self, path: str, query: str = "") -> str | None:
        """Return the new path and query, or None if the rule does not apply. The result may be invalid."""
        target = self._rewrite_form(path, query)
        if target is None and may_start_with(path, self.start):
            plain = normalise_aggressively(path)  # This form keeps /api;x from avoiding a rule for /api.
            target = None if plain == path else self._rewrite_form(plain, query)
        return _target(self.add + path, query) if target is None and self.add else target

    def _rewrite_form(self, form: str, query: str) -> str | None:
        if self.pattern is not None and form.startswith(self.start):
            captured = self.pattern.search(form)
            if captured is not None:
                return _target(self.new_path.expand(captured), self._new_query(captured, query))
        if self.strip and is_below(form, self.strip):
            return _target(self.add + form[len(self.strip) :] or "/", query)
        return None

    def rewrite_path(self, path: str) -> str:
        """Return the new path without a query, or `path` if the rule does not apply."""
        target = self.rewrite_target(path)
        return path if target is None else "/" + target.partition("?")[0].lstrip("/")

    def _new_query(self, captured: list[str], query: str) -> str:
        if len(self._parameters) == 1 and self._parameters[0] is None:
            return query
        escaped = [_escape_for_query(each) for each in captured]
        parameters = [query if each is None else each.expand(escaped) for each in self._parameters]
        return "&".join([each for each in parameters if each])


def rewritten_target(rules: Sequence[PathRewriteRule], target: str) -> str:
    """Return the path and query after all rules. Raises ClientError if a rule would get a malformed path."""
    for rule in rules:
        path, _, query = target.partition("?")
        target = rule.rewrite_target(normalise_path(path), query) or target
    return target


def rewritten_path(rules: Sequence[PathRewriteRule], path: str) -> str:
    """Return a path after all rules, without the query that they add."""
    for rule in rules:
        path = rule.rewrite_path(path)
    return path


def path_rewrite_rules(plugins: Sequence[PluginUse]) -> list[PathRewriteRule]:
    """Return the rules of those `rewrite` plugins that change the path, in order."""
    rules = [
        PathRewriteRule(each.get("strip_prefix"), each.get("add_prefix"), each.get("match"), each.get("to"))
        for each in [json.loads(use.settings) for use in plugins if use.plugin == "rewrite"]
    ]
    return [each for each in rules if each.pattern is not None or each.strip or each.add]


def is_below(path: str, prefix: str) -> bool:
    """Whether `path` is `prefix` or lies below it. Every absolute path is below the empty prefix."""
    return path == prefix or path.startswith(prefix + "/")


def _target(path: str, query: str) -> str:
    path = collapse_leading_slashes(path)
    return f"{path}?{query}" if query else path


def _escape_for_query(text: str) -> str:
    """Percent-encode the characters that have a meaning in a query, but not in a path."""
    for char, escape in _QUERY_ESCAPES:
        text = text.replace(char, escape)
    return text


def _group_number(reference: str, pattern: Regex | None) -> int:
    name = reference.removeprefix("g<").removesuffix(">")
    if pattern is not None:
        number = int(name) if name.isdigit() else pattern.group_names.get(name, -1)
        if 0 <= number <= pattern.groups:
            return number
    raise ValueError(f"`match` has no group {name}; capture the text with parentheses")
