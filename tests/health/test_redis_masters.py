"""Which of several Redis masters pass, given the order in which their roles changed."""

import random

import pytest

from lb.health.redis_masters import RedisMasters, Role

REPLICA = Role(False, offset=100, connection_id=100)
ANSWERS = {
    "-": None,
    "r": REPLICA,
    **{str(count): REPLICA._replace(is_master=True, replicas=count) for count in range(5)},
    # Masters with a replica that have restarted between two probes, as one of their counters shows.
    "o": Role(True, 1, offset=0, connection_id=100),
    "i": Role(True, 1, offset=100, connection_id=1),
}


def passing_after(history: str, order: str) -> str:
    """
    Return the masters that pass at the end of a history, if the servers are probed in `order`.

    Each word of `history` has the answers of the servers a, b, c and so on, which are keys of `ANSWERS`.
    A suffix such as `:a` changes the server that is in use.
    """
    masters, in_use, passing = RedisMasters(), "", set()
    masters.set_endpoints(order)
    for step in history.split():
        answers, _, chosen = step.partition(":")
        in_use = chosen or in_use
        for name in order * 2:
            role = ANSWERS[answers["abcde".index(name)]]
            masters.record(name, role)
            passing.discard(name)
            if role and role.is_master and masters.judge(name, is_in_use=name == in_use) is None:
                passing.add(name)
    return "".join(sorted(passing))


@pytest.mark.parametrize(
    ("history", "expected"),
    [
        pytest.param("2rr:a 10r", "a", id="a promotion alone"),
        pytest.param("2rr:a 10r 01r", "b", id="the replicas move"),
        pytest.param("2rr:a 01r 01r:b r2r 0r1", "c", id="two failovers"),
        pytest.param("1r:a 00", "ab", id="two servers"),
        pytest.param("2rr:a -rr -1r:b 01r", "b", id="the former master returns alone"),
        pytest.param("2rr:a -r- -0-:b 10r", "b", id="it returns with its replica"),
        pytest.param("2rr:a -r- -0- 10r", "b", id="they return before the switch"),
        pytest.param("2rr:a 20r -0-:b 10r", "ab", id="the promotion preceded the outage"),
        pytest.param("4rrrr:a --rrr --2rr:c 1r2rr", "c", id="both masters have replicas"),
        pytest.param("2rr:a -r- -0-:b 10r 1-r 10r", "b", id="the real master misses a probe"),
        pytest.param("2rr:a -r- --- -0-:b 10r", "ab", id="the promotion was not seen"),
        pytest.param("10r:b", "ab", id="a new instance knows only the primary"),
        pytest.param("10r", "a", id="nothing is known"),
        pytest.param("2rr:a 0-- 01r", "a", id="a replica restarts as a master"),
        pytest.param("2rr:a 0or", "a", id="only its offset shows that"),
        pytest.param("2rr:a 0ir", "a", id="only its connection ID shows that"),
        pytest.param("2rr:a 10r -0r 10r", "a", id="a detached replica and a missed probe"),
        pytest.param("2rr:a -r- -0-:b --- 1-r", "a", id="the successor is down"),
        pytest.param("2rr:a -r- -0-:b 1-r:a 10r", "a", id="the successor returns too late"),
        pytest.param("2rr:a -r- -0-:b 10r 2rr", "a", id="the successor is demoted"),
    ],
)
def test_masters_that_pass(history: str, expected: str) -> None:
    names = "abcde"[: len(history.split(maxsplit=1)[0].partition(":")[0])]
    assert passing_after(history, names) == passing_after(history, names[::-1]) == expected


def test_primary_that_keeps_answering_fails_only_after_a_promotion() -> None:
    for seed in range(300):
        rng, masters = random.Random(seed), RedisMasters()
        masters.set_endpoints("abcd")
        last: dict[str, str] = {}
        for name in rng.choices("abcd", k=60):
            answer = rng.choice("012" if name == "a" else "-oi" + ("r" if last.get(name) == "r" else "r012"))
            last[name] = answer
            masters.record(name, ANSWERS[answer])
            assert name != "a" or masters.judge("a", is_in_use=True) is None, seed


def test_masters_never_all_fail_because_of_each_other() -> None:
    for seed in range(500):
        rng = random.Random(seed)
        steps = ["".join(rng.choices("--rr012oi", k=4)) + rng.choice(["", "", ":a", ":b"]) for _ in range(8)]
        assert passing_after(" ".join([*steps, "".join(rng.choices("01", k=4))]), "abcd"), seed
