"""Which requests the automatic limit may hold."""

import pytest

from lb.balance.overload.kinds import KINDS_MAX, NEW_KINDS_MAX, RequestKinds
from lb.http.request_kind import is_auxiliary_path, request_kind


@pytest.mark.parametrize(
    ("target", "kind"),
    [
        (b"/", b"GET /"),
        (b"*", b"GET /"),
        (b"/shop/item/17?x=a.css", b"GET /shop"),
        (b"/a/b/logo.png?v=2", b"GET /*.png"),
        (b"/" + b"a" * 500 + b".css", b"GET /*.css"),
        (b"/index.php", b"GET /index.php"),
        (b"/api/orders/17", b"GET /api/orders"),
        (b"/api/v1/orders/17", b"GET /api/v1/orders"),
        (b"/v2beta/search", b"GET /v2beta/search"),
        (b"/videos/17", b"GET /videos"),
        (b"/shop.Orders/List", b"GET /shop.Orders/List"),
        (b"/" + b"a" * 500, b"GET /" + b"a" * 199),
    ],
)
def test_similar_requests_have_one_kind(target: bytes, kind: bytes) -> None:
    assert request_kind(b"GET", target) == kind


def test_the_kind_of_an_asset_still_looks_like_one() -> None:
    assert is_auxiliary_path(request_kind(b"GET", b"/a/b/font.woff2?v=2"))
    assert not is_auxiliary_path(request_kind(b"GET", b"/a/b/report.json"))


class Traffic:
    """Shows `RequestKinds` one request after the other, by default of the kind `a`."""

    def __init__(self) -> None:
        self.kinds, self.now = RequestKinds(), 100.0
        self.is_limited = self.is_trial = False

    def arrive(self, gap_s: float, count: int = 1, name: bytes = b"a") -> None:
        for _ in range(count):
            self.now += gap_s
            self.kinds.record_arrival(name, self.now, is_limited=self.is_limited, is_trial=self.is_trial)

    def end(
        self, *durations: float, backlog_s: float = 0.0, is_served: bool = True, name: bytes = b"a"
    ) -> None:
        for seconds in durations:
            self.kinds.record(
                name, self.now, seconds, backlog_s, is_served=is_served, is_limited=self.is_limited
            )
            self.now += seconds

    def play(self, results: str, name: bytes = b"a") -> None:
        """End slow requests, which are served (+) or fail (-)."""
        for each in results:
            self.end(2, is_served=each == "+", name=name)

    def fail_many_kinds(self) -> None:
        for number in range(3):
            self.play("-", b"%d" % number)

    def is_measured(self, name: bytes = b"a", *, looks_prompt: bool = False) -> bool:
        return self.kinds.needs_place(name, is_limited=False, is_trial=False, looks_prompt=looks_prompt)

    def is_held(self, name: bytes = b"a", *, looks_prompt: bool = False) -> bool:
        return self.kinds.needs_place(
            name, is_limited=True, is_trial=self.is_trial, looks_prompt=looks_prompt
        )


@pytest.fixture
def traffic() -> Traffic:
    return Traffic()


@pytest.mark.parametrize(
    ("durations", "backlog_s", "is_prompt"),
    [
        ((), 0, False),
        ((0.25,), 0, True),
        ((0.26,), 0, False),
        ((1.25,), 5, True),
        ((1.3,), 5, False),
        ((0.1, 1, 1), 0, True),
        ((0.1, 1, 1, 1), 0, False),
        ((0.1, 1, 1, 0.1), 0, True),
        ((0.1, 1, 1, 1), 5, True),
        ((0.1, *[0.25] * 9), 0, True),
        ((0.1, *[0.25] * 9, 1), 0, True),
        ((0.1, 1, 1, 0.25), 0, True),
        ((0.1, *[1, 1, 1, 0.1] * 9), 0, False),
        ((1, *[0.1] * 14), 0, False),
        ((1, *[0.1] * 15), 0, True),
        ((1, *[0.1] * 15, 1), 0, True),
    ],
)
def test_a_prompt_kind_is_not_measured(
    traffic: Traffic, durations: tuple[float, ...], backlog_s: float, is_prompt: bool
) -> None:
    traffic.end(*durations, backlog_s=backlog_s)

    assert traffic.is_measured() is not is_prompt


def test_a_pause_of_the_machine_leaves_a_kind_prompt(traffic: Traffic) -> None:
    traffic.end(0.01)
    for number in range(100):
        traffic.kinds.record(b"a", 1 + number / 100, 3 - number / 100, 0.0, is_served=False, is_limited=False)

    assert not traffic.is_measured()
    assert not traffic.is_held()


def test_a_kind_that_has_bypassed_the_backlog_keeps_its_margin_under_the_limit(traffic: Traffic) -> None:
    traffic.end(0.4, backlog_s=5)
    traffic.is_limited = True

    traffic.end(*[0.4] * 20, backlog_s=5)
    assert not traffic.is_measured()
    traffic.end(2, 2, 2, backlog_s=50)
    assert traffic.is_measured()
    traffic.end(*[0.4] * 20, backlog_s=5)
    assert traffic.is_measured()


@pytest.mark.parametrize(
    ("results", "is_held"),
    [
        ("+", False),
        ("+--", False),
        ("+---", True),
        ("-+++" * 9, False),
        ("-+" * 9, True),
        ("-" * 9 + "+" * 9, False),
    ],
)
def test_only_a_kind_that_fails_is_held(traffic: Traffic, results: str, is_held: bool) -> None:
    traffic.play(results)

    assert traffic.is_held() is is_held


