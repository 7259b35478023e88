"""The drain guards accept another tier of a `failover` chain in place of an upstream's last backend."""

from collections.abc import Callable
from typing import Any

import pytest

from admin.test_backend_groups import intercept
from admin.tier_estate import CHECK, MAIN, STANDBY, close_loop, drain, eject, set_up_tiers
from harness.admin_api import AdminHarness, AdminResponse
from lb.admin.peers import tier_lock
from lb.cluster.log.registry_store import RefusedError
from lb.health.prober import CheckStatus
from lb.model import Health
from lb.registry.commands import Command, PatchBackend
from lb.registry.locks import AcquireLock
from lb.registry.places import SetPlace
from lb.registry.values import Actor
from registry.test_deploys import DRAINED

pytestmark = pytest.mark.core

BACKEND = f"/v1/upstreams/main/backends/{MAIN}"
MACHINE = {"machine": "10.0.0.1", "state": "draining"}
OTHER = Actor(member="b")
Drain = Callable[[AdminHarness], AdminResponse]
DRAINS: dict[str, Drain] = {
    "backend": lambda api: drain(api, "main"),
    "timed": lambda api: drain(api, "main", "?for=1h"),
    "dry run": lambda api: drain(api, "main", "?dry_run=true"),
    "disable": lambda api: api.ask("PATCH", BACKEND, {"state": "disabled"}),
    "weight": lambda api: api.ask("PATCH", BACKEND, {"weight": 0}),
    "put": lambda api: api.ask("PUT", BACKEND, {"weight": 0}),
    "upstream": lambda api: api.ask("PATCH", "/v1/upstreams/main", {"backends": {MAIN: {"weight": 0}}}),
    "machine": lambda api: api.ask("PATCH", "/v1/backends", MACHINE),
}
both_kinds = pytest.mark.parametrize("kind", ["backend", "machine"])


@pytest.mark.parametrize("kind", DRAINS)
def test_a_standby_that_passes_its_check_satisfies_the_guard(admin_api: AdminHarness, kind: str) -> None:
    set_up_tiers(admin_api)

    assert DRAINS[kind](admin_api).status == 200
    assert admin_api.backend(MAIN, "main")["usable"] is (kind == "dry run")
    assert not admin_api.instance.store.registry.locks


def begin_to_fail(admin_api: AdminHarness) -> None:
    check: Any = {"at": 1.0, "ok": False, "reason": "status 503", "duration_ms": 1.0}
    admin_api.instance.statuses["standby"][STANDBY] = CheckStatus(Health.HEALTHY, check)


FAULTS: dict[str, Callable[[AdminHarness], object]] = {
    "unhealthy": lambda api: api.set_health("standby", STANDBY, Health.UNHEALTHY),
    "not checked yet": lambda api: api.instance.statuses.pop("standby"),
    "beginning to fail": begin_to_fail,
    "ejected": lambda api: eject(api, "standby", STANDBY),
    "forced down": lambda api: api.instance.force("standby", STANDBY, "down", "a test"),
    "drained": lambda api: drain(api, "standby"),
    "on a drained machine": lambda api: api.ask("PATCH", "/v1/backends", MACHINE | {"machine": "10.0.0.2"}),
}


@both_kinds
@pytest.mark.parametrize("fault", FAULTS)
def test_a_standby_that_cannot_serve_does_not(admin_api: AdminHarness, kind: str, fault: str) -> None:
    set_up_tiers(admin_api)
    FAULTS[fault](admin_api)

    assert DRAINS[kind](admin_api).code == "would-empty"


LOGIN = """
[route.private]
path = "/private/"
upstream = "other"
plugins = { use = "forward_auth", upstream = "main", path = "/verify" }
[upstream.other]
backends = "10.0.0.3:80"
"""


@both_kinds
@pytest.mark.parametrize(
    "settings",
    [{"standby": ""}, {"more": LOGIN}, {"main": f'{CHECK}\nactive_min = "50%"'}],
    ids=["unchecked standby", "login service", "active_min"],
)
def test_some_configs_keep_the_guard(admin_api: AdminHarness, kind: str, settings: dict[str, str]) -> None:
    set_up_tiers(admin_api, **settings)

    assert DRAINS[kind](admin_api).code == "would-empty"


@pytest.mark.parametrize("kind", ["backend", "dry run", "machine"])
@pytest.mark.parametrize(
    ("settings", "advice"),
    [
        ({"standby": ""}, "for main, because it has no health check: give it one"),
        ({"more": LOGIN}, "login checks never fail over: give it a spare backend with backup = true"),
    ],
    ids=["unchecked standby", "login service"],
)
def test_the_hint_says_why_a_standby_does_not_count(
    admin_api: AdminHarness, kind: str, settings: dict[str, str], advice: str
) -> None:
    set_up_tiers(admin_api, **settings)

    hint = DRAINS[kind](admin_api).plain["hint"]

    assert advice in hint
    assert "retry with --force" in hint


