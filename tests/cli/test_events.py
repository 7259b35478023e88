"""`lb events` follows the stream, resumes after interruptions, and reports why it ended."""

import json
from collections.abc import Iterator
from typing import Any

import pytest
from click.testing import CliRunner, Result

from harness.fake_admin import FakeAdmin, fake_admin
from lb.cli.observe import events
from lb.cli.root import lb


@pytest.fixture
def fake() -> Iterator[FakeAdmin]:
    with fake_admin() as opened:
        opened.respond("GET /v1/status", {"cluster": {"revision": 5}})
        yield opened


def run(fake: FakeAdmin, *words: str) -> Result:
    env = {"LB_ADMIN": fake.address}
    return CliRunner().invoke(lb, ["events", *words], env=env, prog_name="lb")


def frame(number: int, change: str = "x:1 added", **more: Any) -> str:
    """Return the event of one revision, which makes `change` to the upstream `app`."""
    whole = {
        "revision": number,
        "at": 0.0,
        "by": None,
        "kind": "put-backend",
        "text": f"app: {change}",
        **more,
    }
    return f"id: {number}\ndata: {json.dumps(whole)}\n\n"


def created(first: int) -> str:
    return f'retry: 1000\nevent: created\ndata: {{"revision": 5, "from": {first}}}\n\n'


def bookmark(number: int) -> str:
    return f"event: bookmark\nid: {number}\ndata: {{}}\n\n"


def closed(detail: str, number: int) -> str:
    plain = json.dumps({"reason": "no-leader", "detail": detail, "resume": number + 1})
    return f"event: closed\nid: {number}\ndata: {plain}\n\n"


def asked_from(fake: FakeAdmin) -> list[tuple[str | None, str | None]]:
    """Return the resume position of each stream request, from the query and the header."""
    return [
        (each.query.get("from"), each.headers.get("Last-Event-ID"))
        for each in fake.asked
        if each.path == "/v1/events"
    ]


def test_event_history_is_printed_up_to_now(fake: FakeAdmin) -> None:
    by = {"token": "ops", "member": "a", "source": "api", "note": "more"}
    stream = created(1) + frame(4, "x:1 added", by=by) + bookmark(4) + frame(5, "y removed")
    fake.respond("GET /v1/events", ": hello\n\n" + stream + frame(6, "later added"))

    result = run(fake, "--from", "0")

    assert result.exit_code == 0
    assert [" ".join(line.split()) for line in result.stdout.splitlines()] == [
        "4 1970-01-01 00:00:00 UTC app: x:1 added (ops via a: more)",
        "5 1970-01-01 00:00:00 UTC app: y removed",
    ]
    assert asked_from(fake) == [("0", None)]


def test_json_prints_one_object_per_line(fake: FakeAdmin) -> None:
    fake.respond("GET /v1/events", frame(4) + frame(5))

    result = run(fake, "--from", "4", "-o", "json")

    assert [json.loads(line)["revision"] for line in result.stdout.splitlines()] == [4, 5]


def test_compacted_revision_is_an_error(fake: FakeAdmin) -> None:
    gone = {"code": "compacted", "detail": "revision 0 was compacted", "oldest_revision": 5, "newest": 5}
    fake.answers["GET", "/v1/events"] = [(410, gone)]

    asked = run(fake, "--from", "1")

    assert asked.exit_code == 14
    assert "revision 0 was compacted" in asked.stderr


def test_prematurely_closed_stream_is_not_treated_as_complete(fake: FakeAdmin) -> None:
    fake.respond("GET /v1/events", frame(4) + closed("the leader is lost", 4))

    result = run(fake, "--from", "0")

    assert result.exit_code == 4
    assert "the leader is lost" in result.stderr
    assert "--from 5" in result.stderr


def test_following_resumes_at_the_last_event(fake: FakeAdmin, monkeypatch: pytest.MonkeyPatch) -> None:
    """The stream is closed with a reason, cut mid-event, refused temporarily, then resumed."""
    monkeypatch.setattr(events, "RECONNECT_DELAYS_S", (0.0,))
    fake.answers["GET", "/v1/events"] = [
        (200, created(6)),
        (200, created(6) + frame(6, "one x") + bookmark(8) + closed("the leader is lost", 8)),
        (200, created(9) + frame(9, "two x") + "id: 10\ndata: {"),
        (503, {"code": "no-quorum", "detail": "the group has no quorum"}),
        (200, created(10) + frame(10, "three x")),
        (410, {"code": "compacted", "detail": "that is the end of the test", "oldest_revision": 99}),
    ]

    result = run(fake, "-f")

    assert result.exit_code == 14
    assert [line.split()[5] for line in result.stdout.splitlines()] == ["one", "two", "three"]
    assert asked_from(fake) == [
        (None, None), ("6", None), ("9", "8"), ("10", "9"), ("10", "9"), ("11", "10")
    ]  # fmt: skip
    assert "the stream ended: the leader is lost; reconnecting from revision 9" in result.stderr
    assert "that is the end of the test" in result.stderr


def test_permission_error_is_reported(fake: FakeAdmin) -> None:
    fake.refuses("GET /v1/events", 401, "no-token", "a token is needed")

    assert run(fake, "-f").exit_code == 12


def test_unreachable_instance_is_exit_status_4() -> None:
    unreachable = FakeAdmin("127.0.0.1:1")

    assert run(unreachable).exit_code == 4
    assert run(unreachable, "-f").exit_code == 4


def test_follow_with_since_lists_recent_changes_and_then_follows(
    fake: FakeAdmin, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(_: float) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(events, "now", lambda: 1000.0)
    monkeypatch.setattr("lb.cli.observe.events.time.sleep", interrupt)
    fake.respond("GET /v1/changes", {"changes": [{"at": 990, "text": "reloaded", "by": None}]})
    fake.respond("GET /v1/events", created(6) + frame(6, "x:1 added"))

    result = run(fake, "--follow", "--since", "1m")

    assert [line.split()[-1] for line in result.stdout.splitlines()] == ["reloaded", "added"]
    assert [each.query["since"] for each in fake.asked if each.path == "/v1/changes"] == ["940"]
    assert asked_from(fake) == [("6", None)]
