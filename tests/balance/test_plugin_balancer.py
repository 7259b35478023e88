"""A plugin's policy is used while it follows the contract; round robin is the fallback."""

import random
from collections.abc import Container, Sequence
from dataclasses import dataclass
from typing import Any

import pytest

from lb.balance import make_balancer
from lb.plugin import Balancer


@dataclass(eq=False)
class One:
    key: str
    address: str = ""
    weight: int = 1
    backup: bool = False
    in_flight: int = 0
    latency: float = 0.0


class Last(Balancer[Any]):
    """Always picks the last backend."""

    made = 0

    def set_candidates(
        self, candidates: Sequence[Any], rng: random.Random, before: Balancer[Any] | None
    ) -> None:
        self.candidates = list(candidates)
        self.generation = 0 if before is None else before.generation + 1  # type: ignore[attr-defined]

    def pick(self, tried: Container[Any] = (), key: bytes = b"", now: float = 0.0) -> Any:
        left = [each for each in self.candidates if each not in tried]
        return left[-1] if left else None


class Fails(Last):
    def pick(self, tried: Container[Any] = (), key: bytes = b"", now: float = 0.0) -> Any:
        raise LookupError("none")


class Exits(Last):
    def on_request_start(self, candidate: Any) -> None:
        raise SystemExit(3)


class Stubborn(Last):
    def pick(self, tried: Container[Any] = (), key: bytes = b"", now: float = 0.0) -> Any:
        return self.candidates[0]


class Remembers(Last):
    """Keeps picking its first backend after a swap."""

    def set_candidates(
        self, candidates: Sequence[Any], rng: random.Random, before: Balancer[Any] | None
    ) -> None:
        first = candidates[0] if before is None else before.first  # type: ignore[attr-defined]
        self.first = first

    def pick(self, tried: Container[Any] = (), key: bytes = b"", now: float = 0.0) -> Any:
        return self.first


SOME = [One("a"), One("b"), One("c")]


def picks(policy: type[Balancer[Any]] | None, count: int = 3) -> str:
    others = {} if policy is None else {"own": policy}
    balancer = make_balancer("own", SOME, random.Random(1), None, others)
    return "".join(found.key for _ in range(count) if (found := balancer.pick()))


def test_plugin_policy_picks_the_backend() -> None:
    assert picks(Last) == "ccc"


@pytest.mark.parametrize("policy", [None, Fails])
def test_round_robin_replaces_a_failing_or_missing_policy(policy: type[Balancer[Any]] | None) -> None:
    assert sorted(picks(policy, 3)) == ["a", "b", "c"]


def test_policy_cannot_exit_the_process() -> None:
    balancer = make_balancer("own", SOME, random.Random(1), None, {"own": Exits})
    first = balancer.pick()
    assert first is not None
    balancer.on_request_start(first)
    assert sorted(found.key for _ in range(3) if (found := balancer.pick())) == ["a", "b", "c"]


def test_policy_cannot_pick_a_removed_backend() -> None:
    rng, others = random.Random(1), {"own": Remembers}
    before = make_balancer("own", SOME, rng, None, others)
    assert before.pick() is SOME[0]
    after = make_balancer("own", SOME[1:], rng, before, others)
    assert {after.pick() for _ in range(4)} == {SOME[1], SOME[2]}
    assert make_balancer("own", SOME, rng, after, others).pick() is SOME[0], "it is back"


def test_policy_cannot_pick_an_already_tried_backend() -> None:
    balancer = make_balancer("own", SOME, random.Random(1), None, {"own": Stubborn})
    found = balancer.pick([SOME[0]])
    assert found is not None
    assert found.key != "a"


def test_policy_state_survives_a_swap() -> None:
    before = make_balancer("own", SOME, random.Random(1), None, {"own": Last})
    after = make_balancer("own", SOME, random.Random(1), before, {"own": Last})
    assert after._delegate.generation == 1  # type: ignore[attr-defined]
    other = make_balancer("own", SOME, random.Random(1), after, {"own": Stubborn})
    assert other._delegate.generation == 0  # type: ignore[attr-defined]


class ReturnsItself(Last):
    def set_candidates(self, *arguments: Any) -> Any:
        super().set_candidates(*arguments)
        return self


class HasItsOwnBackups(Last):
    def set_candidates(self, *arguments: Any) -> None:
        super().set_candidates(*arguments)
        self._backups = [each for each in self.candidates if each.backup]


class HasNoBaseClass:
    def __init__(self, candidates: Sequence[Any], *_: object) -> None:
        self.last = candidates[-1]

    def pick(self, *_: object) -> Any:
        return self.last


@pytest.mark.parametrize("policy", [ReturnsItself, HasItsOwnBackups, HasNoBaseClass])
def test_compiled_build_accepts_what_python_accepts(policy: type[Balancer[Any]]) -> None:
    assert picks(policy) == "ccc"


class TakesNoArguments(Last):
    def set_candidates(self) -> None:  # type: ignore[override]
        pass


@pytest.mark.parametrize("policy", [Fails, TakesNoArguments])
def test_log_names_the_policy_that_failed(
    policy: type[Balancer[Any]], caplog: pytest.LogCaptureFixture
) -> None:
    picks(policy)

    assert caplog.messages[0].startswith(f"{policy.__name__} failed, falling back to round robin")
