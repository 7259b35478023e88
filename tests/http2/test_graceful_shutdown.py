"""The steps of a graceful shutdown, without a connection. test_goaway.py tests them with real clients."""

import pytest

from lb.http2.graceful_shutdown import PYTHON_H2_SETTINGS, GracefulShutdown, ShutdownAction

WAIT, CLOSE = ShutdownAction.WAIT, ShutdownAction.CLOSE
HOLD, START = ShutdownAction.HOLD_REQUESTS, ShutdownAction.START_REQUESTS
NOTICE, FINAL = ShutdownAction.SEND_NOTICE, ShutdownAction.SEND_FINAL_GOAWAY
STARTED_AT = 1003.0
FRAGILE = dict(PYTHON_H2_SETTINGS)

Step = tuple[float, int, ShutdownAction]  # The seconds since the start, the open streams, and the action.

# The client's settings, and the steps.
CASES: dict[str, tuple[dict[int, int], list[Step]]] = {
    "an idle client": ({}, [(0, 0, NOTICE), (0.75, 0, WAIT), (1, 0, CLOSE)]),
    "the notice uses a moment without streams": (
        {},
        [(0, 1, WAIT), (0.5, 0, NOTICE), (1.25, 0, WAIT), (1.5, 0, CLOSE)],
    ),
    "a request that crosses the notice may finish": ({}, [(0, 0, NOTICE), (1, 1, WAIT), (5, 0, CLOSE)]),
    "a busy client": (
        {},
        [(0.75, 3, WAIT), (1, 3, NOTICE), (10.75, 3, WAIT), (11, 3, FINAL), (12, 0, CLOSE)],
    ),
    "an idle fragile client": (FRAGILE, [(0, 0, HOLD), (5, 0, HOLD)]),
    "a busy fragile client is held at intervals": (
        FRAGILE,
        [(0, 1, HOLD), (1.75, 1, HOLD), (2, 1, START), (9.75, 1, START), (10, 1, HOLD), (12, 1, START)],
    ),
    "a fragile client is held as soon as it is idle": (FRAGILE, [(3, 1, START), (4, 0, HOLD)]),
    "a fragile client is finally treated like the others": (
        FRAGILE,
        [(44.75, 0, HOLD), (45, 1, NOTICE), (46, 1, WAIT), (55, 1, FINAL)],
    ),
    "further settings do not hide a fragile client": ({**FRAGILE, 3: 100}, [(0, 0, HOLD)]),
    "a client with another window is not fragile": ({**FRAGILE, 4: 1 << 20}, [(0, 0, NOTICE)]),
}


@pytest.mark.parametrize(("settings", "steps"), CASES.values(), ids=list(CASES))
def test_actions(settings: dict[int, int], steps: list[Step]) -> None:
    shutdown = GracefulShutdown()
    shutdown.identify_client(settings)
    shutdown.start(STARTED_AT)
    actions = []

    for elapsed, open_streams, expected in steps:
        actions.append(shutdown.advance(STARTED_AT + elapsed, open_streams, unstarted=open_streams))

        assert actions[-1] is expected, f"after {elapsed} s"
        assert shutdown.holds_requests == (expected is HOLD)
        assert shutdown.has_sent_notice == (NOTICE in actions)


def test_fragile_client_gets_no_goaway_during_a_long_transfer_until_it_sends_another_request() -> None:
    shutdown = GracefulShutdown()
    shutdown.identify_client(FRAGILE)
    shutdown.start(STARTED_AT)

    assert shutdown.advance(STARTED_AT + 3600, 1, unstarted=0) is HOLD
    assert shutdown.advance(STARTED_AT + 3601, 2, unstarted=1) is NOTICE
    assert shutdown.advance(STARTED_AT + 3602, 2, unstarted=0) is WAIT
