"""Plugins prefer and forbid whole backends, or single endpoints of one."""

import pytest

from harness.wire.plugin import proxy_with_hooks
from harness.wire.proxy import GET_CLOSE, Origin, response, response_script
from lb.model import Endpoint


@pytest.mark.parametrize(
    ("weight", "does", "expected"),
    [
        (1, 'req.prefer("web")', "ab"),
        (0, 'req.prefer("web")', "ab"),
        (1, "req.prefer(second)", "b"),
        (0, "req.prefer(second)", "b"),
        (1, 'req.prefer("web 10.9.9.9:1")', "abc"),
        (1, "req.forbid(first)", "bc"),
        (1, 'req.prefer("web"); req.forbid(first)', "b"),
        (1, 'req.prefer(second); req.forbid("web")', "c"),
    ],
)
def test_which_endpoints_get_the_requests(weight: int, does: str, expected: str) -> None:
    hooks = f"""
    def on_request(self, req):
        first, second = [each for each in req.endpoints if each.startswith("web ")]
        {does}
    def on_response(self, req, res):
        res.headers.set("X-From", res.endpoint)
    """
    with (
        Origin(response_script(response(b"a"))) as a,
        Origin(response_script(response(b"b"))) as b,
        Origin(response_script(response(b"c"))) as c,
    ):
        endpoints = [Endpoint("web", each.address, weight, host="web.test") for each in (a, b)]
        with proxy_with_hooks([*endpoints, Endpoint("other", c.address)], {"one": hooks}) as proxy:
            got = [proxy.talk(GET_CLOSE).decode() for _ in range(30)]

    names = {"a": f"web {a.address}", "b": f"web {b.address}", "c": "other"}
    assert {each[-1] for each in got} == set(expected)
    assert all(f"X-From: {names[each[-1]]}\r\n" in each for each in got)
