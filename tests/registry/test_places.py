"""Machines and zones that are out of service: their endpoints, their timers, and the guards that see them."""

from dataclasses import replace
from ipaddress import IPv4Address, ip_network
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.model import State
from lb.registry.commands import BackendFields, Command, ExpireLeases, RefusalCode, Restore, SyncFile
from lb.registry.deploys import DeployStage, PromoteDeploy
from lb.registry.place_index import Place, PlaceIndex
from lb.registry.places import ExpirePlace, SetPlace
from lb.registry.serialize import to_dict
from lb.registry.state import Registry
from lb.registry.state_machine import apply
from lb.registry.timed_changes import OverrideTimers, iter_overrides
from lb.registry.values import ChangeStamp, FileBackend
from registry.harness import (
    BASE,
    BY,
    app,
    apply_accepted,
    patch,
    put,
    refusal_code,
    remove,
    run,
    with_backends,
)
from registry.test_deploys import ABORT, DRAINED, advance, start

AT = BASE["at"]
ONE, TWO, THREE = (f"10.0.0.{number}:80" for number in (1, 2, 3))
KEY = "machine 10.0.0.1"
STAMP = ChangeStamp(BY, 1, 0.0)
WEB = {"machine web.example": Place(("10.0.0.1/32",), ("alias.example:80",), changed=STAMP)}
EAST = {"zone east": Place(("10.0.0.0/24", "unix"), changed=STAMP)}


def drain(number: int = 1, **more: Any) -> SetPlace:
    ip = f"10.0.0.{number}"
    return SetPlace(key=f"machine {ip}", is_out=True, networks=(f"{ip}/32",), by=BY, at=AT, **more)


def enable(number: int = 1, **more: Any) -> SetPlace:
    return SetPlace(key=f"machine 10.0.0.{number}", is_out=False, by=BY, at=AT, **more)


def expire(registry: Registry) -> Registry:
    due = [ExpirePlace(key=key, until=until, by=BY, at=until) for _, key, until in iter_overrides(registry)]
    return apply_accepted(registry, *due)


def in_service(registry: Registry) -> list[str]:
    return [
        key for key, each in app(registry).backends.items() if registry.out_of_service.is_in_service(each)
    ]


@pytest.mark.parametrize(
    ("rows", "address", "endpoints", "out"),
    [
        (WEB, "https://10.0.0.1:443", ["https://10.0.0.1:443"], 1),
        (WEB, "[::ffff:10.0.0.1]:80", ["[::ffff:10.0.0.1]:80"], 1),
        (WEB, "10.0.0.11:80", ["10.0.0.11:80"], 0),
        (WEB, "both.example:80", ["10.0.0.1:80", "[fd00::1]:80"], 2),
        (WEB, "all.example:80", ["10.0.0.1:80", "10.0.0.2:80", "[fd00::2]:80"], 1),
        (WEB, "srv://_http._tcp.app.example", ["10.0.0.1:80", "10.0.0.1:81"], 2),
        (WEB, "srv://_http._tcp.web.example", ["10.0.0.2:80"], 0),
        (WEB, "web.example.:80", ["10.0.0.9:80"], 1),
        (WEB, "alias.example:80", ["10.0.0.2:80"], 0),
        (WEB, "unix:/run/app.sock", ["unix:/run/app.sock"], 0),
        (EAST, "unix:/run/app.sock", ["unix:/run/app.sock"], 1),
        (EAST, "kubernetes://shop/web:http", ["10.0.0.1:80", "10.0.1.1:80"], 1),
    ],
)
def test_endpoints_that_are_out(rows: dict[str, Place], address: str, endpoints: list[str], out: int) -> None:
    assert list(PlaceIndex(rows).of_endpoints(address, endpoints)) == endpoints[:out]


@given(st.lists(st.tuples(st.integers(0, 255), st.integers(24, 32)), max_size=4), st.integers(0, 255))
def test_the_index_agrees_with_the_networks(pairs: list[tuple[int, int]], host: int) -> None:
    networks = [ip_network(f"10.0.0.{number}/{length}", strict=False) for number, length in pairs]
    rows = {f"zone {each}": Place((str(each),), changed=STAMP) for each in networks}
    containing = [f"zone {each}" for each in networks if IPv4Address(f"10.0.0.{host}") in each]

    assert PlaceIndex(rows).of_address(f"10.0.0.{host}:80") in (containing or [""])


def test_a_name_without_an_answer_is_where_it_was() -> None:
    assert PlaceIndex(WEB).of_backend("alias.example:80") == "machine web.example"
    assert not PlaceIndex(WEB).of_backend("other.example:80")


def test_a_place_has_its_own_end_and_note_beside_those_of_the_backend() -> None:
    weighted = patch(ONE, BackendFields(weight=5), duration_s=900.0)
    registry = apply_accepted(with_backends(ONE, TWO), weighted, drain(duration_s=60.0))

    served = registry.out_of_service.as_served(app(registry).backends[ONE], [ONE])

    assert (served.state, served.ends) == (State.DRAINING, {"weight": AT + 900, "state": AT + 60})
    assert served.change_of("state").by.note == f"{KEY} is out of service: {BY.note}"
    assert served.change_of("weight").by.note == BY.note


