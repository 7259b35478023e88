"""Test write availability under partial partitions, in virtual time."""

import pytest

from lb.model import ElectionAlgorithm
from simulator import partial_partitions
from simulator.partial_partitions import NETWORKS
from simulator.plan import RULES
from simulator.scheduler import SECOND

GAP_SECONDS_MAX = 3.0


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("name", NETWORKS)
def test_writes_continue_under_a_partial_partition(
    name: str, rule: ElectionAlgorithm, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(partial_partitions, "BROKEN_FOR", 5 * SECOND)

    seen = NETWORKS[name](0, rule)

    if (name, rule) == ("constrained election", "raft"):
        assert seen.share == 0.0, "if this changes, update decision 29"
    else:
        assert seen.gap < GAP_SECONDS_MAX
        assert seen.leaders <= 1, "the leader does not change"
