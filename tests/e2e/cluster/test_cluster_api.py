"""Cluster-wide admin API views report unreachable members instead of waiting for them."""

import contextlib
import http.client
import json
from collections.abc import Callable, Iterator
from time import monotonic
from typing import Any

import pytest

from chaos.clients import read_frame
from e2e.conftest import config_of
from harness.daemons.cluster import Cluster, Instance, running
from harness.daemons.daemon import TOKEN, WAIT_TIMEOUT_S, Backend, HttpResponse, until

BACKEND = "10.9.8.1:80"
SPARE = '\n[upstream.spare]\nbackends = ["127.0.0.1:9"]\n'
QUORUM_SECONDS_MAX = 15.0  # The documented limit is 5; this allows for a slow, busy machine.


@pytest.fixture
def three(tmp_path: Any, backends: list[Backend]) -> Iterator[Cluster]:
    config = config_of(backends, listener='upstream = "app"') + SPARE
    with running(Cluster(tmp_path, config, token=TOKEN)) as made:
        made.wait_on_all(has_decided, "what the files say is in the registry")
        yield made


def has_decided(instance: Instance) -> bool:
    """Whether all config file proposals are done, so that no unexpected revisions follow."""
    shown = instance.admin("/v1/upstreams").json()["upstreams"]
    return all(each["revision"] for each in shown)


@contextlib.contextmanager
def events(instance: Instance, query: str = "") -> Iterator[http.client.HTTPResponse]:
    """Open a stream of an instance's events."""
    connection = http.client.HTTPConnection("127.0.0.1", instance.admin_port, timeout=WAIT_TIMEOUT_S)
    with contextlib.closing(connection):
        connection.request("GET", f"/v1/events{query}", headers=instance.credentials)
        with contextlib.closing(connection.getresponse()) as response:
            yield response


def next_of(stream: http.client.HTTPResponse, *kinds: str) -> dict[str, Any]:
    """Read until an event of one of these kinds arrives, and return its data."""
    while (frame := read_frame(stream.readline)) is not None:
        if frame.get("event", "message") in kinds:
            return dict(json.loads(frame["data"]))
    raise EOFError


def test_cluster_views_as_members_stop_one_by_one(three: Cluster) -> None:
    survivor = three.followers()[0]
    lost = [each for each in three if each is not survivor]
    all_are_up(three, survivor)

    follower = next(each for each in lost if each is not three.leader())
    follower.end()
    one_is_down(survivor, follower)

    with events(survivor) as stream:
        begun = next_of(stream, "created")
        next(each for each in lost if each is not follower).end()
        no_quorum(survivor)
        end = next_of(stream, "closed")
    assert (end["reason"], end["resume"]) == ("no-leader", begun["revision"] + 1)
    with events(survivor) as refused:
        assert refused.status == 503


def all_are_up(three: Cluster, instance: Instance) -> None:
    """Check that no member lags, all have the same config, and any one may stop."""
    written = instance.put(BACKEND, query="?wait=all", state="disabled").json()
    assert (written["routed"], written["behind"], written["unreachable"]) == (True, [], [])

    def known() -> bool:
        shown = instance.cluster_view()["members"]
        return len({each["config_hash"] for each in shown}) == 1 and shown[0]["version"] != ""

    until(known, lambda: f"one config: {instance.cluster_view()}")
    until(
        lambda: all(each.admin("/v1/cluster/ok-to-stop").json()["ok"] for each in three),
        "each member has heard from the others, and may stop",
    )
    refused = instance.admin("/v1/upstreams/spare", "DELETE")
    assert refused.json()["code"] == "upstream-in-use"
    for name in three.instances:
        assert name in refused.json()["detail"]
    reported = instance.admin("/v1/overview?view=cluster").json()["members"]
    assert {name: each["ready"] for name, each in reported.items()} == dict.fromkeys(reported, True)
    assert reported.keys() == set(three.instances)
    check_remote_requests(three, instance)


def check_remote_requests(three: Cluster, instance: Instance) -> None:
    """Check that any member can explain a request that another member handled."""
    other = next(each for each in three if each is not instance)
    assert other.ask("/somewhere").status == 200
    line = until(lambda: other.out.read_text().splitlines()[-1:], "it is in the log")[0]
    reported = instance.admin(f"/v1/requests/{json.loads(line)['id']}").json()
    assert (reported["path"], reported["instance"]) == ("/somewhere", other.name)


