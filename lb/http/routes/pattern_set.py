"""
Finds, in one pass over a path, which of many regular expressions may match it.

RE2 only selects the candidates, and Python's `re` still decides, so every expression keeps its
meaning. An expression that RE2 rejects, or might read differently, is always a candidate.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from importlib import import_module
from typing import Any, Final

PATTERNS_MIN: Final = 32  # Trying fewer expressions one by one is about as fast.
PATTERNS_MAX: Final = 500  # Per set, because building a set pauses the worker.
PATTERN_MEMORY_MAX: Final = 32 * 1024  # Bytes per expression, for its program and cached DFA states.
# Syntax that both libraries accept with different meanings: a repetition without a minimum or with a
# leading zero, a POSIX class, a backreference or octal escape, \B, and case folding beyond ASCII.
_AMBIGUOUS: Final = re.compile(r"\{,|[{,]0\d|\[:|\\[\dB]|[^ -~]")
_ALWAYS: Final = 0  # The RE2 index of an expression that matches every path.


class PatternSet:
    """A prefilter for a list of regular expressions."""

    __slots__ = ("_all", "_match", "_positions", "_unsupported")

    def __init__(self, patterns: Sequence[str]) -> None:
        re2 = import_module("re2")  # Only the processes that need the library pay for its memory.
        options = re2.Options()
        options.log_errors = False
        options.never_capture = True
        options.max_mem = PATTERN_MEMORY_MAX * max(len(patterns), PATTERNS_MIN)
        combined = re2.Set.SearchSet(options)
        combined.Add("^")  # RE2 reports a failure as an empty result, which is now distinct from no match.
        self._all = list(range(len(patterns)))
        self._positions = [-1]  # The position in `patterns` for each RE2 index.
        self._unsupported: list[int] = []
        for position, pattern in enumerate(patterns):
            if _AMBIGUOUS.search(pattern):
                self._unsupported.append(position)
                continue
            try:
                combined.Add(pattern)
            except re2.error:
                self._unsupported.append(position)
            else:
                self._positions.append(position)
        self._match: Any = combined.Match
        try:
            combined.Compile()
        except re2.error:  # The expressions need too much memory.
            self._match = None

    def candidates(self, path: str) -> list[int]:
        """Return the positions of all expressions that may match `path`, in ascending order."""
        # The libraries disagree on other characters, for example on what \w, \s and $ match.
        if self._match is None or not path.isascii() or not path.isprintable():
            return self._all
        hits: list[int] | None = self._match(path.encode())
        if not hits:
            return self._all
        if len(hits) == 1:
            return self._unsupported
        found = [self._positions[hit] for hit in hits if hit != _ALWAYS] + self._unsupported
        found.sort()
        return found
