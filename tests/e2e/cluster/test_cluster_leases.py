"""Self-registered backends renew their leases through any instance, and expire otherwise."""

import contextlib
import http.client
import threading
from collections.abc import Iterator

import pytest

from e2e.conftest import config_of
from harness.daemons.cluster import Cluster, Instance, running
from harness.daemons.daemon import Backend, HttpResponse, until

TTL_SECONDS = 5


@pytest.fixture(scope="module")
def three(tmp_path_factory: pytest.TempPathFactory, farm: list[Backend]) -> Iterator[Cluster]:
    with running(Cluster(tmp_path_factory.mktemp("three"), config_of(farm[:1]))) as made:
        yield made


def renew(instance: Instance, key: str) -> HttpResponse:
    return instance.admin(f"/v1/upstreams/app/backends/{key}/renew", "POST", body={})


class Service(threading.Thread):
    """Renews its lease through a different instance each time."""

    def __init__(self, three: Cluster, key: str) -> None:
        super().__init__(name=key)
        self.statuses: list[int] = []
        self._three = three
        self._key = key
        self._over = threading.Event()

    def run(self) -> None:
        number = 0
        while not self._over.wait(TTL_SECONDS / 3):
            instances = [each for each in self._three if each.is_running]
            number += 1
            # On failure, try the next instance.
            with contextlib.suppress(OSError, http.client.HTTPException):
                asked = instances[number % len(instances)]
                self.statuses.append(renew(asked, self._key).status)

    def finish(self) -> None:
        self._over.set()
        self.join()


def test_lease_renews_through_any_instance_and_then_expires(three: Cluster) -> None:
    key = "10.9.5.1:80"
    made = three.followers()[0].put(key, ttl=f"{TTL_SECONDS}s")
    assert made.status == 201, made.text
    revision = three.leader().status()["revision"]
    service = Service(three, key)
    service.start()
    try:
        until(lambda: len(service.statuses) >= 7, "more than twice its time", 30.0)
    finally:
        service.finish()
    assert set(service.statuses) == {200}
    assert three.leader().status()["revision"] == revision  # A renewal does not create a revision.
    three.wait_on_all(lambda each: key in each.backends(), "still there")
    three.wait_on_all(lambda each: key not in each.backends(), "gone")
    assert three.leader().status()["revision"] == revision + 1
    gone = [renew(each, key) for each in three]
    assert [response.status for response in gone] == [404, 404, 404]


def test_registering_again_does_not_undo_a_drain(three: Cluster) -> None:
    key = "10.9.5.2:80"
    assert three["a"].put(key, ttl=f"{TTL_SECONDS}s").status == 201
    path = f"/v1/upstreams/app/backends/{key}"
    assert three["b"].admin(path, "PATCH", body={"state": "draining"}).status == 200
    assert three["c"].put(key, ttl=f"{TTL_SECONDS}s").status == 200
    assert three["c"].backends()[key]["state"] == "draining"
    assert three["a"].admin(path, "DELETE").status == 200


def test_new_leader_expires_no_lease_early(three: Cluster) -> None:
    key = "10.9.5.3:80"
    assert three["a"].put(key, ttl=f"{TTL_SECONDS}s").status == 201
    service = Service(three, key)
    service.start()
    try:
        until(lambda: service.statuses, "renewed once")
        leader = three.leader()
        leader.end()
        until(lambda: len(service.statuses) >= 6, "others take it", 40.0)
        leader.start()
        three.wait_formed()
    finally:
        service.finish()
    # Without a leader, leases could neither be renewed nor expire.
    assert 404 not in service.statuses
    assert three["b"].admin(f"/v1/upstreams/app/backends/{key}", "DELETE").status == 200


def test_mass_expiry_removes_only_some_backends(three: Cluster) -> None:
    keys = [f"10.9.5.{number}:80" for number in range(10, 16)]
    for key in keys:
        assert three["a"].put(key, ttl=f"{TTL_SECONDS}s").status == 201

    def suspect() -> set[str]:
        shown = three["b"].backends()
        return {key for key in keys if key in shown and shown[key].get("suspect")}

    found = until(suspect, "some are suspect", 30.0)
    assert found
    left = set(three["c"].backends()) & set(keys)
    assert len(left) >= 4, left  # At most 30% of the six may be removed.
    key = sorted(found)[0]
    assert renew(three["c"], key).status == 200
    three.wait_on_all(lambda each: not each.backends()[key].get("suspect"), "no longer suspect")
    for key in left:
        three["a"].admin(f"/v1/upstreams/app/backends/{key}?force=true", "DELETE")