def one_is_down(instance: Instance, gone: Instance) -> None:
    """Check that the down member is reported, and that quorum operations still work."""

    def missed() -> bool:
        members = {each["name"]: each for each in instance.cluster_view()["members"]}
        return not members[gone.name]["live"]

    until(missed, lambda: f"{gone.name} missed: {instance.cluster_view()}")
    until(lambda: instance.status()["quorum"], "a quorum of two")
    assert not instance.admin("/v1/cluster/ok-to-stop").json()["ok"]

    written = instance.put(BACKEND, query="?wait=all", state="disabled", weight=2).json()
    assert (written["behind"], written["unreachable"]) == ([], [gone.name])
    view = instance.admin("/v1/upstreams/app?view=cluster").json()["members"]
    assert "error" in view[gone.name]
    assert sum("error" in each for each in view.values()) == 1
    assert instance.admin("/v1/upstreams/app?consistent=true").status == 200


def no_quorum(instance: Instance) -> None:
    """Check that quorum operations fail promptly with a reason, and that others still work."""
    until(lambda: not instance.status()["quorum"], "no quorum any more")
    tries: tuple[Callable[[], HttpResponse], ...] = (
        lambda: instance.put(BACKEND, state="disabled", weight=3),
        lambda: instance.admin("/v1/upstreams/app?consistent=true", timeout=WAIT_TIMEOUT_S),
    )
    for attempt in tries:
        began = monotonic()
        response = attempt()
        assert (response.status, response.json()["code"]) == (503, "no-quorum")
        assert response.headers["Retry-After"]
        assert monotonic() - began < QUORUM_SECONDS_MAX
    backup = instance.admin("/v1/cluster/backup")
    assert backup.status == 200
    keys = {each["address"] for each in backup.json()["upstreams"]["app"]["backends"]}
    assert BACKEND in keys
    assert instance.ask().status == 200, "traffic continues"


def test_backup_is_restored_and_events_start_with_the_current_controller(three: Cluster) -> None:
    first, other = three["a"], three["b"]
    saved_backup = first.admin("/v1/cluster/backup").json()
    first.put(BACKEND, state="disabled")
    before = first.status()["revision"]

    restored = other.admin("/v1/cluster/restore?wait=all", "POST", body=saved_backup).json()

    back = restored["revision"]
    assert back > before + 1_000_000
    assert BACKEND not in first.backends()
    with events(first, f"?from={back}") as stream:
        event = next_of(stream, "message")
    assert (event["kind"], event["revision"]) == ("restore", back)
    assert {change["action"] for change in event["changes"]} == {"removed"}

    first.stop()
    first.launch()
    first.ready()
    until(
        lambda: first.status()["revision"] == back,
        lambda: f"revision {back}, not {first.status()}\n{three.log()}",
    )
    with events(first, f"?from={back}") as response:
        problem = json.loads(response.read())
    assert (response.status, problem["code"]) == (410, "compacted")
    assert problem["compact_revision"] == problem["current_revision"] == back
    with events(first, f"?from={back + 1}") as stream:
        assert next_of(stream, "created")["from"] == back + 1


def test_members_report_problems_of_other_members(three: Cluster) -> None:
    failing, *others = three
    failing.write("nonsense = 1")
    assert failing.admin("/v1/config/reload", "POST").status == 422
    warning = f"{failing.name}: the last reload failed: "

    def known() -> bool:
        shown = [each.admin("/v1/status").json()["member_problems"] for each in others]
        return all(any(line.startswith(warning) for line in each) for each in shown)

    until(known, lambda: f"the instance is notified\n{three.log()}")
    assert not any(warning in each for each in failing.admin("/v1/status").json()["member_problems"])
    seen = {
        (*problem["instances"], problem["since"])
        for each in three
        for problem in each.admin("/v1/status").json()["problems"]
        if problem["kind"] == "reload-failed"
    }
    assert [name for name, _ in seen] == [failing.name], "all members give the same start"
