"""The rules for affinity, backups and retries that `test_affinity_model.py` does not reach."""

import re
from collections import Counter
from dataclasses import replace
from time import monotonic

import pytest

from harness.wire.held_requests import HeldSite, cookie_in, held_site
from harness.wire.proxy import until
from lb.balance.outlier import Ejection
from lb.balance.retry import RETRIES_MIN
from lb.model import Retries, Upstream, UpstreamLimits, UpstreamTimeouts

LIMITS = UpstreamLimits(requests_per_backend=1, queue=4, queue_timeout=600.0)
LIMITED = Upstream("app", limits=LIMITS, retries=Retries(statuses=(500,)))
HASHED = Upstream("app", balance="hash", hash_by="query:doc")


def backend_of(site: HeldSite, target: str) -> str:
    request = site.send(target=target)
    site.answer(request)
    return request.backends


def eject_until_now(site: HeldSite, name: str) -> None:
    ejection = Ejection(0.0, monotonic(), 1, "connect", 0)
    site.proxy.call(lambda: site.upstream.set_ejections({site.endpoints[name].id: ejection}))
    site.proxy.await_ticks(2)


def test_a_client_of_a_dead_backend_waits_for_a_regular_one_and_stays_there() -> None:
    with held_site("abz", LIMITED) as site:
        holder = site.send(site.cookies["b"])
        site.origins["a"].close()
        moved = site.send(site.cookies["a"], method="POST")
        assert moved.backends == ""

        site.answer(holder)
        site.answer(moved)

        assert cookie_in(moved.response_head()) == site.cookies["b"]


def test_a_hung_backend_leaves_room_in_the_queue_for_the_others() -> None:
    with held_site("ab", LIMITED) as site:
        *_, refused = [site.send(site.cookies["a"]) for _ in range(LIMITS.queue + 2)]
        assert refused.response_head().startswith("HTTP/1.1 503")

        first, second = site.send(site.cookies["b"]), site.send(site.cookies["b"])
        site.answer(first)

        assert second.backends == "b"


def test_a_pipelined_request_does_not_take_the_place_that_it_frees() -> None:
    with held_site("a", LIMITED) as site:
        holder, waiter = site.send(), site.send()
        holder.sock.sendall(b"GET /late HTTP/1.1\r\nHost: a\r\n\r\n")
        site.proxy.await_ticks(1)
        site.answer(holder)

        assert waiter.backends == "a"
        assert not any(b"/late" in each for each in site.origins["a"].requests)


def test_a_response_is_passed_on_if_its_retry_cannot_wait() -> None:
    with held_site("ab", replace(LIMITED, limits=replace(LIMITS, queue=0))) as site:
        request, _ = site.send(), site.send()
        site.answer(request, 500)

        assert request.response_head().startswith("HTTP/1.1 500")


@pytest.mark.parametrize(("returned", "then"), [(b"old", "a"), (b"new", "b")])
def test_a_retry_moves_no_session_that_a_header_identifies(returned: bytes, then: str) -> None:
    with held_site("ab", LIMITED) as site:
        request = site.send(f"Mcp-Session-Id: old.lb-{site.cookies['a'].partition('=')[2]}")
        site.answer(request, 500)
        site.answer(request, 200, b"Mcp-Session-Id: " + returned)
        [header] = re.findall(r"(?i)mcp-session-id: \S+", request.response_head())

        assert (request.backends, site.send(header).backends) == ("ab", then)


def test_a_websocket_handshake_sets_the_cookie() -> None:
    with held_site("ab", LIMITED) as site:
        request = site.send("Connection: upgrade", "Upgrade: websocket")
        assert request.connection is not None
        request.connection.send(b"HTTP/1.1 101 X\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n")

        assert cookie_in(request.response_head()) == site.cookies[request.backends]


def test_a_client_of_a_backup_makes_the_trial_request_that_brings_it_back() -> None:
    with held_site("az", LIMITED) as site:
        eject_until_now(site, "a")

        assert site.send(site.cookies["z"]).backends == "a"


def test_a_backup_gets_no_trial_request_while_a_regular_backend_serves() -> None:
    with held_site("az", LIMITED) as site:
        eject_until_now(site, "z")

        assert site.send().backends == "a"


def test_a_trial_request_has_a_key_of_the_ejected_backend() -> None:
    with held_site("ab", HASHED) as site:
        targets = {backend_of(site, f"/?doc={number}"): f"/?doc={number}" for number in range(10)}
        eject_until_now(site, "a")

        assert [backend_of(site, targets[name]) for name in "ba"] == ["b", "a"]


def test_a_query_parameter_is_hashed_however_it_is_encoded() -> None:
    spellings = (
        "/?doc=http://x/{}",
        "/ws?a=1&doc=http%3A%2F%2Fx%2F{}&b",
        "/?mydoc=1&doc=http%3a//x/{}&doc=2",
    )
    with held_site("abc", HASHED) as site:
        reached = [{backend_of(site, each.format(number)) for each in spellings} for number in range(8)]

    assert all(len(backends) == 1 for backends in reached)
    assert len(set().union(*reached)) > 1


@pytest.mark.parametrize(
    ("factor", "limit", "expected"), [(0.0, 0, [8]), (1.25, 0, [3, 5]), (1.0, 0, [4, 4]), (10.0, 6, [2, 6])]
)
def test_the_load_bound_spreads_a_hot_key(factor: float, limit: int, expected: list[int]) -> None:
    limits = UpstreamLimits(requests_per_backend=limit)
    with held_site("abz", replace(HASHED, hash_load_factor=factor, limits=limits)) as site:
        requests = [site.send(target="/?doc=hot") for _ in range(8)]
        assert sorted(Counter(each.backends for each in requests).values()) == expected

        for request in requests:
            site.answer(request)

        assert backend_of(site, "/?doc=hot") == requests[0].backends


def let_time_out(site: HeldSite, name: str) -> None:
    """Shorten the response timeout of one backend."""
    policy = replace(site.upstream.policy, timeouts=UpstreamTimeouts(response_header=0.01))
    site.proxy.call(lambda: site.upstream.endpoints_named({name})[0].pool.configure(policy))


def test_timeouts_are_retried_within_the_budget_and_keep_the_cookie() -> None:
    with held_site("ab", Upstream("app", retries=Retries(timed_out=True))) as site:
        let_time_out(site, "a")
        requests = [site.send(site.cookies["a"]) for _ in range(RETRIES_MIN + 2)]
        until(lambda: site.upstream.active == RETRIES_MIN, "the others have failed")
        until(lambda: sum(each.backends == "ab" for each in requests) == RETRIES_MIN, "the retries")
        site.settle()
        for request in requests:
            if request.connection:
                site.answer(request)
        heads = [each.response_head() for each in requests]

    assert Counter(head.split()[1] for head in heads) == {"200": RETRIES_MIN, "504": 2}
    assert not any(map(cookie_in, heads))


@pytest.mark.parametrize(
    ("names", "method", "retries"),
    [
        ("ab", "GET", Retries()),
        ("ab", "POST", Retries(timed_out=True, non_idempotent=True)),
        ("a", "GET", Retries(timed_out=True)),
    ],
)
def test_timeouts_that_are_not_retried(names: str, method: str, retries: Retries) -> None:
    with held_site(names, Upstream("app", retries=retries)) as site:
        let_time_out(site, "a")
        request = site.send(site.cookies["a"], method=method)

        assert request.response_head().startswith("HTTP/1.1 504")
        assert until(lambda: request.backends) == "a"
