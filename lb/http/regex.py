"""
Runs the regular expressions of the config with RE2, whose time is linear in the length of the text.

`regex_syntax` describes the syntax. Each search is charged to the request's `work_budget`.
"""

from collections.abc import Sequence
from functools import lru_cache
from importlib import import_module
from typing import Any, Final

from lb.http.regex_syntax import TURKISH_I, required_text, required_texts, translate
from lb.http.regex_work import OverlapWork
from lb.http.work_budget import SHORT_PATH_CHARS_MAX, STEP_WORK, charge, remembered

REGEX_SIZE_MAX = 10_000  # RE2 instructions: about an expression's length with `{n}` written out.
REGEX_MEMORY_MAX: Final = 2 * 1024 * 1024  # Bytes for one expression and its cached DFA states.
REGEXES_CACHED_MAX: Final = 2048
SETS_CACHED_MAX: Final = 64
SET_MEMBER_MEMORY_MAX: Final = 32 * 1024  # What each expression adds to the memory of a set.
# Up to these sizes, ruling out each expression by its literal text is faster than one call into RE2.
_PREFILTERED_SOURCES_MAX: Final = 12
_PREFILTERED_CHARS_MAX: Final = 3072  # The length of the text times the number of expressions.
_CAPTURE_WORK: Final = 16  # Per byte, because RE2 needs a slower engine to find the groups.


class Regex:
    """
    An operator's regular expression for paths. Use `compile_regex` to get one.

    Attributes:
        source: The expression as written.
        groups: The number of capturing groups.
        group_names: The number of each named group.
    """

    __slots__ = ("_captured_groups", "_capturing", "_overlap", "_plain", "group_names", "groups", "source")

    def __init__(self, source: str) -> None:
        matched, following = translate(source)
        self.source = source
        self._capturing: Any = compile_re2(f"{matched}({following})" if following else matched, captures=True)
        self._plain: Any = compile_re2(matched + following) if self._capturing.groups else self._capturing
        self._overlap = overlap_work(matched)
        self._captured_groups: int = self._capturing.groups
        self.groups: int = self._captured_groups - bool(following)
        self.group_names: dict[str, int] = {
            name.decode(): number for name, number in self._capturing.groupindex.items()
        }

    def matches(self, text: str) -> bool:
        """Whether `text` contains a match. Raises ClientError if the request's budget is used up."""
        data = _encode(text)
        charge(4 * STEP_WORK + 2 * len(data) + self._overlap.for_text(data))
        return self._plain.search(data) is not None or (_has_turkish_i(text) and self.matches(_plain_i(text)))

    def search(self, text: str) -> list[str] | None:
        """
        Return the first match in `text` followed by its groups, or None. A group that took no part is empty.

        Raises:
            ClientError: The request's budget is used up.
        """
        data = _encode(text)
        charge(2 * STEP_WORK + len(data) + self._overlap.for_text(data))
        found = self._capturing.search(data)
        if found is None:
            return None
        charge(2 * STEP_WORK + _CAPTURE_WORK * len(data))
        # The library's `groups` method asks RE2 for their number again, and takes twice as long.
        parts: list[bytes] = [found[number] or b"" for number in range(self._captured_groups + 1)]
        if len(parts) > self.groups + 1:  # The last group is the text after the match; see `translate`.
            following = parts.pop()
            parts[0] = parts[0].removesuffix(following)
        return [_decode(each) for each in parts]


@lru_cache(maxsize=REGEXES_CACHED_MAX)
def compile_regex(source: str) -> Regex:
    """
    Compile an operator's regular expression for paths.

    Raises:
        ValueError: The expression is invalid. For unsupported syntax, the message shows an alternative.
    """
    return Regex(source)


def _prefilter_texts(sources: Sequence[str]) -> list[str]:
    """Return a few texts, of which every ASCII match of one of the expressions contains at least one."""
    if len(sources) > _PREFILTERED_SOURCES_MAX:
        return [""]
    precise = [text for each in sources for text in required_texts(each)]
    return precise if len(precise) <= _PREFILTERED_SOURCES_MAX else [required_text(each) for each in sources]


