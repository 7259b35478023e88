"""
Estimates the extra work of the expressions for which RE2 cannot reuse its states.

In `a.{30}b`, each `a` starts a partial match that lasts for 30 bytes. A client can arrange these in more ways
than RE2 can cache, which makes the search a hundred times slower. `/[^/]{30}` has no such overlap, because
the character that starts a partial match also ends the previous one.
"""

from collections.abc import Callable
from typing import Final

from lb.http.regex_syntax import split_tokens

_CHEAP_COUNT_MAX: Final = 10  # The states for 2 ** 10 arrangements fit into RE2's cache.
_PARTIAL_MATCH_WORK: Final = 16  # For advancing one partial match by one byte.
_ALL_BYTES: Final = frozenset(range(256))


class OverlapWork:
    """
    The work that the counted repetitions of an expression add to a search.

    Args:
        source: A valid expression in RE2's syntax.
        bytes_of: Returns the bytes of the characters that an expression for one character matches.

    Attributes:
        repetitions: The count of each repetition that can overlap itself, and the bytes that can start it.
    """

    __slots__ = ("repetitions",)

    def __init__(self, source: str, bytes_of: Callable[[str], frozenset[int]]) -> None:
        self.repetitions: list[tuple[int, bytes]] = []
        tokens = split_tokens(source) if "{" in source else []
        flag = "(?i)" if any(each[:2] == "(?" and "i" in each for each in tokens) else ""
        tokens = [each for each in tokens if each[0] != "("]
        for position, token in enumerate(tokens):
            count = _count_of(token)
            if count <= _CHEAP_COUNT_MAX or _has_fixed_start(tokens[:position]):
                continue
            atom = tokens[position - 1]
            repeated = _ALL_BYTES if atom == ")" else bytes_of(flag + atom)
            starts = repeated
            for each in _last_atoms(tokens[: position - 1]):
                shared = repeated & bytes_of(flag + each)
                starts = shared if len(shared) < len(starts) else starts
            if starts != repeated and starts:  # If every byte starts a match, there is only one arrangement.
                self.repetitions.append((count, bytes(sorted(starts))))

    def for_text(self, data: bytes) -> int:
        """Return the extra work of one search, in the unit of `work_budget`."""
        work = 0
        for count, starts in self.repetitions:
            work += _PARTIAL_MATCH_WORK * count * (len(data) - len(data.translate(None, starts)))
        return work


def _count_of(token: str) -> int:
    """Return the largest number in a token such as `{3,8}`, or 0 for any other token."""
    last = token[1:-1].rstrip(",").rpartition(",")[2]
    return int(last) if token[0] == "{" and last.isdigit() else 0


def _has_fixed_start(tokens: list[str]) -> bool:
    """Whether these first tokens of an expression can only match near the start of a text."""
    return tokens[:1] == ["^"] and not any(each in ("*", "+", "|") or each[-2:] == ",}" for each in tokens)


def _last_atoms(tokens: list[str]) -> list[str]:
    """Return the last run of tokens that each match one character."""
    atoms: list[str] = []
    for token in reversed(tokens):
        if token[0] not in "*+?{|)^$" and token not in (r"\b", r"\B", r"\A", r"\z"):
            atoms.append(token)
        elif atoms:
            break
    return atoms