@pytest.mark.parametrize(
    ("commands", "now", "later"),
    [
        ([drain(duration_s=60.0)], [TWO], [ONE, TWO]),
        ([drain(duration_s=60.0), drain()], [TWO], [TWO]),
        ([drain(), drain(duration_s=60.0)], [TWO], [TWO]),
        ([drain(), enable(duration_s=60.0)], [ONE, TWO], [TWO]),
        ([drain(), enable(duration_s=60.0), enable()], [ONE, TWO], [ONE, TWO]),
        ([drain(duration_s=60.0), enable(duration_s=5.0)], [ONE, TWO], [ONE, TWO]),
        ([drain(), enable(duration_s=60.0), remove(TWO)], [ONE], [ONE]),
    ],
)
def test_temporary_changes(commands: list[Command], now: list[str], later: list[str]) -> None:
    registry = apply_accepted(with_backends(ONE, TWO), *commands)

    assert (in_service(registry), in_service(expire(registry))) == (now, later)


def test_a_place_keeps_its_reason_through_a_repetition_and_a_pause() -> None:
    silent = replace(BY, note="")
    commands = drain(), replace(drain(), by=silent), replace(enable(duration_s=60.0), by=silent)
    registry = apply_accepted(with_backends(ONE, TWO), *commands)
    timer = replace(silent, token="", source="override")

    resumed = apply_accepted(registry, ExpirePlace(key=KEY, until=AT + 60, by=timer, at=AT + 60))

    assert BY.note
    assert resumed.places[KEY].changed.by == BY


def test_the_duration_is_independent_of_the_proposers_clock() -> None:
    command, timers = drain(duration_s=10.0), OverrideTimers()
    registry, reply = run(with_backends(ONE, TWO), command)
    timers.note_change(command, reply, 5.0)

    due = [timers.expired_overrides(iter_overrides(registry), now, AT + 3_600) for now in (14.9, 15.0)]

    assert due == [(), (("", KEY, AT + 10),)]


@pytest.mark.parametrize(
    "command",
    [drain(duration_s=0), replace(drain(), key="rack 1"), replace(drain(), networks=("nowhere",))],
)
def test_invalid_commands(command: SetPlace) -> None:
    assert refusal_code(with_backends(ONE, TWO), command) is RefusalCode.INVALID


@pytest.mark.parametrize(
    ("meanwhile", "is_refused"),
    [(drain(2), True), (patch(TWO, DRAINED), True), (remove(TWO), True), (put(THREE), False)],
)
def test_a_drain_is_refused_if_its_check_is_obsolete(meanwhile: Command, is_refused: bool) -> None:
    registry = with_backends(ONE, TWO)
    checked = drain(checked_at=registry.revision, checked={"app": 2})

    _, reply = run(apply_accepted(registry, meanwhile), checked)

    assert (reply.refusal and reply.refusal.code) == (RefusalCode.PRECONDITION_FAILED if is_refused else None)


@pytest.mark.parametrize(
    "command", [patch(TWO, DRAINED), remove(TWO), SyncFile(declared=(FileBackend(ONE),), **BASE)]
)
def test_the_last_backend_in_service_is_protected(command: Command) -> None:
    registry = apply_accepted(with_backends(ONE, TWO), drain())

    assert refusal_code(registry, command) is RefusalCode.WOULD_EMPTY
    assert in_service(apply_accepted(registry, remove(ONE))) == [TWO]


def test_the_lease_of_the_last_backend_in_service_does_not_expire() -> None:
    registry = apply_accepted(with_backends(ONE), put(TWO, BackendFields(ttl=15.0)), drain())
    due = (("app", TWO, app(registry).backends[TWO].lease),)

    assert app(apply_accepted(registry, ExpireLeases(term=0, due=due, at=AT))).backends[TWO].suspect


def test_a_deploy_cannot_end_with_a_version_that_is_out_of_service() -> None:
    shifting = advance(apply_accepted(with_backends(ONE), start(TWO)), DeployStage.SHIFTING)
    promote = PromoteDeploy(**BASE)

    assert refusal_code(apply_accepted(shifting, drain(2)), promote) is RefusalCode.WOULD_EMPTY
    assert refusal_code(apply_accepted(shifting, drain(1)), ABORT) is RefusalCode.WOULD_EMPTY
    assert in_service(apply_accepted(shifting, drain(1), promote, enable(1))) == [TWO]


def test_active_min_of_a_deploy_counts_the_backends_in_service() -> None:
    registry = apply_accepted(with_backends(ONE, TWO), drain(3))
    deploy = replace(start("10.0.0.3:81", "10.0.0.2:81"), active_min=0.75)

    assert refusal_code(registry, deploy) is RefusalCode.WOULD_EMPTY
    assert apply_accepted(registry, drain(1), deploy).deploys["app"].is_running


def test_a_restore_neither_ends_nor_merges_drains() -> None:
    plain = with_backends(ONE, TWO)
    first, second = apply_accepted(plain, drain(1)), apply_accepted(plain, drain(2))

    def restored(current: Registry, saved: Registry) -> list[str]:
        return in_service(apply_accepted(current, Restore(content=to_dict(saved), by=BY, at=AT)))

    assert [restored(first, plain), restored(first, second), restored(plain, second)] == [[TWO], [TWO], [ONE]]


@given(st.lists(st.tuples(st.sampled_from([drain, enable]), st.integers(1, 3), st.none() | st.just(5.0))))
def test_places_never_change_a_backend(steps: list[tuple[Any, int, float | None]]) -> None:
    before = registry = apply_accepted(with_backends(ONE, TWO, THREE), patch(THREE, DRAINED))
    for change, number, duration_s in steps:
        registry, _ = apply(registry, change(number, duration_s=duration_s))

    after = apply_accepted(expire(registry), *map(enable, (1, 2, 3)))

    assert (after.upstreams, after.places) == (before.upstreams, {})
