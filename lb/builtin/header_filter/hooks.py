"""The request hook of the `header_filter` plugin."""

from collections.abc import Callable, Sequence
from typing import Final

from lb.builtin.header_filter.substrings import Substrings
from lb.http.reply import Reply
from lb.http.routes.match_values import Values
from lb.http.routes.value_patterns import PatternKind, ValuePattern
from lb.http.work_budget import SHORT_PATH_CHARS_MAX
from lb.plugin.message_state import RequestState, headers_of_request
from lb.support.memo import memoise

VERDICTS_MAX: Final = 1024  # Memoised values of one header. Most requests repeat a few User-Agents.


class HeaderRule:
    """The patterns for the header `name`."""

    def __init__(self, name: str, patterns: Sequence[ValuePattern]) -> None:
        self.name = name
        self._literals = Substrings([each.needle for each in patterns if each.needle])
        self._others = [each for each in patterns if not each.needle]
        self._matches_missing = any(
            each.matches([""]) for each in patterns if each.kind is not PatternKind.PRESENT
        )
        self._verdicts: dict[str, bool] = {}

    def matches(self, req: RequestState) -> bool:
        """
        Whether a pattern matches one of the header's values. A missing header is empty, except to "*".

        Raises:
            ClientError: The request's work budget is used up.
        """
        values = headers_of_request(req).all(self.name)
        if not values:
            return self._matches_missing
        lines = values[0] if len(values) == 1 else "\n".join(values)
        if len(lines) > SHORT_PATH_CHARS_MAX:
            with req._head.work_budget():
                return self._search(lines)
        verdict = self._verdicts.get(lines)
        if verdict is None:
            verdict = memoise(self._verdicts, lines, self._search(lines), VERDICTS_MAX)
        return verdict

    def _search(self, lines: str) -> bool:
        received = lines.encode("latin-1")  # Patterns are in UTF-8, as for a route's `header`.
        if self._literals.occur_in(b"\n" + received + b"\n"):
            return True
        if not self._others:
            return False
        values = Values(received.decode(errors="replace").split("\n"))
        return any(each.matches(values) for each in self._others)


class HeaderRules:
    """Answers with `refusal` if a rule matches, and then calls `count`."""

    def __init__(self, rules: list[HeaderRule], refusal: Reply, count: Callable[[], None]) -> None:
        self._rules = rules
        self._refusal = refusal
        self._count = count

    def on_request(self, req: RequestState) -> Reply | None:
        """Reject the request if one of its headers matches."""
        if not self.matching_header(req):
            return None
        count = self._count
        count()
        return self._refusal

    def matching_header(self, req: RequestState) -> str:
        """Return the name of the first header that matches, or ""."""
        for rule in self._rules:
            if rule.matches(req):
                return rule.name
        return ""
