"""
Compares a level that seems to serve nothing with its standby.

    FIRST     One endpoint is asked for `/`. While that works, this probe is all that a suspicion costs.
    WITNESS   The standby is asked for the same page. If it fails too, the cause is one that they share.
    ROUND     Every endpoint is asked for that page and, in the first round, one of them for each known page.
    PAUSE     A level that sheds load gets the time to complete a request, before the next round.
    CONFIRM   The standby is asked again, because the start of a common problem looks like a difference.

Any success keeps the level, and so does a probe that gets a 404, or a 503 with `Retry-After`.
An outage begins with requests in flight, so the response to an older request only postpones the verdict.
New requests are held meanwhile, so the verdict costs no requests, and need not be hasty.
"""

# Not compiled: it runs only for a few requests.

from collections.abc import Sequence
from enum import Enum
from math import inf
from typing import Final, NamedTuple, Protocol

from lb.balance.outlier import CONNECT_CAUSES, INCONCLUSIVE, PASSED, REJECTED, ROUNDS
from lb.balance.standby.patience import FINISH_S_MAX, Patience

MEMBERS_MAX: Final = 64  # The endpoints of the level that are probed.
WITNESSES_MAX: Final = 2  # The endpoints of each later level that are probed.
ROUND_PAUSE_S: Final = 0.25
ROUNDS_MAX: Final = 8  # If the clients' requests have given no evidence by then, the level is kept.
UNCONFIRMED_HOLD_S: Final = 1.0  # After an error, requests are held for this long without a working standby.
TEST_S: Final = 1.0  # A released request that has no answer after this time confirms a stall.
FIRST_RELEASE_ROUNDS: Final = 2  # Until then, requests that a retry can save may provide the evidence.
_NO_FAILURES: Final = (PASSED, REJECTED, INCONCLUSIVE)


class LevelStage(Enum):
    """The state of a `LevelComparison`. The module docstring describes all but the last two, the verdicts."""

    FIRST = 1
    WITNESS = 2
    ROUND = 3
    PAUSE = 4
    CONFIRM = 5
    KEEP = 6
    LEAVE = 7


class ProbedPage(Protocol):
    """What a probe asks for."""

    @property
    def is_home(self) -> bool:
        """Whether this is `/` or gRPC's health call, for which any level can be asked."""

    @property
    def has_worked(self) -> bool:
        """Whether the level is known to have served it."""


def shows_service(page: ProbedPage, result: str) -> bool:
    """Whether a probe's result shows a working endpoint. Many of them have no home page."""
    return result == PASSED or (result == REJECTED and not page.has_worked)


class ProbedPages[P](NamedTuple):
    """The pages for which a comparison may ask."""

    home: P  # That of the request that has raised the suspicion.
    others: Sequence[P] = ()  # Pages that have worked, and are safe to repeat on a level that still does.
    substitute: P | None = None  # A page that has just stopped working, in case `home` gets a 404.


class Question[E, P]:
    """One probe. The caller sends it, and sets `result` to one of `lb.balance.outlier` or to a cause."""

    def __init__(self, endpoint: E, page: P) -> None:
        self.endpoint = endpoint
        self.page = page
        self.result = ""


class LevelFacts(NamedTuple):
    """What the clients' requests show."""

    answered_at: float  # When the level last gave a response that is no failure.
    served_at: float  # When the latest request started that it has served.
    has_failed: bool  # See `PageEvidence.shows_failure`.
    is_busy: bool  # The level has requests in flight.


