"""Which requests `login_limit` charges on a form's route, if their headers leave room for a body."""

import pytest

from harness.wire.cache import caching, install_builtin
from harness.wire.proxy import response
from http2.harness import connect


@pytest.mark.parametrize(
    ("method", "body", "second"), [(b"GET", b"", 200), (b"GET", b"pin=1", 429), (b"POST", b"", 429)]
)
def test_get_that_ends_with_an_empty_data_frame_is_free(method: bytes, body: bytes, second: int) -> None:
    with caching(response(b"form")) as (proxy, _):
        install_builtin(proxy, "login_limit", {"burst": 1, "rate": 1 / 60, "success": [302], "exempt": []})
        statuses = []
        with connect(proxy) as client:
            for _ in range(2):
                stream = client.send(method=method, end=False)
                client.h2.send_data(stream, body, end_stream=True)
                client.flush()
                statuses.append(client.wait(stream).status)

    assert statuses == [200, second]
