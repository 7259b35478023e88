"""Admin API guarantees that hold with every store, tested across two instances."""

from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from admin.test_events import Stream
from cluster.stores.fleet import MemberAdmin, fleet
from harness.daemons.daemon import until

APP = "/v1/upstreams/app"
FIRST = f"{APP}/backends/127.0.0.1:9001"


@dataclass(frozen=True)
class Pair:
    """Two instances and the kind of store that they use."""

    kind: str
    a: MemberAdmin
    b: MemberAdmin

    @property
    def leader(self) -> MemberAdmin:
        return self.a if self.a.get("/v1/cluster").plain["leader"] == "a" else self.b

    @property
    def follower(self) -> MemberAdmin:
        return self.b if self.leader is self.a else self.a


@pytest.fixture(scope="module", params=["embedded", "etcd", "redis", "zookeeper"])
def pair(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    with fleet(tmp_path_factory.mktemp("fleet"), request.param) as made:
        for node in made.nodes.values():
            node.patient = True
        yield Pair(request.param, made["a"], made["b"])


def test_consistent_read_sees_a_write_immediately(pair: Pair) -> None:
    for weight in range(2, 22):
        writer, reader = (pair.a, pair.b) if weight % 2 else (pair.b, pair.a)
        written = writer.ask("PATCH", FIRST, {"weight": weight})
        assert written.plain["routed"] is True
        shown = reader.get(f"{APP}?consistent=true")
        assert shown.plain["backends"][0]["weight"] == weight
        assert int(shown.headers["X-Revision"]) >= written.plain["revision"]


def test_write_based_on_a_stale_read_is_rejected(pair: Pair) -> None:
    etag = pair.a.get(f"{APP}?consistent=true").headers["ETag"]
    assert pair.b.ask("PATCH", FIRST, {"weight": 30}, If_Match=etag).status == 200
    late = pair.a.ask("PATCH", FIRST, {"weight": 31}, If_Match=etag)
    assert late.code == "precondition-failed"
    assert pair.b.get(f"{APP}?consistent=true").plain["backends"][0]["weight"] == 30


def test_repeated_write_is_applied_once_on_any_instance(pair: Pair) -> None:
    key = "deploy-7"
    first = pair.a.ask("PATCH", FIRST, {"weight": 40}, Idempotency_Key=key)
    pair.b.ask("PATCH", FIRST, {"weight": 41})
    again = pair.b.ask("PATCH", FIRST, {"weight": 40}, Idempotency_Key=key)
    assert again.plain["revision"] == first.plain["revision"]
    assert pair.a.get(f"{APP}?consistent=true").plain["backends"][0]["weight"] == 41
    other = pair.b.ask("PATCH", FIRST, {"weight": 42}, Idempotency_Key=key)
    assert other.code == "key-reused"


def test_last_backend_cannot_be_removed(pair: Pair) -> None:
    for state in ("draining", "disabled"):
        both = {key: {"state": state} for key in ("127.0.0.1:9001", "127.0.0.1:9002")}
        assert pair.b.ask("PATCH", APP, {"backends": both}).code == "would-empty"


def ids_up_to(stream: Stream, last: int) -> list[int | None]:
    """Return the revisions of all events up to one; members may change meanwhile."""
    found: list[int | None] = []
    while last not in found:
        found += stream.ids(1)
    return found


def test_events_are_ordered_and_resume_on_another_instance(pair: Pair) -> None:
    with Stream(pair.b) as stream:
        stream.event()  # The starting revision.
        writes = [pair.a.ask("PATCH", FIRST, {"weight": n}).plain["revision"] for n in (50, 51)]
        seen = ids_up_to(stream, writes[1])
    with Stream(pair.a, f"?from={writes[0]}") as stream:
        stream.event()
        again = ids_up_to(stream, writes[1])
    assert seen[-len(again) :] == again
    assert set(writes) <= set(again)


def test_a_lease_is_renewed_on_any_instance(pair: Pair) -> None:
    path = f"{APP}/backends/127.0.0.1:9009"
    assert pair.follower.ask("PUT", path, {"ttl": "15s"}).status == 201
    for node in (pair.a, pair.b):
        assert node.ask("POST", f"{path}/renew").status == 200
    assert pair.a.ask("DELETE", path).status == 200
    assert pair.b.ask("POST", f"{path}/renew").code == "not-found"


def test_a_lock_has_one_holder_and_its_tokens_only_grow(pair: Pair) -> None:
    path, tokens = "/v1/locks/nightly", []
    for holder, other in ((pair.a, pair.b), (pair.b, pair.a)):
        taken = holder.ask("PUT", path, {"owner": "backup", "ttl": "30s"})
        assert taken.status == 201
        token = taken.plain["token"]
        assert other.ask("PUT", path, {"owner": "x", "ttl": "30s"}).code == "lock-held"
        assert other.ask("PUT", path, {"token": token}).status == 200
        assert other.ask("DELETE", f"{path}?token={token}").status in (200, 204)
        assert holder.ask("PUT", path, {"token": token}).code == "lock-lost"
        tokens.append(token)
    assert tokens[0] < tokens[1]


def test_a_rollout_is_voted_on_and_shown_by_all(pair: Pair) -> None:
    config = 'serial = 2\n[listener.web]\naddress = ":8080"\n'
    offered = pair.a.ask("POST", "/v1/rollouts", {"config": config, "name": "new.toml"})
    assert (offered.status, offered.plain["state"]) == (201, "active")
    pair.b.get(f"{APP}?consistent=true")
    shown = pair.b.get("/v1/rollouts").plain
    assert shown["active"] == offered.plain["id"]
    assert pair.b.ask("POST", f"/v1/rollouts/{offered.plain['id']}/rollback").status == 200


def votes(node: MemberAdmin, name: str) -> bool:
    members = {each["name"]: each for each in node.get("/v1/cluster").plain["members"]}
    return bool(members[name]["role"] == "voter")


def test_leadership_can_be_transferred(pair: Pair) -> None:
    before, after = pair.leader, pair.follower
    name = after.instance.name
    if pair.kind == "embedded":  # A new member can lead only once it is a voter.
        until(lambda: votes(before, name), "it is promoted")
    assert before.ask("POST", "/v1/cluster/transfer-leader", {"to": name}).plain["leader"] == name
    until(lambda: pair.leader is after, "the other leads")


def test_operations_that_do_not_apply_to_a_store_are_rejected(pair: Pair) -> None:
    asked = {"recover": {"lost": ["b"]}, "bootstrap": {}}
    for what, body in asked.items():
        response = pair.a.ask("POST", f"/v1/cluster/{what}", body)
        assert response.status == 409
        assert response.code == ("conflict" if pair.kind == "embedded" else "unsupported-with-store")


def test_instance_may_stop_if_no_vote_is_needed(pair: Pair) -> None:
    body = pair.a.get("/v1/cluster/ok-to-stop").plain
    assert body["ok"] is (pair.kind != "embedded"), body
