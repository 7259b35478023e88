"""A transient CA error costs a prompt retry at any step; a refusal is not retried."""

import json
import threading
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from certificates.test_acme_invalid_responses import (
    NAME,
    FaultyCa,
    RawResponse,
    answer,
    faulty_ca,
    order_request,
)
from lb.certificates.order import order
from lb.certificates.order import order_messages as msg
from lb.certificates.order.order import RetryingAcmeHttpClient, run_order
from lb.net.x509_builder import generate_key, key_to_pem

__all__ = ["faulty_ca"]

STEPS = ("/dir", "/nonce", "/account", "/order", "/authz", "/challenge", "/finalize", "/cert")


def problem(code: str) -> dict[str, str]:
    return {"type": f"urn:ietf:params:acme:error:{code}", "detail": "because"}


def dropped() -> RawResponse:
    raise ConnectionAbortedError


FAULTS: dict[str, Callable[[], RawResponse]] = {
    "500": lambda: answer(problem("serverInternal"), 500),
    "502 from a proxy": lambda: (502, {}, b"Bad Gateway"),
    "503 with other JSON": lambda: answer(["down"], 503),
    "overloaded": lambda: answer(problem("rateLimited"), 503),
    "short rate limit": lambda: answer(problem("rateLimited"), 429, **{"Retry-After": "0"}),
    "maintenance page": lambda: (200, {"Content-Type": "text/html", "Replay-Nonce": "!"}, b"<p>"),
    "dropped": dropped,
    "truncated": lambda: (200, {"Content-Length": "9", "Connection": "close"}, b"{"),
}


@pytest.fixture(autouse=True)
def _no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RetryingAcmeHttpClient, "delays", (0.0,) * len(RetryingAcmeHttpClient.delays))
    monkeypatch.setattr(order, "FINALIZE_DELAYS_S", (0.0,) * len(order.FINALIZE_DELAYS_S))


def require_a_challenge(ca: FaultyCa, error: str = "") -> None:
    """Have the authorization pending at first, then valid, or invalid with `error`."""
    challenge = {"type": "http-01", "url": f"{ca.url}/challenge", "token": "A" * 43}

    def authorization() -> RawResponse:
        status = "pending" if "/challenge" not in ca.asked else "invalid" if error else "valid"
        failed = {"error": problem(error)} if status == "invalid" else {}
        name = {"type": "dns", "value": NAME}
        return answer({"status": status, "identifier": name, "challenges": [challenge | failed]})

    ca.overrides["/authz"] = authorization
    ca.overrides["/challenge"] = lambda: answer(challenge, Link=f'<{ca.url}/authz>;rel="up"')


def fail_first(ca: FaultyCa, path: str, *faults: Callable[[], RawResponse]) -> None:
    """Respond to the first requests for `path` with `faults`, then as before."""
    left, usual = list(faults), ca.overrides.get(path)

    def respond() -> RawResponse:
        if len(left) == 1:
            del ca.overrides[path]
            ca.overrides |= {path: usual} if usual else {}
        return left.pop(0)()

    ca.overrides[path] = respond


@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_at_every_step_costs_no_order(faulty_ca: FaultyCa, fault: str) -> None:
    require_a_challenge(faulty_ca)
    for path in STEPS:
        fail_first(faulty_ca, path, FAULTS[fault])

    assert isinstance(run_order(order_request(faulty_ca)), msg.Issued)


def test_order_survives_many_bad_nonces_in_a_row(faulty_ca: FaultyCa) -> None:
    require_a_challenge(faulty_ca)
    for path in STEPS[2:]:
        fail_first(faulty_ca, path, *[partial(answer, problem("badNonce"), 400)] * 5)

    assert isinstance(run_order(order_request(faulty_ca)), msg.Issued)


def test_a_request_without_a_response_is_repeated(
    faulty_ca: FaultyCa, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(order, "REQUEST_TIMEOUT_S", 1)
    over = threading.Event()

    def silent() -> RawResponse:
        over.wait()
        return dropped()

    fail_first(faulty_ca, "/order", silent)
    try:
        assert isinstance(run_order(order_request(faulty_ca)), msg.Issued)
    finally:
        over.set()


def test_a_step_whose_response_was_lost_has_been_done(faulty_ca: FaultyCa) -> None:
    require_a_challenge(faulty_ca)
    fail_first(faulty_ca, "/challenge", dropped, lambda: answer(problem("malformed"), 400))

    assert isinstance(run_order(order_request(faulty_ca)), msg.Issued)


@pytest.mark.parametrize("wait", ["31536000", "9" * 30, "Fri, 31 Dec 9999 23:59:59 GMT"])
def test_a_huge_retry_after_does_not_stop_the_polling(
    faulty_ca: FaultyCa, monkeypatch: pytest.MonkeyPatch, wait: str
) -> None:
    monkeypatch.setattr(order, "POLL_MAX_S", 0)
    monkeypatch.setattr(order, "ORDER_TIMEOUT_S", 20)
    processing = json.loads(faulty_ca.say("/order", b"")[2]) | {"status": "processing"}
    headers = {"Location": f"{faulty_ca.url}/order", "Retry-After": wait}
    fail_first(faulty_ca, "/order", *[lambda: answer(processing, 201, **headers)] * 2)

    assert isinstance(run_order(order_request(faulty_ca)), msg.Issued)


@pytest.mark.parametrize(
    ("status", "code", "cause", "requests"),
    [
        (503, "serverInternal", "transient", 4),
        (404, "malformed", "transient", 4),
        (400, "rejectedIdentifier", "refused", 1),
    ],
)
def test_persistent_error_is_classified_and_retries_are_limited(
    faulty_ca: FaultyCa, status: int, code: str, cause: Any, requests: int
) -> None:
    faulty_ca.overrides["/order"] = lambda: answer(problem(code), status)

    assert run_order(order_request(faulty_ca)) == msg.OrderFailed(cause, f"because ({code})")
    assert faulty_ca.asked.count("/order") == requests


@pytest.mark.parametrize(("code", "cause"), [("connection", "refused"), ("serverInternal", "transient")])
def test_failed_validation_is_classified(faulty_ca: FaultyCa, code: str, cause: Any) -> None:
    require_a_challenge(faulty_ca, code)

    assert run_order(order_request(faulty_ca)) == msg.OrderFailed(cause, f"because ({code})")


@pytest.mark.parametrize("status", [400, 429, 500])
def test_order_goes_ahead_if_the_ca_refuses_a_key_change(faulty_ca: FaultyCa, status: int) -> None:
    directory = json.loads(faulty_ca.say("/dir", b"")[2]) | {"keyChange": f"{faulty_ca.url}/key"}
    faulty_ca.overrides["/dir"] = lambda: answer(directory)
    faulty_ca.overrides["/key"] = lambda: answer(problem("malformed"), status)
    known = partial(answer, {"status": "valid"}, Location=f"{faulty_ca.url}/account/0")
    fail_first(faulty_ca, "/account", known, partial(answer, problem("accountDoesNotExist"), 400))
    request = replace(order_request(faulty_ca), former_account_key=key_to_pem(generate_key()).decode())
    events = list[msg.Progress]()

    assert isinstance(run_order(request, events.append), msg.Issued)
    assert "/key" in faulty_ca.asked
    assert "cannot move the ACME account" in str(events)
