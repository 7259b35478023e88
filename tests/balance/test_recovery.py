"""Once a backend works again, it gets requests within the documented time, whatever is still open."""

from dataclasses import replace

import pytest
from balancing.scenarios import FOREVER

from balance.recovery import lateness
from balance.situations import FAULT_AT, Outage, generate_outage
from lb.balance import POLICIES
from lb.proxy.backends.endpoint import LiveEndpoint

pytestmark = [pytest.mark.slow, pytest.mark.pure_only("replaces the connection pools")]

OVERLAP = Outage(
    (64, 64), load=0.003, mean=0.05, workers=2, symptom="500", other_symptom="500", faulty=2, survivors=40
)
ONCE_LATE = {
    "overlap": OVERLAP,
    "trials get 429": replace(OVERLAP, aftermath="429"),
    "trials lose their client": replace(OVERLAP, aftermath="clients leave"),
    "trials never end": replace(OVERLAP, aftermath="endless calls"),
    "the broken backend has no streams": replace(
        OVERLAP,
        symptom="404",
        other_symptom="404",
        ends=80,
        other_period=(FAULT_AT, FOREVER),
        survivors=200,
        others_restart=True,
    ),
}
OUTAGES = ONCE_LATE | {str(number): generate_outage(number) for number in range(8)}


@pytest.mark.heavy
@pytest.mark.parametrize("balance", POLICIES)
@pytest.mark.parametrize("name", OUTAGES)
def test_recovered_backend_returns_in_time(name: str, balance: str) -> None:
    assert not lateness(OUTAGES[name], balance)


def test_trial_that_outlives_its_attempt_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LiveEndpoint, "end_trial", lambda *_: None)
    monkeypatch.setattr("lb.proxy.backends.endpoint.TRIAL_WAIT_S_MAX", FOREVER)

    assert lateness(OVERLAP, "auto") == "it stays ejected"