class LevelComparison[E, P: ProbedPage]:
    """
    One comparison. Call `advance` at once, whenever a probe has ended, and several times in each pause.

    Args:
        members: The level's endpoints.
        witnesses: Endpoints of the later levels.
        is_stall: The suspicion comes from requests without an answer, and not from a failure.

    Attributes:
        page: The page that decides.
        cause: The cause of the latest failure of that page.
        is_silent: The level has not answered the first probe within a step.
        is_home_useless: The result for `/` has said nothing about the level.
    """

    def __init__(
        self,
        members: Sequence[E],
        witnesses: Sequence[E],
        pages: ProbedPages[P],
        patience: Patience,
        now: float,
        *,
        is_stall: bool,
    ) -> None:
        self.stage = LevelStage.FIRST
        self.page = pages.home
        self.cause = ""
        self.is_silent = self.is_home_useless = False
        self._members, self._witnesses, self._pages = members, witnesses, pages
        self._patience = patience
        self._is_stall = is_stall
        self._began_at = self._asked_at = now
        self._doubted_at = inf  # When the standby first passed.
        self._rounds = self._released = 0
        # `/` may always be slow, and so may the requests that have stalled. Something else must hang too.
        self._tested_at = now if any(not each.is_home for each in pages.others) else inf
        self._batch: list[Question[E, P]] = []  # The probes of the current stage.
        self._level_questions: list[Question[E, P]] = []  # Those whose success would keep the level.

    def holds_requests(self, facts: LevelFacts, now: float) -> bool:
        """Whether new requests wait. Long polls look like a stall, so that alone delays nobody."""
        if self.stage is LevelStage.KEEP:
            return False
        if now >= self._doubted_at:
            return True
        has_answered = facts.answered_at > self._began_at
        return not (self._is_stall or has_answered) and now < self._began_at + UNCONFIRMED_HOLD_S

    def wants_release(self, facts: LevelFacts, now: float) -> bool:
        """Whether one held request must go on now, because only requests can provide the missing evidence."""
        if self.is_silent and not self._released and (self._tested_at == inf or not self._is_stall):
            return now >= self._doubted_at + ROUND_PAUSE_S
        due_at = self._doubted_at + (FIRST_RELEASE_ROUNDS + self._released) * ROUND_PAUSE_S
        return now >= due_at and not (facts.has_failed or self._is_stall)

    def record_release(self, now: float) -> None:
        """Note that a held request has gone on."""
        self._released += 1
        self._tested_at = min(self._tested_at, now)

    def advance(self, facts: LevelFacts, now: float) -> list[Question[E, P]]:
        """Move on as far as the results allow, and return the probes to send."""
        if self.stage in (LevelStage.KEEP, LevelStage.LEAVE):
            return []
        if not self._batch:
            return self._ask_level(LevelStage.FIRST, [Question(self._members[0], self.page)], now)
        if facts.served_at > self._began_at:
            self.is_home_useless |= self._rounds > 0 and not self.is_silent
            return self._decide(LevelStage.KEEP)
        if facts.answered_at > self._began_at and (self._is_stall or self.is_silent):
            return self._decide(LevelStage.KEEP)
        return self._continue(facts, now)

    def _continue(self, facts: LevelFacts, now: float) -> list[Question[E, P]]:
        if self.stage is LevelStage.FIRST:
            return self._after_first(facts, now)
        if any(each.result in _NO_FAILURES for each in self._level_questions):
            return self._decide(LevelStage.KEEP)
        if self.stage is LevelStage.ROUND:
            return self._after_round(facts, now)
        if self.stage is LevelStage.PAUSE:
            return self._ask_members(now) if now >= self._asked_at + ROUND_PAUSE_S else []
        return self._after_witnesses(now)

    def _after_first(self, facts: LevelFacts, now: float) -> list[Question[E, P]]:
        (first,) = self._batch
        if not first.result:
            self.is_silent = now >= self._asked_at + self._patience.step_s
            return self._ask_witnesses(LevelStage.WITNESS, now) if self.is_silent else []
        if first.result == REJECTED and self.page.is_home:
            self.is_home_useless = True
            page = self._pages.substitute
            if page is not None and facts.has_failed:
                self.page = page
                return self._ask_level(LevelStage.FIRST, [Question(first.endpoint, page)], now)
        # Whatever the result, a level that answers promptly has not stalled.
        if first.result in _NO_FAILURES or (self._is_stall and not facts.has_failed):
            return self._decide(LevelStage.KEEP)
        return self._ask_witnesses(LevelStage.WITNESS, now)

    def _after_witnesses(self, now: float) -> list[Question[E, P]]:
        if not any(shows_service(self.page, each.result) for each in self._batch):
            return self._decide(LevelStage.KEEP) if all(each.result for each in self._batch) else []
        if self.stage is LevelStage.CONFIRM:
            return self._decide(LevelStage.LEAVE)
        self._doubted_at = now
        return self._ask_members(now)

    def _after_round(self, facts: LevelFacts, now: float) -> list[Question[E, P]]:
        if not all(each.result for each in self._batch):
            return []
        self._rounds += 1
        self.cause = self._batch[0].result
        doubted_s, patience = now - self._doubted_at, self._patience
        # Slow failures have given the level as much time as several rounds would.
        has_persisted = self._rounds >= ROUNDS or doubted_s >= ROUNDS * ROUND_PAUSE_S
        is_unreachable = all(each.result in CONNECT_CAUSES for each in self._batch)
        is_frozen = doubted_s >= patience.silence_s and now >= self._tested_at + TEST_S
        has_stalled = self._is_stall and (is_unreachable or is_frozen)
        has_evidence = has_stalled or facts.has_failed
        has_had_time = has_stalled or not facts.is_busy or doubted_s >= patience.finish_s
        is_quiet = now >= facts.answered_at + (ROUNDS - 1) * ROUND_PAUSE_S
        if has_evidence and has_persisted and has_had_time and is_quiet:
            return self._ask_witnesses(LevelStage.CONFIRM, now)
        if has_evidence:
            is_over = has_persisted and doubted_s >= FINISH_S_MAX
        else:
            is_over = self._rounds >= ROUNDS_MAX or doubted_s >= patience.silence_s
        if is_over:
            return self._decide(LevelStage.KEEP)
        self.stage, self._asked_at = LevelStage.PAUSE, now
        return []

    def _ask_members(self, now: float) -> list[Question[E, P]]:
        members = self._members
        questions = [Question(each, self.page) for each in members]
        if not self._rounds:
            others = [each for each in self._pages.others if each is not self.page]
            questions += [Question(members[index % len(members)], page) for index, page in enumerate(others)]
        return self._ask_level(LevelStage.ROUND, questions, now)

    def _ask_level(
        self, stage: LevelStage, questions: list[Question[E, P]], now: float
    ) -> list[Question[E, P]]:
        self._level_questions = [each for each in self._level_questions if not each.result] + questions
        self.stage, self._batch, self._asked_at = stage, questions, now
        return questions

    def _ask_witnesses(self, stage: LevelStage, now: float) -> list[Question[E, P]]:
        self.stage, self._asked_at = stage, now
        self._batch = [Question(each, self.page) for each in self._witnesses]
        return self._batch

    def _decide(self, verdict: LevelStage) -> list[Question[E, P]]:
        self.stage = verdict
        return []
