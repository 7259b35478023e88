"""Locks through the admin API: acquiring, queueing, renewing and releasing."""

from __future__ import annotations

import http.client
import json
import threading
from dataclasses import replace
from typing import Any

import pytest
from admin_harness import AdminHarness, AdminResponse

from lb.registry import AcquireLock, Actor, EndLocks
from lb.registry.idempotency import IdempotencyCache
from lb.registry.locks import acme_lock_name
from waiting import until

LOCK = "/v1/locks/nightly"
PATIENCE = 60.0


def take(office: AdminHarness, owner: str, query: str = "", **headers: Any) -> AdminResponse:
    return office.ask("PUT", LOCK + query, {"owner": owner, "ttl": "30s"}, **headers)


class Waiter:
    """A client that waits for a lock in a thread; `leave` closes its connection."""

    def __init__(
        self, office: AdminHarness, owner: str, wait: str = "20s", key: str = "", *, stands: bool = False
    ) -> None:
        self.answer: dict[str, Any] = {}
        self.status = 0
        self._connection = http.client.HTTPConnection("127.0.0.1", office.port, timeout=PATIENCE)
        before = len(waiting(office))
        body = json.dumps({"owner": owner, "ttl": "30s"})
        headers = {"Content-Type": "application/json"} | ({"Idempotency-Key": key} if key else {})
        self._connection.request("PUT", f"{LOCK}?wait={wait}", body, headers)
        if stands:  # Already queued under the same key.
            until(lambda: office.run(waits_of(office)) > before)
        else:
            until(lambda: len(waiting(office)) > before)
        self._thread = threading.Thread(target=self._read)

    def _read(self) -> None:
        response = self._connection.getresponse()
        self.status, self.answer = response.status, json.loads(response.read())
        self._connection.close()

    def wait(self) -> dict[str, Any]:
        self._thread.start()
        self._thread.join(PATIENCE)
        return self.answer

    def leave(self) -> None:
        self._connection.close()


def waiting(office: AdminHarness) -> list[str]:
    lock = office.instance.store.registry.locks.get("nightly")
    return [each.owner for each in lock.waiting] if lock else []


def test_acme_lock_cannot_be_acquired_through_the_api(office: AdminHarness) -> None:
    """Its holder could block certificate renewal on all members. Operators may still break it."""
    path = f"/v1/locks/{acme_lock_name('shop.example')}"
    for asked in (
        office.ask("PUT", path, {"owner": "me", "ttl": "24h"}),
        office.ask("PUT", path, {"token": 7}),
        office.ask("DELETE", f"{path}?token=7"),
    ):
        assert (asked.status, asked.plain["code"]) == (403, "insufficient-role")
    assert office.ask("POST", f"{path}/break").status == 404
    assert office.ask("PUT", "/v1/locks/acme-nightly", {"owner": "me"}).status == 201


def test_lock_is_acquired_shown_renewed_and_released(office: AdminHarness) -> None:
    taken = take(office, "backup on db1")
    assert taken.status == 201
    token = taken.plain["token"]
    assert token == office.instance.store.registry.revision
    assert office.get(LOCK).plain == taken.plain
    assert [each["owner"] for each in office.get("/v1/locks").plain["locks"]] == ["backup on db1"]

    renewed = office.ask("PUT", LOCK, {"token": float(token)})  # Lua sends numbers as floats.
    assert (renewed.status, renewed.plain["token"]) == (200, token)
    assert ("renew-lock", "nightly", token) in office.instance.cluster.called

    assert office.ask("DELETE", f"{LOCK}?token={token}").status == 200
    assert office.get(LOCK).code == "not-found"


def test_second_caller_learns_the_lock_holder(office: AdminHarness) -> None:
    token = take(office, "one").plain["token"]

    answer = take(office, "two")

    assert (answer.status, answer.code) == (409, "lock-held")
    assert answer.plain["holder"]["owner"] == "one"
    assert answer.plain["holder"]["token"] == token


def test_an_old_token_neither_renews_nor_releases(office: AdminHarness) -> None:
    old = take(office, "one").plain["token"]
    assert office.ask("POST", LOCK + "/break").status == 200
    take(office, "two")

    assert office.ask("PUT", LOCK, {"token": old}).code == "lock-lost"
    refused = office.ask("DELETE", f"{LOCK}?token={old}")
    assert refused.code == "lock-lost"
    assert refused.plain["holder"]["owner"] == "two"
    assert office.get(LOCK).plain["owner"] == "two"


