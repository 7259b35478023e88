"""`PATCH /v1/backends` with names for several machines, scoped tokens and concurrent changes."""

from __future__ import annotations

import pytest

from admin.test_sites import configure
from harness.admin_api import AdminHarness
from lb.cluster.log.registry_store import NoQuorum
from lb.registry.commands import Command, Reply
from registry.harness import first_file, patch
from registry.test_deploys import DRAINED

pytestmark = pytest.mark.core

DRAIN = {"machine": "10.0.0.1", "state": "draining"}


@pytest.fixture
def estate(admin_api: AdminHarness) -> AdminHarness:
    for name in ("one", "two"):
        admin_api.propose(first_file("10.0.0.1:80", "10.0.0.2:80", upstream=name))
    return admin_api


def drained(admin_api: AdminHarness) -> list[tuple[str, str]]:
    upstreams = admin_api.instance.store.registry.upstreams
    return [
        (name, key)
        for name in upstreams
        for key, each in upstreams[name].backends.items()
        if not each.is_active
    ]


@pytest.mark.parametrize("query", ["", "?for=1h"])
def test_a_change_that_loses_a_race_is_undone(
    estate: AdminHarness, monkeypatch: pytest.MonkeyPatch, query: str
) -> None:
    store = estate.instance.memory_store
    propose = store.propose

    async def drain_the_other_machine_first(command: Command) -> Reply:
        await propose(patch("10.0.0.2:80", DRAINED, upstream="two"))
        return await propose(command)

    monkeypatch.setattr(store, "propose", drain_the_other_machine_first)

    assert estate.ask("PATCH", "/v1/backends" + query, DRAIN).code == "would-empty"
    assert drained(estate) == [("two", "10.0.0.2:80")]


def test_a_change_that_stops_halfway_says_so(estate: AdminHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    store = estate.instance.memory_store
    propose = store.propose

    async def lose_the_quorum(command: Command) -> Reply:
        if command.upstream == "two":
            raise NoQuorum("there is no quorum")
        return await propose(command)

    monkeypatch.setattr(store, "propose", lose_the_quorum)

    assert estate.ask("PATCH", "/v1/backends", DRAIN).code == "unknown-outcome"


@pytest.mark.parametrize("machine", ["10.0.0.1", "all.example"])
def test_an_inexact_drain_needs_force(
    estate: AdminHarness, monkeypatch: pytest.MonkeyPatch, machine: str
) -> None:
    """The name has two machines, and cannot be resolved as the name of one."""
    estate.propose(first_file("all.example:81", "10.0.0.3:81", upstream="pool"))
    monkeypatch.setattr(
        estate.instance, "resolved", lambda: {"all.example:81": ("10.0.0.1:81", "10.0.0.2:81")}
    )
    body = DRAIN | {"machine": machine}

    assert (estate.ask("PATCH", "/v1/backends", body).code, drained(estate)) == ("conflict", [])
    assert estate.ask("PATCH", "/v1/backends?force=true", body).status == 200
    assert ("pool", "all.example:81") in drained(estate)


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
