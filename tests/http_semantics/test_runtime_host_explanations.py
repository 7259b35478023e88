"""How `lb explain` describes the routes of a site that accepts host names at runtime."""

import pytest

from lb.http.routes.route_explanation import explain_route
from lb.model import Route, runtime_pattern

SHOP, BLOG = runtime_pattern("shop"), runtime_pattern("blog")


@pytest.mark.parametrize(
    ("hosts", "host", "reason"),
    [
        ((SHOP,), SHOP, "one of the runtime hosts of site shop"),
        (("a.example", SHOP), "a.example", "host a.example"),
        (
            ("a.example", SHOP),
            "b.example",
            "the route requires host a.example or one of the runtime hosts of site shop, not b.example",
        ),
        (
            ("a.example",),
            BLOG,
            "the route requires host a.example, not one of the runtime hosts of site blog",
        ),
    ],
)
def test_the_placeholder_is_described_in_words(hosts: tuple[str, ...], host: str, reason: str) -> None:
    assert explain_route(Route("r", hosts=hosts), "web", host, "/", "GET", lambda _: []).reason == reason
