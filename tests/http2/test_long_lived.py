"""Which slow responses are exempt from timeouts, for each client and backend protocol."""

import threading

import pytest

from harness.wire.peers import ProtocolPair, ReceivedRequest, pairs
from harness.wire.proxy import DEADLINE_S
from lb.model import Upstream, UpstreamTimeouts


@pairs
@pytest.mark.parametrize(
    ("path", "accept", "kind", "begins", "whole"),
    [
        (b"/v1/responses", b"application/json", b"application/json", False, True),
        (b"/", b"text/event-stream", b"text/event-stream", False, True),
        (b"/", b"*/*", b"application/json", False, False),
        (b"/", b"*/*", b"application/x-ndjson", True, True),
        (b"/", b"*/*", b"application/octet-stream", True, False),
    ],
    ids=["a model", "events", "a page", "messages", "a download"],
)
def test_only_streaming_and_model_responses_may_be_idle(
    ends: ProtocolPair, path: bytes, accept: bytes, kind: bytes, begins: bool, whole: bool
) -> None:
    """With `begins`, the backend pauses within the body; otherwise, before the headers."""
    thinks, go = threading.Event(), threading.Event()

    def think() -> None:
        thinks.set()
        go.wait(DEADLINE_S)

    def handle(request: ReceivedRequest) -> None:
        if not begins:
            think()
        request.begin(200, (b"content-type", kind))
        request.write(b"one")
        if begins:
            think()
        request.write(b"two")
        request.finish()

    late = Upstream("app", timeouts=UpstreamTimeouts(connect=30.0, response_header=0.1, stall=0.1))
    with ends.run_proxy(handle, upstream=late) as between, between.client() as client:
        length = (b"content-length", b"2")
        stream = client.send(path, (b"accept", accept), length, method=b"POST", body=b"{}")
        assert thinks.wait(DEADLINE_S)
        between.proxy.await_ticks(3)  # Each tick exceeds both timeouts.
        go.set()
        response = client.wait(stream)
        assert response.body.endswith(b"two") is whole
        assert begins or (response.status == 504) is not whole
        failures = between.proxy.failure_runs()[0]
        assert failures == (0 if whole else 1), "a late reply counts as a failure"
