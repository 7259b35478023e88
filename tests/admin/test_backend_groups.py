"""`PATCH /v1/backends` with dry runs, older members, scoped tokens and concurrent changes."""

import re
from collections.abc import Awaitable, Callable
from dataclasses import replace

import pytest

from admin.test_sites import configure, run
from harness.admin_api import AdminHarness
from lb.admin.views import upstream_entry
from lb.cli.toolkit.formats import now
from lb.cli.toolkit.output import format_utc
from lb.cluster.log.registry_store import NoQuorum, RefusedError
from lb.registry.commands import Command, Reply
from lb.registry.places import SetPlace
from registry.harness import first_file, patch
from registry.test_deploys import DRAINED

pytestmark = pytest.mark.core

DRAIN = {"machine": "10.0.0.1", "state": "draining"}
ENABLE = DRAIN | {"state": "active"}


@pytest.fixture
def estate(admin_api: AdminHarness) -> AdminHarness:
    tables = "".join(
        f'upstream.{name}.backends = ["10.0.0.1:80", "10.0.0.2:80"]\n' for name in ("one", "two")
    )
    configure(admin_api, 'listener.web = { address = "127.0.0.1:8080", upstream = "one" }\n' + tables)
    for name in ("one", "two"):
        admin_api.propose(first_file("10.0.0.1:80", "10.0.0.2:80", upstream=name))
    return admin_api


def drained(admin_api: AdminHarness) -> list[str]:
    return list(admin_api.instance.store.registry.places)


def intercept(
    estate: AdminHarness, monkeypatch: pytest.MonkeyPatch, before: Callable[..., Awaitable[None]]
) -> None:
    """Call `before` with each proposed command, and with the function that commits one."""
    propose = estate.instance.memory_store.propose

    async def intercepted(command: Command) -> Reply:
        await before(command, propose)
        return await propose(command)

    monkeypatch.setattr(estate.instance.memory_store, "propose", intercepted)


