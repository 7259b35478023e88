"""
Seeded scenarios of a deploy in a cluster of three, and the promises that each of them must keep.

`control/deploy_model.py` plays a scenario with a simulated clock, and `e2e/deploys/test_deploy_promises.py`
plays it with real daemons. The checks use only what clients, backends and a pipeline could observe.
"""

import random
import re
from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from itertools import groupby
from typing import Final, NamedTuple

from lb.errors import ExitCode

MEMBERS: Final = ("ash", "birch", "cedar")
STEPS: Final = (10, 50, 100)
# The values of `progress`. Those between the first two are the numbers of the steps.
WAITING, DRAINING, ENDED = 0, len(STEPS) + 1, len(STEPS) + 2
# The status with which each kind of release responds. A dead one accepts no connections.
STATUSES: Final = {"good": 200, "failing": 500, "rejecting": 404, "dead": 502}
SILENT: Final = ("kill", "cut off", "halt")  # The faults after which a member cannot confirm anything.


def progress(stage: str, percentage: int) -> int:
    """Return a number that grows with each stage and step of a deploy."""
    if stage == "shifting":
        return 1 + STEPS.index(percentage)
    return {"waiting": WAITING, "draining": DRAINING}.get(stage, ENDED)


class Event(NamedTuple):
    """
    Something that happens as soon as a deploy has reached the `progress` given by `at`.

    `target` is "victim" or "bystander". A reload or a rollout gives the upstream the versions in `listed`.
    "share" is a reload that adds a second upstream with the old version.
    """

    at: int
    action: str
    target: str = "bystander"
    listed: tuple[str, ...] = ()


@dataclass(frozen=True)
class Scenario:
    """One combination. Only the victim has a fault, and the operator uses a bystander."""

    seed: int
    release: str
    clients: int
    is_sticky: bool
    is_cached: bool
    victim_leads: bool
    events: tuple[Event, ...]

    def has(self, *actions: str) -> bool:
        """Whether one of these actions is planned."""
        return any(each.action in actions for each in self.events)


def draw_scenario(seed: int) -> Scenario:
    """Return the scenario of a seed."""
    rng = random.Random(seed)
    release = rng.choice(("good", "good", "good", "good", "failing", "failing", "rejecting", "dead"))
    last = {"good": DRAINING, "dead": WAITING}.get(release, len(STEPS))
    events = []
    for action, chance in (
        ("reload", 0.4),
        ("rollout", 0.3),
        ("upgrade", 0.4),
        ("share", 0.2),
        ("abort", 0.1),
    ):
        if rng.random() < chance:
            is_edit = action in ("reload", "rollout")
            target = "victim" if action in ("upgrade", "share") and rng.random() < 0.7 else "bystander"
            listed = rng.choice((("new",), ("new",), ("old", "new"))) if is_edit else ()
            events.append(Event(rng.randint(WAITING, last), action, target, listed))
    if fault := rng.choice(("", "kill", "cut off", "cut off", "cut off", "halt", "stop")):
        events.append(Event(at := rng.randint(WAITING, last), fault, "victim"))
        if rng.random() < 0.6:
            events.append(Event(rng.choice((min(at + 2, ENDED), ENDED)), "recover", "victim"))
    events.sort(key=lambda each: each.at)
    is_sticky, is_cached, victim_leads = (rng.random() < 0.5 for _ in range(3))
    clients = rng.choice((0, 1, 3, 300))
    return Scenario(seed, release, clients, is_sticky, is_cached, victim_leads, tuple(events))


class Response(NamedTuple):
    """A response, and the version that produced it."""

    version: str
    status: int


@dataclass
class Observations:
    """
    What happened while a scenario was played.

    Attributes:
        done: The actions that took effect.
        responses: What each client received, by the client's number and the member that it used.
        witnesses: The members that never had a fault, so that the leader could learn what they saw.
    """

    done: set[str] = field(default_factory=set)
    responses: dict[tuple[int, str], list[Response]] = field(default_factory=lambda: defaultdict(list))
    witnesses: set[str] = field(default_factory=lambda: set(MEMBERS))


def check_exit(
    scenario: Scenario,
    seen: Observations,
    exit_code: int,
    output: str,
    in_use: Mapping[str, set[str]],
    silent: Collection[str],
) -> None:
    """
    Check what `lb deploy` has told the pipeline.

    Args:
        in_use: For each member that serves clients, the versions that its upstream `app` still uses, and
            "shared" if another upstream uses the old one.
        silent: The members that could not confirm anything when the command ended.
    """
    context = f"exit code {exit_code}, {in_use}, {scenario}\n{output}"
    named = set(re.findall(r"(\w+) \((?:out of contact|has not applied it)\)", output.rpartition("error")[2]))
    if silent or exit_code == ExitCode.UNCONFIRMED:
        assert (exit_code, named) == (ExitCode.UNCONFIRMED, set(silent)), f"wrong members: {context}"
    elif exit_code == ExitCode.OK:
        assert all(each == {"new"} for each in in_use.values()), f"the old version is in use: {context}"
        assert "abort" not in seen.done, f"an abort was ignored: {context}"
        if scenario.release != "good":
            assert scenario.release != "dead", f"a dead release succeeded: {context}"
            assert not seen.responses, f"a broken release succeeded: {context}"
            assert "not verified" in output, f"a broken release was verified: {context}"
    elif exit_code == ExitCode.FAILURE and "may have had traffic" in output:
        assert seen.done.intersection(SILENT), f"no member was out of contact: {context}"
        has_evidence = any(member in seen.witnesses for _, member in seen.responses)
        assert not has_evidence, f"the leader ignored the other members' traffic: {context}"
    elif exit_code == ExitCode.FAILURE:
        sharing = {name for name, each in in_use.items() if "shared" in each}
        assert sharing, f"the command failed without a cause: {context}"
        assert not sharing & seen.witnesses, f"the leader ignored the other upstream: {context}"
        assert "upstream other still uses" in output, f"the other upstream is not named: {context}"
    else:
        assert exit_code in (ExitCode.ROLLED_BACK, ExitCode.ABORTED), context
        assert all(each - {"shared"} == {"old"} for each in in_use.values()), f"no way back: {context}"
        has_cause = exit_code == ExitCode.ABORTED and seen.done & {"abort", "share"}
        assert scenario.release != "good" or has_cause, f"a good release failed: {context}"


def check_clients(scenario: Scenario, seen: Observations, *, has_taken_over: bool) -> None:
    """Check that a good release fails no request, and that only its abort takes a client back."""
    allowed = ["old", "new"] if has_taken_over else ["old", "new", "old"]
    for client, responses in seen.responses.items():
        failed = {each for each in responses if each.status != 200}
        if scenario.release in ("failing", "rejecting"):
            # An ejection also moves clients, so the order is not checked.
            assert all(each.version != "old" for each in failed), f"{client} got {failed}: {scenario}"
            continue
        assert not failed, f"{client} got {failed}: {scenario}"
        met, remaining = [name for name, _ in groupby(each.version for each in responses)], iter(allowed)
        assert all(each in remaining for each in met), f"{client} met the versions {met}: {scenario}"