@both_kinds
def test_the_hint_names_a_standby_that_fails_its_check(admin_api: AdminHarness, kind: str) -> None:
    set_up_tiers(admin_api)
    FAULTS["unhealthy"](admin_api)

    hint = DRAINS[kind](admin_api).plain["hint"]

    assert hint.startswith("upstream standby does not count")
    assert "passes its health check" in hint


def test_the_hint_blames_no_standby_for_active_min(admin_api: AdminHarness) -> None:
    set_up_tiers(admin_api, main=f'{CHECK}\nactive_min = "50%"', standby="")

    assert "standby" not in drain(admin_api, "main").plain["hint"]


def test_a_removal_keeps_the_guard(admin_api: AdminHarness) -> None:
    set_up_tiers(admin_api)

    assert admin_api.ask("DELETE", BACKEND).code == "would-empty"


def test_a_deploy_keeps_its_last_old_backend(admin_api: AdminHarness) -> None:
    set_up_tiers(admin_api)
    started = admin_api.ask("POST", "/v1/deploys/main", {"addresses": ["10.0.0.5:80"]})
    assert started.status < 300, started.plain
    both = {"backends": {key: {"state": "draining"} for key in (MAIN, "10.0.0.5:80")}}

    assert admin_api.ask("PATCH", "/v1/upstreams/main", both).code == "would-empty"


@pytest.mark.parametrize("is_loop", [False, True])
def test_a_machine_with_both_tiers_needs_force(admin_api: AdminHarness, is_loop: bool) -> None:
    set_up_tiers(admin_api, address="10.0.0.1:81")
    if is_loop:
        close_loop(admin_api)

    assert DRAINS["machine"](admin_api).code == "would-empty"


@pytest.mark.parametrize("order", [("main", "standby"), ("standby", "main")])
@pytest.mark.parametrize("is_loop", [False, True])
def test_either_tier_can_be_drained_but_not_both(
    admin_api: AdminHarness, order: tuple[str, str], is_loop: bool
) -> None:
    set_up_tiers(admin_api)
    if is_loop:
        close_loop(admin_api)

    assert drain(admin_api, order[0]).status == 200
    assert drain(admin_api, order[1]).code == "would-empty"


def test_a_standby_that_serves_keeps_the_guard(admin_api: AdminHarness) -> None:
    set_up_tiers(admin_api)
    admin_api.set_health("main", MAIN, Health.UNHEALTHY)

    assert drain(admin_api, "standby").code == "would-empty"


@pytest.mark.parametrize("target", ["standby", "other"])
def test_a_standby_that_another_route_needs_keeps_the_guard(admin_api: AdminHarness, target: str) -> None:
    other = f'[upstream.other]\nbackends = "10.0.0.3:80"\nfailover = "standby"\n{CHECK}\n'
    set_up_tiers(admin_api, more=f'{other}[route.more]\npath = "/more/"\nupstream = "{target}"\n')
    admin_api.set_health("other", "10.0.0.3:80", Health.UNHEALTHY)

    assert drain(admin_api, "standby").code == "would-empty"


@both_kinds
def test_a_drain_that_loses_the_race_for_the_lock_is_judged_again(
    admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    async def drain_standby(command: Command, propose: Any) -> None:
        if isinstance(command, AcquireLock):
            await propose(
                PatchBackend(upstream="standby", key=STANDBY, fields=DRAINED, force=True, by=OTHER, at=1.0)
            )

    set_up_tiers(admin_api)
    intercept(admin_api, monkeypatch, drain_standby)

    assert DRAINS[kind](admin_api).code == "would-empty"


def test_a_drain_gives_up_if_the_lock_stays_held(
    admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tier_lock, "WAIT_S", 0.01)
    set_up_tiers(admin_api)
    name = tier_lock.TIER_LOCK
    admin_api.propose(AcquireLock(lock=name, owner="b", ttl=30, by=OTHER, at=1.0, idempotency_key="held"))

    assert drain(admin_api, "main").code == "conflict"
    assert not admin_api.instance.store.registry.locks[name].waiting


def test_a_retry_repeats_the_result(admin_api: AdminHarness) -> None:
    set_up_tiers(admin_api)
    first = drain(admin_api, "main", Idempotency_Key="once")
    admin_api.set_health("standby", STANDBY, Health.UNHEALTHY)

    again = drain(admin_api, "main", Idempotency_Key="once")

    assert (again.status, again.plain["revision"]) == (200, first.plain["revision"])


def test_the_drain_of_each_backend_for_an_older_member_is_covered_too(
    admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(command: Command, _: object) -> None:
        if isinstance(command, SetPlace):
            raise RefusedError("needs-upgrade", "some members do not support this kind of change yet")

    set_up_tiers(admin_api)
    intercept(admin_api, monkeypatch, refuse)

    assert DRAINS["machine"](admin_api).status == 200
