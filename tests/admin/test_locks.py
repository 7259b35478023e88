"""Locks through the admin API: acquiring, queueing, renewing and releasing."""

import http.client
import json
import threading
from dataclasses import replace
from typing import Any

import pytest

from harness.admin_api import AdminHarness, AdminResponse
from harness.waiting import until
from lb.cluster.membership.calls import RenewLock
from lb.registry.idempotency import IdempotencyCache
from lb.registry.locks import AcquireLock, EndLocks, acme_lock_name
from lb.registry.values import Actor

pytestmark = pytest.mark.core

LOCK = "/v1/locks/nightly"
WAIT_TIMEOUT_S = 60.0


def take(admin_api: AdminHarness, owner: str, query: str = "", **headers: Any) -> AdminResponse:
    return admin_api.ask("PUT", LOCK + query, {"owner": owner, "ttl": "30s"}, **headers)


class Waiter:
    """A client that waits for a lock in a thread; `leave` closes its connection."""

    def __init__(
        self, admin_api: AdminHarness, owner: str, wait: str = "20s", key: str = "", *, stands: bool = False
    ) -> None:
        self.answer: dict[str, Any] = {}
        self.status = 0
        self._connection = http.client.HTTPConnection("127.0.0.1", admin_api.port, timeout=WAIT_TIMEOUT_S)
        before = len(waiting(admin_api))
        body = json.dumps({"owner": owner, "ttl": "30s"})
        headers = {"Content-Type": "application/json"} | ({"Idempotency-Key": key} if key else {})
        self._connection.request("PUT", f"{LOCK}?wait={wait}", body, headers)
        if stands:  # Already queued under the same key.
            until(lambda: admin_api.run(waits_of(admin_api)) > before)
        else:
            until(lambda: len(waiting(admin_api)) > before)
        self._thread = threading.Thread(target=self._read)

    def _read(self) -> None:
        response = self._connection.getresponse()
        self.status, self.answer = response.status, json.loads(response.read())
        self._connection.close()

    def wait(self) -> dict[str, Any]:
        self._thread.start()
        self._thread.join(WAIT_TIMEOUT_S)
        return self.answer

    def leave(self) -> None:
        self._connection.close()


def waiting(admin_api: AdminHarness) -> list[str]:
    lock = admin_api.instance.store.registry.locks.get("nightly")
    return [each.owner for each in lock.waiting] if lock else []


def test_acme_lock_cannot_be_acquired_through_the_api(admin_api: AdminHarness) -> None:
    """Its holder could block certificate renewal on all members. Operators may still break it."""
    path = f"/v1/locks/{acme_lock_name('shop.example')}"
    for asked in (
        admin_api.ask("PUT", path, {"owner": "me", "ttl": "24h"}),
        admin_api.ask("PUT", path, {"token": 7}),
        admin_api.ask("DELETE", f"{path}?token=7"),
    ):
        assert (asked.status, asked.plain["code"]) == (403, "insufficient-role")
    assert admin_api.ask("POST", f"{path}/break").status == 404
    assert admin_api.ask("PUT", "/v1/locks/acme-nightly", {"owner": "me"}).status == 201


def test_lock_is_acquired_shown_renewed_and_released(admin_api: AdminHarness) -> None:
    taken = take(admin_api, "backup on db1")
    assert taken.status == 201
    token = taken.plain["token"]
    assert token == admin_api.instance.store.registry.revision
    assert admin_api.get(LOCK).plain == taken.plain
    assert [each["owner"] for each in admin_api.get("/v1/locks").plain["locks"]] == ["backup on db1"]

    renewed = admin_api.ask("PUT", LOCK, {"token": float(token)})  # Lua sends numbers as floats.
    assert (renewed.status, renewed.plain["token"]) == (200, token)
    assert ("renew-lock", "nightly", token) in admin_api.instance.cluster.called

    assert admin_api.ask("DELETE", f"{LOCK}?token={token}").status == 200
    assert admin_api.get(LOCK).code == "not-found"


def test_second_caller_learns_the_lock_holder(admin_api: AdminHarness) -> None:
    token = take(admin_api, "one").plain["token"]

    response = take(admin_api, "two")

    assert (response.status, response.code) == (409, "lock-held")
    assert response.plain["holder"]["owner"] == "one"
    assert response.plain["holder"]["token"] == token


def test_a_token_that_is_too_large_for_the_leader_is_rejected(admin_api: AdminHarness) -> None:
    assert admin_api.ask("PUT", LOCK, {"token": 1e30}).code == "bad-request"


def test_an_old_token_neither_renews_nor_releases(admin_api: AdminHarness) -> None:
    old = take(admin_api, "one").plain["token"]
    assert admin_api.ask("POST", LOCK + "/break").status == 200
    take(admin_api, "two")

    assert admin_api.ask("PUT", LOCK, {"token": old}).code == "lock-lost"
    refused = admin_api.ask("DELETE", f"{LOCK}?token={old}")
    assert refused.code == "lock-lost"
    assert refused.plain["holder"]["owner"] == "two"
    assert admin_api.get(LOCK).plain["owner"] == "two"


