"""The holders of a virtual address, and the alarms about them."""

import pytest

from lb.alarms.cluster_checks import cluster_findings
from lb.cluster.log.status import ClusterStatus
from lb.cluster.membership.virtual_addresses import find_holders, find_local_addresses

ADDRESS = "203.0.113.100"
YES, NO = {ADDRESS: True}, {ADDRESS: False}


@pytest.mark.parametrize(
    ("answers", "alarms"),
    [
        ({"a": YES, "b": NO, "c": {}}, []),
        ({"a": NO, "b": NO}, [("address-no-holder", "")]),
        ({"a": NO, "b": {}}, [("address-no-holder", "no answer from b")]),
        ({"a": YES, "b": NO, "c": YES}, [("address-several-holders", "held by a and c")]),
        ({"a": YES, "b": YES, "c": YES}, [("address-several-holders", "held by a, b and c")]),
    ],
)
def test_anything_but_one_holder_is_an_alarm(
    answers: dict[str, dict[str, bool]], alarms: list[tuple[str, str]]
) -> None:
    found = (find_holders(ADDRESS, answers),)
    status = ClusterStatus("id", "leader", "a", 1, 1, 1, 1, quorum=True, state="ok", virtual_addresses=found)
    assert [(each.name, each.detail) for each in cluster_findings(status, "a")] == alarms
    assert ("unicast_peers" in str([*cluster_findings(status, "a")])) is (len(found[0].holders) > 1)


def test_address_that_cannot_be_tested_is_unknown() -> None:
    assert find_local_addresses(["127.0.0.1", ADDRESS, "invalid"]) == {"127.0.0.1": True, ADDRESS: False}