def test_waiters_are_served_in_order(office: AdminHarness) -> None:
    token = take(office, "first").plain["token"]
    waiters = [Waiter(office, "second"), Waiter(office, "third")]
    for name, waiter in zip(("second", "third"), waiters, strict=True):
        office.ask("DELETE", f"{LOCK}?token={token}")
        answer = waiter.wait()
        assert (waiter.status, answer["owner"]) == (201, name)
        assert answer["token"] > token
        token = answer["token"]
        assert ("renew-lock", "nightly", token) in office.instance.cluster.called, "asked after the wait"


def test_disconnected_waiter_leaves_the_queue(office: AdminHarness) -> None:
    token = take(office, "first").plain["token"]
    gone, stays = Waiter(office, "gone"), Waiter(office, "stays")

    gone.leave()

    until(lambda: waiting(office) == ["stays"])
    office.ask("DELETE", f"{LOCK}?token={token}")
    assert stays.wait()["owner"] == "stays"


def test_retried_request_survives_the_close_of_its_first_connection(office: AdminHarness) -> None:
    """The client reconnects before the server notices the lost connection."""
    token = take(office, "first").plain["token"]
    lost = Waiter(office, "second", key="k")
    again = Waiter(office, "second", key="k", stands=True)

    lost.leave()
    until(lambda: office.run(waits_of(office)) == 1)
    office.ask("DELETE", f"{LOCK}?token={token}")

    assert again.wait()["owner"] == "second"
    assert office.get(LOCK).plain["token"] == again.answer["token"]


async def waits_of(office: AdminHarness) -> int:
    return sum(len(waits) for waits in office.admin._locks._waiters.values())


def test_wait_times_out(office: AdminHarness) -> None:
    take(office, "first")

    answer = take(office, "second", "?wait=50ms")

    assert (answer.status, answer.code) == (409, "lock-held")
    assert answer.plain["holder"]["owner"] == "first"
    assert waiting(office) == []


def test_waiter_that_missed_its_turn_requeues_for_the_remaining_time(office: AdminHarness) -> None:
    """The machine may have been paused while the lock was granted and then lost."""
    token = take(office, "first").plain["token"]
    waiter = Waiter(office, "second", "10s")
    request = office.instance.store.registry.locks["nightly"].waiting[0].request
    renew = office.instance.cluster.renew_lock

    missed: list[int] = []

    async def ends_first(name: str, held: int) -> None:
        missed.append(held)
        await office.instance.store.propose(EndLocks(ends=(("nightly", request),), at=1.0))
        await renew(name, held)

    office.instance.cluster.renew_lock = ends_first  # type: ignore[assignment]
    office.ask("DELETE", f"{LOCK}?token={token}")

    answer = waiter.wait()
    assert (waiter.status, answer["owner"]) == (201, "second")
    assert answer["token"] == office.get(LOCK).plain["token"] > missed[0]


def test_queued_client_retrying_without_a_wait_is_rejected(office: AdminHarness) -> None:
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
        assert office.propose(taken).refusal is None
    store = office.instance.memory_store
    # As if many later writes had evicted the cached reply.
    store.registry = replace(store.registry, answers=IdempotencyCache())

    assert take(office, "second", Idempotency_Key="second").code == "lock-held"


def test_repeated_request_reflects_the_current_lock_state(office: AdminHarness) -> None:
    first = take(office, "one", Idempotency_Key="k")
    again = take(office, "one", Idempotency_Key="k")
    assert (again.status, again.plain["token"]) == (201, first.plain["token"])
    assert ("renew-lock", "nightly", first.plain["token"]) in office.instance.cluster.called

    office.ask("DELETE", f"{LOCK}?token={first.plain['token']}")

    assert take(office, "one", Idempotency_Key="k").code == "lock-lost"


@pytest.mark.parametrize(
    ("path", "body", "says"),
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
    office: AdminHarness, path: str, body: dict[str, Any], says: str
) -> None:
    answer = office.ask("PUT", path, body)

    assert answer.status == 400
    assert says in answer.plain["detail"]
    assert office.instance.store.registry.locks == {}


def test_release_requires_the_fencing_token(office: AdminHarness) -> None:
    take(office, "one")

    assert office.ask("DELETE", LOCK).code == "bad-request"
    assert office.get(LOCK).status == 200