def test_a_drain_that_loses_a_race_is_checked_again(
    estate: AdminHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    intercept(estate, monkeypatch, lambda _, propose: propose(patch("10.0.0.2:80", DRAINED, upstream="two")))

    assert (estate.ask("PATCH", "/v1/backends", DRAIN).code, drained(estate)) == ("would-empty", [])


@pytest.mark.parametrize("has_quorum", [True, False])
def test_an_older_member_gets_a_drain_of_each_backend(
    estate: AdminHarness, monkeypatch: pytest.MonkeyPatch, has_quorum: bool
) -> None:
    async def refuse(command: Command, _: object) -> None:
        if isinstance(command, SetPlace):
            raise RefusedError("needs-upgrade", "some members do not support this kind of change yet")
        if command.upstream == "two" and not has_quorum:
            raise NoQuorum("there is no quorum")

    intercept(estate, monkeypatch, refuse)

    response = estate.ask("PATCH", "/v1/backends", DRAIN)

    if not has_quorum:
        assert response.code == "unknown-outcome"
        return
    assert "a member runs an older version" in response.plain["warnings"][0]
    assert [each["state"] for each in response.plain["backends"]] == ["draining"] * 2
    assert estate.ask("PATCH", "/v1/backends", ENABLE).code == "conflict"
    enabled = estate.ask("PATCH", "/v1/backends?force=true", ENABLE)
    assert [each["state"] for each in enabled.plain["backends"]] == ["active"] * 2


def test_a_name_that_does_not_resolve_needs_force(estate: AdminHarness) -> None:
    estate.propose(first_file("web.example:81", "10.0.0.3:81", upstream="pool"))
    body = DRAIN | {"machine": "web.example"}

    assert (estate.ask("PATCH", "/v1/backends", body).code, drained(estate)) == ("conflict", [])
    assert estate.ask("PATCH", "/v1/backends?force=true", body).status == 200
    assert drained(estate) == ["machine web.example"]


@pytest.mark.parametrize("options", [(), ("--dry-run",)])
def test_a_timed_drain_says_when_it_ends(estate: AdminHarness, options: tuple[str, ...]) -> None:
    earliest = format_utc(now() + 7200)

    result = run(estate, "backend", "drain", "--machine", "10.0.0.1", "--for", "2h", *options)

    ends = re.findall(r"draining until (.+ UTC)", result.output)
    assert [earliest <= end <= format_utc(now() + 7200) for end in ends] == [True, True]


def test_a_dry_run_reports_the_result_and_changes_nothing(estate: AdminHarness) -> None:
    revision = estate.instance.store.registry.revision

    of_machine = run(estate, "backend", "drain", "--machine", "10.0.0.1", "--dry-run")
    of_backend = run(estate, "backend", "drain", "one", "10.0.0.1:80", "--dry-run")

    assert of_machine.output.count("draining") == 2
    assert "dry run: would drain 2 backends of machine 10.0.0.1" in of_machine.output
    assert "dry run: would drain 10.0.0.1:80" in of_backend.output
    assert estate.instance.store.registry.revision == revision
    estate.ask("PATCH", "/v1/backends", DRAIN)
    assert (
        estate.ask("PATCH", "/v1/backends?dry_run=true", DRAIN | {"machine": "10.0.0.2"}).code
        == "would-empty"
    )
    assert (
        "would enable 2 backends"
        in run(estate, "backend", "enable", "--machine=10.0.0.1", "--dry-run").output
    )
    assert drained(estate) == ["machine 10.0.0.1"]


def test_each_reason_is_shown_and_ends_by_itself(estate: AdminHarness) -> None:
    run(estate, "backend", "drain", "one", "10.0.0.1:80", "--note", "corrupts orders")
    run(estate, "backend", "set", "one", "10.0.0.1:80", "--weight=3", "--for=1h", "--note", "more load")
    run(estate, "backend", "drain", "--machine", "10.0.0.1", "--note", "kernel patch")

    status = run(estate, "status").output
    added = run(estate, "backend", "add", "two", "10.0.0.1:81").output
    other = estate.get("/v1/upstreams/two/backends/10.0.0.1:81").plain
    enabled = run(estate, "backend", "enable", "--machine", "10.0.0.1").output

    assert re.search(r"machine 10.0.0.1 is out of service for .*: kernel patch\); to return it", status)
    assert re.search(r"weight 3 until .*: more load\); drain.*: corrupts orders\)", status)
    assert "no requests until `lb backend enable --machine 10.0.0.1`" in added
    assert (other["state"], other["out_of_service"]) == ("draining", "machine 10.0.0.1")
    assert other["reason"].endswith("machine 10.0.0.1 is out of service: kernel patch")
    assert "stay drained for another reason: one 10.0.0.1:80 (corrupts orders)" in enabled


def test_only_a_second_end_of_a_backend_ends_the_downgrade_window(estate: AdminHarness) -> None:
    store, path = estate.instance.memory_store, "/v1/upstreams/one/backends/10.0.0.1:80"
    store.registry = replace(store.registry, feature_level=2)

    drain = estate.ask("PATCH", f"{path}?for=10m&note=disk", {"state": "draining"}).plain["backend"]
    weighted = estate.ask("PATCH", f"{path}?note=load", {"weight": 2}).plain["backend"]
    assert (store.registry.feature_level, weighted["reason"].endswith(": disk")) == (2, True)

    ends = estate.ask("PATCH", f"{path}?for=24h", {"weight": 3}).plain["backend"]["ends"]
    assert ends["state"] == drain["until"] < ends["weight"]


def test_reading_an_upstream_again_does_not_examine_its_backends(
    estate: AdminHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolved: dict[str, tuple[str, ...]] = {}
    monkeypatch.setattr(estate.instance, "resolved", lambda: resolved)
    estate.ask("PATCH", "/v1/backends", DRAIN)

    assert upstream_entry(estate.instance, "one") is upstream_entry(estate.instance, "one")


@pytest.mark.parametrize("role", ["register", "deploy"])
def test_a_token_for_some_upstreams_changes_none(estate: AdminHarness, role: str) -> None:
    secret = "k3Jx9Qw7Lm2Zp5Rt8Vb4Nc6Hy1Fd0Sg2"
    token = (
        f'name = "ci", token = "{secret}", role = "{role}", upstreams = ["one"], networks = ["10.0.0.0/8"]'
    )
    configure(
        estate,
        f'admin.tokens = [{{ {token} }}]\nlistener.web.address = "127.0.0.1:8080"\n'
        'upstream.one.backends = ["10.0.0.1:80", "10.0.0.2:80"]\n',
    )

    refused = estate.ask("PATCH", "/v1/backends", DRAIN, Authorization=f"Bearer {secret}")

    assert (refused.code, drained(estate)) == ("insufficient-role", [])