def test_waiters_are_served_in_order(admin_api: AdminHarness) -> None:
    token = take(admin_api, "first").plain["token"]
    waiters = [Waiter(admin_api, "second"), Waiter(admin_api, "third")]
    for name, waiter in zip(("second", "third"), waiters, strict=True):
        admin_api.ask("DELETE", f"{LOCK}?token={token}")
        response = waiter.wait()
        assert (waiter.status, response["owner"]) == (201, name)
        assert response["token"] > token
        token = response["token"]
        assert ("renew-lock", "nightly", token) in admin_api.instance.cluster.called, "asked after the wait"


def test_disconnected_waiter_leaves_the_queue(admin_api: AdminHarness) -> None:
    token = take(admin_api, "first").plain["token"]
    gone, stays = Waiter(admin_api, "gone"), Waiter(admin_api, "stays")

    gone.leave()

    until(lambda: waiting(admin_api) == ["stays"])
    admin_api.ask("DELETE", f"{LOCK}?token={token}")
    assert stays.wait()["owner"] == "stays"


def test_retried_request_survives_the_close_of_its_first_connection(admin_api: AdminHarness) -> None:
    """The client reconnects before the server notices the lost connection."""
    token = take(admin_api, "first").plain["token"]
    lost = Waiter(admin_api, "second", key="k")
    again = Waiter(admin_api, "second", key="k", stands=True)

    lost.leave()
    until(lambda: admin_api.run(waits_of(admin_api)) == 1)
    admin_api.ask("DELETE", f"{LOCK}?token={token}")

    assert again.wait()["owner"] == "second"
    assert admin_api.get(LOCK).plain["token"] == again.answer["token"]


async def waits_of(admin_api: AdminHarness) -> int:
    return sum(len(waits) for waits in admin_api.admin._locks._waiters.values())


def test_wait_times_out(admin_api: AdminHarness) -> None:
    take(admin_api, "first")

    response = take(admin_api, "second", "?wait=50ms")

    assert (response.status, response.code) == (409, "lock-held")
    assert response.plain["holder"]["owner"] == "first"
    assert waiting(admin_api) == []


def test_waiter_that_missed_its_turn_requeues_for_the_remaining_time(admin_api: AdminHarness) -> None:
    """The machine may have been paused while the lock was granted and then lost."""
    token = take(admin_api, "first").plain["token"]
    waiter = Waiter(admin_api, "second", "10s")
    request = admin_api.instance.store.registry.locks["nightly"].waiting[0].request
    renew = admin_api.instance.cluster.call_leader

    missed: list[int] = []

    async def ends_first(call: RenewLock) -> None:
        missed.append(call.token)
        await admin_api.instance.store.propose(EndLocks(requests=(("nightly", request),), at=1.0))
        await renew(call)

    admin_api.instance.cluster.call_leader = ends_first  # type: ignore[assignment]
    admin_api.ask("DELETE", f"{LOCK}?token={token}")

    response = waiter.wait()
    assert (waiter.status, response["owner"]) == (201, "second")
    assert response["token"] == admin_api.get(LOCK).plain["token"] > missed[0]


def test_queued_client_retrying_without_a_wait_is_rejected(admin_api: AdminHarness) -> None:
    for owner in ("first", "second"):
        taken = AcquireLock(
            lock="nightly",
            owner=owner,
            ttl=30.0,
            wait=60.0,
            by=Actor(member="a"),
            at=1.0,
            idempotency_key=owner,
        )
        assert admin_api.propose(taken).refusal is None
    store = admin_api.instance.memory_store
    # As if many later writes had evicted the cached reply.
    store.registry = replace(store.registry, idempotency_results=IdempotencyCache())

    assert take(admin_api, "second", Idempotency_Key="second").code == "lock-held"


def test_repeated_request_reflects_the_current_lock_state(admin_api: AdminHarness) -> None:
    first = take(admin_api, "one", Idempotency_Key="k")
    again = take(admin_api, "one", Idempotency_Key="k")
    assert (again.status, again.plain["token"]) == (201, first.plain["token"])
    assert ("renew-lock", "nightly", first.plain["token"]) in admin_api.instance.cluster.called

    admin_api.ask("DELETE", f"{LOCK}?token={first.plain['token']}")

    assert take(admin_api, "one", Idempotency_Key="k").code == "lock-lost"


@pytest.mark.parametrize(
    ("path", "body", "message"),
    [
        ("/v1/locks/" + "n" * 10_000, {"owner": "a"}, "valid lock name"),
        (LOCK, {"ttl": "30s"}, "owner"),
        (LOCK, {"owner": "a", "ttl": "0"}, "ttl"),
        (LOCK, {"owner": "a", "ttl": "365d"}, "ttl"),
        (LOCK, {"owner": "a", "ttl": 30}, "no unit"),
        (LOCK, {"owner": "a", "tll": "30s"}, "tll"),
        (LOCK, {"token": "x"}, "token"),
        (LOCK + "?wait=1d", {"owner": "a"}, "the wait for a lock"),
        (LOCK + "?wait=soon", {"owner": "a"}, "wait"),
    ],
)
def test_invalid_lock_request_is_rejected(
    admin_api: AdminHarness, path: str, body: dict[str, Any], message: str
) -> None:
    response = admin_api.ask("PUT", path, body)

    assert response.status == 400
    assert message in response.plain["detail"]
    assert admin_api.instance.store.registry.locks == {}


def test_release_requires_the_fencing_token(admin_api: AdminHarness) -> None:
    take(admin_api, "one")

    assert admin_api.ask("DELETE", LOCK).code == "bad-request"
    assert admin_api.get(LOCK).status == 200
