"""
The rules with which the `rewrite` plugin changes a request's path and query.

The plugin applies them to requests. The checks that keep a rewrite away from protected pages apply the same
code, because they would judge the wrong path if their result differed from the plugin's.

In this module, `path` is a normalised path, and `query` is empty or starts with a question mark.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from typing import Final

from lb.http.paths import normalise_aggressively, normalise_path
from lb.model import PluginUse

ANY_NAME: Final = "/%01"  # A segment that only a pattern for a whole directory matches.
_LITERAL_START: Final = re.compile(r"\^?((?:/[\w.~-]+)*)")
_GROUP_REFERENCE: Final = re.compile(r"\\(?:[0-9]+|g<[^<>]*>)")


class PathRewriteRule:
    """What one use of the `rewrite` plugin does to a request target."""

    __slots__ = ("add", "pattern", "start", "strip", "to")

    def __init__(
        self, strip_prefix: str | None, add_prefix: str | None, match: str | None, to: str | None
    ) -> None:
        """The arguments are the plugin's settings of the same names."""
        self.strip: str = normalise_path(strip_prefix).rstrip("/") if strip_prefix else ""
        self.add: str = (add_prefix or "").rstrip("/")
        self.pattern = None if match is None else re.compile(match)
        self.to: str = to or ""
        literal = _LITERAL_START.match(match or "")
        self.start: str = self.strip or (literal[1] if literal else "")  # the prefix that it acts on

    def rewrite_target(self, path: str, query: str) -> str | None:
        """Return the new path and query, or None if the rule does not apply. The result may be invalid."""
        target = self._replace(path, query)
        if target is None or target[:1] != "/":
            return target
        return "/" + target.lstrip("/\\")  # Some servers read //x and /\x as a host.

    def rewrite_path(self, path: str, query: str = "") -> str:
        """Return the new path without a query, or `path` if the rule does not apply."""
        target = self.rewrite_target(path, query)
        return path if target is None else "/" + target.partition("?")[0].lstrip("/")

    def discards_start(self, path: str, query: str) -> bool:
        """Whether the pattern skips the start of `path`, or lets `query` choose the result's directory."""
        found = self._search(path, query)
        if found is None:
            return False
        if found.start() > len("/"):
            return True
        if not query:
            return False
        path = found.string.removesuffix(query)
        result, plain = self.rewrite_path(path, query), self.rewrite_path(path)
        # Any query keeps a pattern that ends in `/?$` from trimming the path, but it chooses nothing.
        if result == plain or (result.startswith(plain) and result == self.rewrite_path(path, "?")):
            return False
        # A wildcard can run into the query by accident, whereas a literal question mark is deliberate.
        unmarked = found.re.search(path + "\x01" + query[1:])
        if unmarked is not None and unmarked.regs == found.regs:
            return True
        names_query = "\\?" in found.re.pattern or "[?" in found.re.pattern
        return not names_query or self.any_result().startswith(ANY_NAME)

    def has_fixed_result(self) -> bool:
        """Whether the replacement has none of the client's text."""
        return self.pattern is not None and _GROUP_REFERENCE.search(self.to) is None

    def any_result(self) -> str:
        """Return a rewritten path in which a name that no rule mentions replaces the client's text."""
        if self.pattern is None:
            return self.add + ANY_NAME
        return "/" + _GROUP_REFERENCE.sub(ANY_NAME[1:], self.to.partition("?")[0]).lstrip("/")

    def _replace(self, path: str, query: str) -> str | None:
        if self.pattern is not None:
            found = self._search(path, query)
            return None if found is None else found.expand(self.to)
        if self.strip:
            for form in _forms_to_match(path):
                if is_below(form, self.strip):
                    return (self.add + form[len(self.strip) :] or "/") + query
        return self.add + path + query if self.add else None

    def _search(self, path: str, query: str) -> re.Match[str] | None:
        if self.pattern is not None:
            for form in _forms_to_match(path):
                found = self.pattern.search(form + query)
                if found is not None:
                    return found
        return None


class RewriteStep:
    """A rule that applies to a request, the `path` and `query` that it gets, and the resulting `target`."""

    __slots__ = ("path", "query", "rule", "target")

    def __init__(self, rule: PathRewriteRule, path: str, query: str, target: str) -> None:
        self.rule = rule
        self.path = path
        self.query = query
        self.target = target


def rewrite_steps(rules: Sequence[PathRewriteRule], target: str) -> list[RewriteStep]:
    """
    Return a step for each rule that applies to a request. Each rule gets the previous step's target.

    Raises:
        ClientError: The path that a rule would get is malformed.
    """
    steps = []
    for rule in rules:
        path, _, parameters = target.partition("?")
        path, query = normalise_path(path), f"?{parameters}" if parameters else ""
        rewritten = rule.rewrite_target(path, query)
        if rewritten is not None:
            steps.append(RewriteStep(rule, path, query, rewritten))
            target = rewritten
    return steps


def rewritten_target(rules: Sequence[PathRewriteRule], target: str) -> str:
    """Return the path and query after all rules. Raises ClientError like `rewrite_steps`."""
    steps = rewrite_steps(rules, target)
    return steps[-1].target if steps else target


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


def _forms_to_match(path: str) -> list[str]:
    """Return the forms of a path that a rule tries in turn. The second one keeps /api;x from avoiding it."""
    plain = normalise_aggressively(path)
    return [path] if plain == path else [path, plain]