def test_a_kind_that_begins_to_fail_under_the_limit_stays_held(traffic: Traffic) -> None:
    traffic.is_limited = True
    traffic.play("+---" + "+" * 50)

    assert traffic.is_held()


def test_one_failing_kind_says_nothing_about_new_ones(traffic: Traffic) -> None:
    traffic.arrive(0.1, name=b"new")
    traffic.play("-" * 50)
    traffic.play("-", b"b")

    assert not traffic.is_held(b"new")


def test_a_new_kind_begins_without_the_failures_of_others(traffic: Traffic) -> None:
    traffic.play("-", b"b")
    traffic.play("--")

    assert not traffic.is_held()


def test_new_kinds_are_held_if_rare_ones_fail_unless_they_look_like_assets(traffic: Traffic) -> None:
    traffic.fail_many_kinds()

    assert all(traffic.is_held(b"new") for _ in range(9))
    assert not traffic.is_held(b"asset", looks_prompt=True)
    assert not traffic.is_measured(b"asset", looks_prompt=True)


def test_each_trial_holds_only_two_requests_of_a_new_kind(traffic: Traffic) -> None:
    traffic.is_trial = True
    for _ in range(2):
        traffic.fail_many_kinds()

        assert [traffic.is_held() for _ in range(4)] == [True, True, False, False]


@pytest.mark.parametrize(
    ("is_trial", "requests", "seconds", "stays_held"),
    [(True, 1, 2, True), (True, 2, 2, True), (False, 3, 2, True), (True, 3, 2, False), (True, 1, 0.1, False)],
)
def test_a_slow_success_of_a_held_request_proves_nothing(
    traffic: Traffic, is_trial: bool, requests: int, seconds: float, stays_held: bool
) -> None:
    traffic.fail_many_kinds()
    traffic.is_limited, traffic.is_trial = True, is_trial
    for _ in range(requests):
        traffic.is_held()
    traffic.play("-", b"another")

    traffic.end(seconds)

    assert traffic.is_held() is stays_held


@pytest.mark.parametrize(("others", "is_forgotten"), [(NEW_KINDS_MAX - 1, False), (NEW_KINDS_MAX, True)])
def test_only_so_many_new_kinds_are_remembered(traffic: Traffic, others: int, is_forgotten: bool) -> None:
    traffic.fail_many_kinds()
    traffic.is_trial = True
    assert all(traffic.is_held(name) for name in (b"a", b"a", *(b"new %d" % each for each in range(others))))

    assert traffic.is_held() is is_forgotten


@pytest.mark.parametrize(("seconds", "is_limited"), [(0.1, True), (0.1, False), (2, False), (2, True)])
def test_a_new_kind_that_works_is_not_held_for_the_failures_of_others(
    traffic: Traffic, seconds: float, is_limited: bool
) -> None:
    traffic.fail_many_kinds()
    traffic.play("-", b"another")
    traffic.is_limited = is_limited
    traffic.end(seconds)
    traffic.is_limited = True

    traffic.end(seconds)

    assert not traffic.is_held()


@pytest.mark.parametrize(("gap_s", "is_rare"), [(2.5, True), (1.5, False)])
def test_one_failure_of_a_rare_kind_suffices_while_others_fail(
    traffic: Traffic, gap_s: float, is_rare: bool
) -> None:
    traffic.end(0.1)
    traffic.arrive(gap_s, 20)
    traffic.fail_many_kinds()
    traffic.is_limited = True
    assert not traffic.is_held()

    traffic.play("-")
    traffic.end(0.1)

    assert traffic.is_held() is is_rare


@pytest.mark.parametrize(("gap_s", "is_held"), [(9, True), (0.1, False)])
def test_the_first_failure_of_each_rare_kind_counts_for_all(
    traffic: Traffic, gap_s: float, is_held: bool
) -> None:
    names = [b"a", b"b", b"c"]
    for name in names:
        traffic.play("+", name)
        traffic.arrive(gap_s, 9, name)
    for name in names:
        traffic.play("-", name)

    assert traffic.is_held(b"new") is is_held


@pytest.mark.parametrize(
    ("gap_s", "is_trial", "is_dependent"),
    [(0.35, True, False), (0.5, True, True), (9, True, True), (0.5, False, False)],
)
def test_a_kind_is_not_held_if_the_trial_makes_it_rare(
    traffic: Traffic, gap_s: float, is_trial: bool, is_dependent: bool
) -> None:
    traffic.fail_many_kinds()
    traffic.play("----")
    traffic.arrive(0.1, 200)
    traffic.is_limited, traffic.is_trial = True, is_trial

    traffic.arrive(gap_s, 100)
    assert traffic.is_held() is not is_dependent

    traffic.is_limited = traffic.is_trial = False
    traffic.arrive(0.1)
    assert traffic.is_held()


def test_unique_paths_do_not_displace_a_kind_in_use(traffic: Traffic) -> None:
    traffic.end(0.01, name=b"unused")
    for number in range(KINDS_MAX - 2):
        traffic.end(0.01)
        traffic.end(1, name=b"%d" % number)
    assert not traffic.is_measured(b"unused")

    traffic.end(1, name=b"one more")

    assert traffic.is_measured(b"unused")
    assert not traffic.is_measured()
