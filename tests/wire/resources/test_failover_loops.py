"""Upstreams that are each other's `failover`."""

from contextlib import ExitStack
from dataclasses import replace

from harness.wire.cache import ask, body
from harness.wire.proxy import Connection, Origin, Proxy, response, response_script
from lb.model import Endpoint, Health, Retries, Upstream

RETRIES = Retries(statuses=(503,))
LOOP = (
    Upstream("app", checked=True, retries=RETRIES, later_tiers=("west",)),
    Upstream("west", checked=True, retries=RETRIES, later_tiers=("app",)),
)


def start_loop(stack: ExitStack, status: bytes) -> tuple[Proxy, list[str]]:
    """Return a worker with two pools that respond with `status`, and the pools that get requests."""
    asked: list[str] = []

    def endpoint_of(name: str) -> Endpoint:
        script = response_script(response(name.encode(), b"Connection: close", status=status))

        def note_and_respond(connection: Connection, number: int) -> None:
            asked.append(name)
            script(connection, number)

        return Endpoint(name, stack.enter_context(Origin(note_and_respond)).address)

    endpoints = {each.name: (endpoint_of(each.name),) for each in LOOP}
    health = {name: {each.id: Health.HEALTHY} for name, (each,) in endpoints.items()}
    proxy = Proxy([], log="/dev/null")
    proxy._plans = replace(proxy._plans, upstreams=LOOP)
    stack.enter_context(proxy)
    proxy.call(lambda: proxy.server.config.install(None, endpoints, health, None, {}))
    return proxy, asked


def test_a_request_that_fails_everywhere_visits_each_upstream_once() -> None:
    with ExitStack() as stack:
        proxy, asked = start_loop(stack, b"503 Service Unavailable")

        assert body(ask(proxy, "/")) == b"west"
        assert asked == ["app", "west"]


def test_the_upstreams_of_a_removed_loop_do_not_keep_each_other_alive() -> None:
    with ExitStack() as stack:
        proxy, _ = start_loop(stack, b"200 OK")
        removed = list(proxy.server.config.upstreams.values())
        assert all(each.later_tiers for each in removed)

        listeners = tuple(replace(each, upstream="other") for each in proxy._plans.listeners)
        plans = replace(proxy._plans, listeners=listeners, upstreams=(Upstream("other"),))
        proxy.call(lambda: proxy.server.config.install(plans, {"other": ()}, {}, None, {}))

        assert not any(each.later_tiers for each in removed)
