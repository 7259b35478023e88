"""A listener's `limits.concurrent_streams`."""

from dataclasses import replace

import pytest

from harness.wire.proxy import LISTENER, Proxy
from http2.harness import connect
from lb.http2.codes import ErrorCode
from lb.model import ListenerLimits, Respond, Route


@pytest.mark.parametrize("limit", [2, 300])
def test_limit_is_advertised_and_enforced(limit: int) -> None:
    listener = replace(LISTENER, limits=ListenerLimits(concurrent_streams=limit))
    with (
        Proxy([], listener=listener, routes=[Route("all", respond=Respond(200))]) as proxy,
        connect(proxy) as client,
    ):
        client.corked = True  # All requests arrive together, before the client has read the limit.
        streams = [client.send(method=b"POST", end=False) for _ in range(limit + 1)]
        client.corked = False
        client.flush()

        assert client.wait(streams[-1]).reset == ErrorCode.REFUSED_STREAM
        assert {client.wait(stream).status for stream in streams[:-1]} == {200}
        assert client.h2.remote_settings.max_concurrent_streams == limit
