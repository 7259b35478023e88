"""
Limits the work that the readings and guards of one request may cause (decision 129).

A client chooses how many readings its path, host and headers have, and their numbers multiply. The
operations that all guards are built from, such as a route lookup or a search with a regular expression,
therefore call `charge`. A guard only has to run inside `with head.work_budget():`.

The unit is the work of scanning one byte. No clock is read, so a busy machine refuses no further requests.
"""

from collections.abc import Callable
from contextvars import ContextVar, Token
from typing import Final, cast

from lb.errors import ClientError

WORK_MAX: Final = 1_000_000
STEP_WORK: Final = 500  # The part of an operation's work that does not depend on the length of its input.
RULE_WORK: Final = 150  # For comparing a request with one route.
# The most routes that one lookup pays for, so that a very large config still serves ordinary requests.
RULES_CHARGED_MAX: Final = 100
SHORT_PATH_CHARS_MAX: Final = 256  # One search in such a path is too little work to be worth counting.
# A request keeps its results until it ends. Beyond about this size, it repeats the work and pays again.
REMEMBERED_BYTES_MAX: Final = 192 * 1024
_RESULT_BYTES: Final = 128  # The size of a remembered result without its texts.
TOO_MUCH_WORK: Final = (
    "the request is too ambiguous to check: backends could read its path, host or headers in too many ways"
)


class WorkBudget:
    """
    The work that one request has caused. As a context manager, it receives all calls of `charge`.

    Attributes:
        spent: The work so far, which can be above `WORK_MAX` once the request has been refused.
        paid: The arguments of the earlier calls of `charge_once`.
        readings: The readings of each path that the request has already paid for.
    """

    __slots__ = ("_remembered_bytes", "_results", "_tokens", "paid", "readings", "spent")

    def __init__(self) -> None:
        self.spent = 0
        self.paid: dict[tuple[str, str], None] = {}
        self.readings: dict[str, tuple[str, ...]] = {}
        self._tokens: list[Token[WorkBudget | None]] = []
        self._results: dict[tuple[object, str], object] = {}
        self._remembered_bytes = 0

    def recall(self, operation: object, text: str) -> object:
        """Return what `remember` has stored, or None. The guards mostly look at the same readings."""
        charge(STEP_WORK // 8 + len(text) // 4)
        return self._results.get((operation, text))

    def remember(self, operation: object, text: str, result: object) -> None:
        """Store the result of an operation on `text`, if there is room. `operation` is any hashable key."""
        self._remembered_bytes += _RESULT_BYTES + len(text) + (len(result) if isinstance(result, str) else 0)
        if self._remembered_bytes <= REMEMBERED_BYTES_MAX:
            self._results[operation, text] = result

    def __enter__(self) -> WorkBudget:
        self._tokens.append(_ACTIVE.set(self))
        return self

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        _ACTIVE.reset(self._tokens.pop())


_ACTIVE: Final[ContextVar[WorkBudget | None]] = ContextVar("work_budget", default=None)
_get_active: Final[Callable[[], WorkBudget | None]] = _ACTIVE.get  # Every route lookup calls this.


def active_budget() -> WorkBudget | None:
    """Return the budget of the request that is being checked, if there is one."""
    return _get_active()


def current_budget() -> WorkBudget:
    """Return the budget of the request that is being checked, or a new one outside such a check."""
    return _get_active() or WorkBudget()


def charge(work: int) -> None:
    """
    Count work that is about to be done for the request that is being checked, if there is one.

    Raises:
        ClientError: The request has exceeded `WORK_MAX`. Each later call for it fails too.
    """
    budget = _get_active()
    if budget is not None:
        budget.spent += work
        if budget.spent > WORK_MAX:
            raise ClientError(400, TOO_MUCH_WORK)


def charge_once(operation: str, text: str, work: int) -> None:
    """
    Like `charge`, for an operation that remembers its result for `text`.

    The request pays in full even if an earlier one has left the result, so its fate depends on no other.
    """
    budget = _get_active()
    if budget is not None:
        charge(2 * len(text) if (operation, text) in budget.paid else work)
        budget.paid[operation, text] = None


def remembered[T](convert: Callable[[str], T], text: str) -> T:
    """Return `convert(text)`, and reuse the result while the same request is being checked."""
    budget = _get_active()
    if budget is None:
        return convert(text)
    known = budget.recall(convert, text)
    if known is not None:
        return cast("T", known)
    result = convert(text)
    budget.remember(convert, text, result)
    return result


def charge_rules(count: int, work: int = RULE_WORK) -> None:
    """Like `charge`, for comparing the request with `count` routes, each of which takes `work`."""
    charge(min(count * work, RULES_CHARGED_MAX * RULE_WORK))