class RegexSet:
    """Finds, in one pass over a text, which of several expressions that `compile_regex` accepts match it."""

    __slots__ = ("_match", "_overlaps", "_required", "_sources")

    def __init__(self, sources: Sequence[str]) -> None:
        re2 = import_module("re2")
        options = _options()
        options.max_mem += SET_MEMBER_MEMORY_MAX * len(sources)
        combined = re2.Set.SearchSet(options)
        self._sources = sources
        self._required: list[str] = _prefilter_texts(sources)
        self._match: Any = None
        translated = ["".join(translate(each)) for each in sources]
        self._overlaps = [each for each in map(overlap_work, translated) if each.repetitions]
        try:
            for source in translated:
                combined.Add(source)
            # RE2 reports a failure as an empty result, which is now distinct from no match.
            combined.Add("^")
            combined.Compile()
        except re2.error:  # Together, the expressions need too much memory.
            return
        self._match = combined.Match

    def matching(self, text: str) -> list[int]:
        """
        Return the positions of the expressions that match `text`, in ascending order.

        Raises:
            ClientError: The request's budget is used up.
        """
        if len(text) * len(self._required) <= _PREFILTERED_CHARS_MAX and text.isascii():
            if len(text) > SHORT_PATH_CHARS_MAX:  # The charge for the route lookup covers a short path.
                charge(len(text) // 2)
            lower = text.lower()
            if not any(each in lower for each in self._required):
                return []
        # Each reading of a request's headers looks up the same paths again.
        return list(remembered(self._search, text))

    def _search(self, text: str) -> list[int]:
        data = _encode(text)
        charge(2 * STEP_WORK + len(data))
        if self._overlaps:  # One automaton runs all expressions, so the most expensive one dominates.
            charge(max([each.for_text(data) for each in self._overlaps]))
        hits: list[int] | None = None if self._match is None else self._match(data)
        if not hits:
            return [number for number, each in enumerate(self._sources) if compile_regex(each).matches(text)]
        hits.sort()
        hits.pop()
        if len(data) != len(text) and _has_turkish_i(text):
            return sorted({*hits, *self.matching(_plain_i(text))})
        return hits


@lru_cache(maxsize=SETS_CACHED_MAX)
def compile_regex_set(sources: tuple[str, ...]) -> RegexSet:
    """Return a set, which all hosts and listeners with the same expressions share."""
    return RegexSet(sources)


def compile_re2(source: str, *, captures: bool = False, within_lines: bool = False) -> Any:
    """
    Return RE2's object for an expression in its own syntax, which searches valid UTF-8.

    Args:
        source: The expression.
        captures: Whether a search also finds the groups.
        within_lines: Whether nothing matches a line feed. Otherwise, even a dot does.

    Raises:
        ValueError: The expression is invalid or too large.
    """
    re2 = import_module("re2")
    options = _options()
    options.never_capture = not captures
    options.never_nl = within_lines
    try:
        regex = re2.compile(source.encode(), options)
    except re2.error as error:
        # The rest of the message quotes the expression, which may contain a secret.
        raise ValueError(error.args[0].decode(errors="replace").partition(":")[0]) from None
    if regex.programsize > REGEX_SIZE_MAX:
        raise ValueError("pattern too large")
    return regex


def overlap_work(source: str) -> OverlapWork:
    """Return the estimate of the extra work for a valid expression in RE2's syntax."""
    return OverlapWork(source, _bytes_of)


@lru_cache(maxsize=REGEXES_CACHED_MAX)
def _bytes_of(atom: str) -> frozenset[int]:
    """Return the bytes of the ASCII characters that an atom matches, and of those that it names."""
    try:
        return frozenset(b"".join(compile_re2(atom).findall(bytes(range(128)) + atom.encode())))
    except ValueError:  # The token is only the start of an escape, so nothing is known about it.
        return frozenset(range(128))


def _options() -> Any:
    options = import_module("re2").Options()  # Only the processes that need the library pay for its memory.
    options.log_errors = False
    options.never_capture = True
    options.dot_nl = True
    options.max_mem = REGEX_MEMORY_MAX
    return options


def _encode(text: str) -> bytes:
    """Return UTF-8 in which a dot also matches each undecodable byte of a file name."""
    try:
        return text.encode()
    except UnicodeEncodeError:
        return text.encode(errors="surrogatepass")


def _decode(data: bytes) -> str:
    """Reverse `_encode`. When compiled, decoding is much faster without an error handler."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        return data.decode(errors="surrogatepass")


def _has_turkish_i(text: str) -> bool:
    return TURKISH_I[0] in text or TURKISH_I[1] in text


def _plain_i(text: str) -> str:
    return text.replace(TURKISH_I[0], "i").replace(TURKISH_I[1], "I")
