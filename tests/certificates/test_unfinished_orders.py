"""An order that outlasts one attempt delivers its certificate to a later one."""

import json
from dataclasses import replace

import pytest

from certificates.test_acme_invalid_responses import NAME, FaultyCa, answer, faulty_ca, order_request
from certificates.test_acme_retries import fail_first, problem
from lb.certificates.order import order
from lb.certificates.order import order_messages as msg
from lb.certificates.order.order import RetryingAcmeHttpClient, run_order
from lb.certificates.order.order_process import OrderProcess, TransientError
from lb.certificates.order.unfinished_orders import UNFINISHED_MAX, UNFINISHED_S_MAX, UnfinishedOrders

__all__ = ["faulty_ca"]

REQUEST = msg.OrderRequest("shop.example", "key", "https://ca.example/dir")
ORDER = msg.Unfinished("https://ca.example/order/1", "its key")


def set_status(ca: FaultyCa, status: str) -> None:
    """Give the order its own URL, which reports this status."""
    body = json.loads(ca.say("/order", b"")[2])
    ca.overrides["/order"] = lambda: answer(body | {"status": "ready"}, 201, Location=f"{ca.url}/order/1")
    ca.overrides["/order/1"] = lambda: answer(body | {"status": status})


@pytest.fixture
def second_attempt(faulty_ca: FaultyCa, monkeypatch: pytest.MonkeyPatch) -> msg.OrderRequest:
    """Let a first attempt time out after its finalisation, and return the request that follows it."""
    monkeypatch.setattr(RetryingAcmeHttpClient, "delays", (0.0,))
    set_status(faulty_ca, "processing")
    request, events = order_request(faulty_ca), list[msg.Progress]()
    with monkeypatch.context() as patched:
        patched.setattr(order.AcmeClient, "poll_finalization", time_out)
        assert run_order(request, events.append).cause == "transient"
    [unfinished] = events
    faulty_ca.asked.clear()
    return replace(request, unfinished=unfinished)


def time_out(*_: object) -> None:
    raise order.errors.TimeoutError


def test_later_attempts_wait_for_the_same_order(
    faulty_ca: FaultyCa, second_attempt: msg.OrderRequest
) -> None:
    assert run_order(second_attempt) == msg.OrderFailed("transient", "the CA is still working on the order")
    faulty_ca.overrides["/order/1"] = lambda: answer(problem("serverInternal"), 500)
    assert run_order(second_attempt).cause == "transient"

    set_status(faulty_ca, "valid")
    assert run_order(second_attempt).pem.endswith(second_attempt.unfinished.key)
    assert not {"/order", "/finalize"} & set(faulty_ca.asked)


def test_order_that_was_validated_late_is_finalised(
    faulty_ca: FaultyCa, second_attempt: msg.OrderRequest
) -> None:
    set_status(faulty_ca, "valid")
    fail_first(faulty_ca, "/order/1", faulty_ca.overrides["/order"])

    assert isinstance(run_order(second_attempt), msg.Issued)
    assert (faulty_ca.asked.count("/order"), faulty_ca.asked.count("/finalize")) == (0, 1)


@pytest.mark.parametrize(
    ("body", "status"),
    [({"status": "invalid"}, 200), (problem("malformed"), 404), (problem("unauthorized"), 403)],
)
def test_failed_order_is_replaced(
    faulty_ca: FaultyCa, second_attempt: msg.OrderRequest, body: object, status: int
) -> None:
    del faulty_ca.overrides["/order"]
    faulty_ca.overrides["/order/1"] = lambda: answer(body, status)

    assert not run_order(second_attempt).pem.endswith(second_attempt.unfinished.key)


def set_challenge(ca: FaultyCa, status: str, error: str = "") -> None:
    """Keep the authorization pending, with a challenge that has this status and error code."""
    challenge = {"type": "http-01", "url": f"{ca.url}/challenge", "token": "A" * 43, "status": status}
    challenge |= {"error": problem(error)} if error else {}
    body = {"status": "pending", "identifier": {"type": "dns", "value": NAME}, "challenges": [challenge]}
    ca.overrides["/authz"] = lambda: answer(body)
    ca.overrides["/challenge"] = lambda: answer(challenge, Link=f'<{ca.url}/authz>;rel="up"')


@pytest.mark.parametrize(
    ("status", "expected"),
    [
        ("pending", msg.OrderFailed("refused", "because (connection)")),
        ("processing", msg.OrderFailed("transient", "the CA did not complete the order within 0 s")),
    ],
)
def test_a_challenge_with_an_error_is_awaited_only_if_the_ca_retries_it(
    faulty_ca: FaultyCa, monkeypatch: pytest.MonkeyPatch, status: str, expected: msg.OrderFailed
) -> None:
    monkeypatch.setattr(order, "ORDER_TIMEOUT_S", 0)
    set_challenge(faulty_ca, status, "connection")

    assert run_order(order_request(faulty_ca)) == expected


@pytest.mark.parametrize(
    ("status", "error", "requests"),
    [
        ("pending", "connection", ["/order", "/challenge"]),
        ("pending", "serverInternal", ["/order", "/challenge"]),
        ("pending", "", ["/challenge"]),
        ("processing", "connection", []),
    ],
)
def test_a_pending_order_is_kept_only_with_a_validation_in_progress(
    faulty_ca: FaultyCa, second_attempt: msg.OrderRequest, status: str, error: str, requests: list[str]
) -> None:
    set_status(faulty_ca, "pending")
    set_challenge(faulty_ca, status, error)

    run_order(second_attempt)

    assert [each for each in faulty_ca.asked if each in ("/order", "/challenge")] == requests


@pytest.mark.slow
async def test_controller_passes_the_order_to_the_next_attempt(faulty_ca: FaultyCa) -> None:
    orders, request = OrderProcess(), order_request(faulty_ca)
    set_status(faulty_ca, "valid")
    fail_first(
        faulty_ca, "/order/1", lambda: answer({"status": "invalid", "error": problem("serverInternal")})
    )
    try:
        with pytest.raises(TransientError):
            await orders.run(request)
        assert orders.has_unfinished(request)

        assert isinstance(await orders.run(request), msg.Issued)
        assert faulty_ca.asked.count("/order") == 1
        assert not orders.has_unfinished(request)
    finally:
        await orders.close()


@pytest.mark.parametrize(
    ("change", "age_s", "expected"),
    [
        ({"email": "ops@example.com"}, UNFINISHED_S_MAX - 1, ORDER),
        ({}, UNFINISHED_S_MAX, None),
        ({"name": "blog.example"}, 0, None),
        ({"directory": "https://other.example/dir"}, 0, None),
        ({"account_key": "another"}, 0, None),
        ({"profile": "shortlived"}, 0, None),
    ],
)
def test_only_a_recent_order_with_the_same_settings_is_continued(
    change: dict[str, str], age_s: float, expected: object
) -> None:
    orders = UnfinishedOrders()
    orders.add(REQUEST, ORDER, 0.0)

    assert orders.find(replace(REQUEST, **change), age_s) == expected


def test_oldest_order_is_forgotten_at_the_limit() -> None:
    orders = UnfinishedOrders()
    requests = [replace(REQUEST, name=f"{number}.example") for number in range(UNFINISHED_MAX + 1)]
    for each in requests:
        orders.add(each, ORDER, 0.0)

    assert [orders.find(each, 0.0) for each in requests[:2]] == [None, ORDER]
