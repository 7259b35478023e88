"""A reset undoes commands and finished deploys, and keeps operators' drains and leases."""

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.model import State
from lb.registry.commands import BackendFields, Command, PatchBackend, RefusalCode, ResetUpstream, Restore
from lb.registry.deploy_changes import drained, is_replaced
from lb.registry.deploys import DeployStage, PromoteDeploy, StartDeploy
from lb.registry.ownership import kept_reason
from lb.registry.serialize import to_dict
from lb.registry.state import Registry
from lb.registry.state_machine import apply
from lb.registry.values import FileBackend, Source
from registry.harness import (
    BASE,
    BY,
    A,
    B,
    C,
    app,
    apply_accepted,
    first_file,
    patch,
    put,
    refusal_code,
    remove,
    with_backends,
)
from registry.test_deploys import DRAINED, TO_SUCCESS, advance, start

D = "10.0.0.4:80"
ENABLED = BackendFields(state=State.ACTIVE)
KEYS = st.sampled_from([A, B, C, D])
WRITES = st.one_of(
    st.builds(put, KEYS),
    st.builds(remove, KEYS),
    st.builds(start, st.sampled_from([C, D])),
    st.builds(patch, KEYS, st.sampled_from([DRAINED, ENABLED])),
    st.builds(
        patch, KEYS, st.just(BackendFields(weight=7, backup=True)), duration_s=st.sampled_from([None, 60.0])
    ),
)


def reset(*addresses: str, **more: Any) -> ResetUpstream:
    return ResetUpstream(declared=tuple(map(FileBackend, addresses)), **BASE | more)


def deployed(registry: Registry, address: str) -> Registry:
    return advance(apply_accepted(registry, start(address)), *TO_SUCCESS)


def states(registry: Registry) -> dict[str, str]:
    return {key: each.state for key, each in app(registry).backends.items()}


@given(st.lists(WRITES, max_size=12))
def test_only_the_drains_of_operators_differ_from_the_file_afterwards(writes: list[Command]) -> None:
    registry = apply_accepted(with_backends(A, B), first_file(A, upstream="web"), put(C, upstream="web"))
    drains: dict[str, State] = {}
    for write in writes:
        registry, reply = apply(registry, write)
        if reply.refusal is None and isinstance(write, StartDeploy):
            registry = advance(registry, *TO_SUCCESS)
        elif reply.refusal is None and isinstance(write, PatchBackend) and write.fields.state:
            drains[write.key] = write.fields.state
        drains = {key: state for key, state in drains.items() if key in app(registry).backends}

    after = apply_accepted(registry, reset(A, B, force=True))

    assert states(after) == {key: drains.get(key, State.ACTIVE) for key in (A, B)}
    for each in app(after).backends.values():
        assert (each.weight, each.backup, each.until, each.source) == (1, False, None, Source.FILE)
    assert after.upstreams["web"] is registry.upstreams["web"]
    assert apply_accepted(after, reset(A, B)) == after


def test_drains_of_earlier_and_promoted_deploys_end_even_after_a_restore() -> None:
    shifting = advance(apply_accepted(with_backends(A), start(B)), DeployStage.SHIFTING)
    promoted = advance(apply_accepted(shifting, PromoteDeploy(**BASE)), DeployStage.SUCCEEDED)
    restore = Restore(content=to_dict(deployed(promoted, C)), by=BY, at=1.0)

    assert states(apply_accepted(with_backends(D), restore, reset(A))) == {A: "active"}


def test_a_failed_deploy_does_not_take_over_an_operators_drain() -> None:
    running = apply_accepted(with_backends(A, B), patch(B, DRAINED), start(B))

    assert states(apply_accepted(advance(running, DeployStage.ROLLED_BACK), reset(A, B)))[B] == "draining"


def test_leases_and_timed_drains_are_untouched() -> None:
    lease = put(C, BackendFields(ttl=15.0, weight=3))
    before = apply_accepted(with_backends(A, B), lease, patch(B, DRAINED, duration_s=60.0))

    after = apply_accepted(before, reset(A, B))

    assert app(after).backends == app(before).backends
    assert [kept_reason(each) for each in app(after).backends.values()] == [None, "drain", "lease"]


def test_backends_of_host_names_are_kept() -> None:
    registry = apply_accepted(with_backends(A), put(B))
    backends = {**app(registry).backends, B: replace(app(registry).backends[B], host="a.example")}
    registry = replace(registry, upstreams={"app": replace(app(registry), backends=backends)})

    assert kept_reason(app(apply_accepted(registry, reset(A))).backends[B]) == "host"


def test_a_drain_follows_its_server_to_the_name_in_the_file() -> None:
    named = ResetUpstream(declared=(FileBackend(A), FileBackend(B, "web")), **BASE)

    after = apply_accepted(with_backends(A), put(B, DRAINED), named)

    assert states(after) == {A: "active", "web": "draining"}


@pytest.mark.parametrize("stages", range(len(TO_SUCCESS)))
def test_a_running_deploy_refuses_even_a_forced_reset(stages: int) -> None:
    running = advance(apply_accepted(with_backends(A), start(B)), *TO_SUCCESS[:stages])

    assert refusal_code(running, reset(A, force=True)) is RefusalCode.CONFLICT


def test_the_last_active_backend_is_protected() -> None:
    registry = apply_accepted(with_backends(A), put(B), patch(A, DRAINED))

    assert refusal_code(registry, reset(A)) is RefusalCode.WOULD_EMPTY


def test_the_cache_version_changes_only_if_the_deploy_is_undone() -> None:
    registry = deployed(with_backends(A), B)
    version = registry.deploys["app"].version

    assert apply_accepted(registry, reset(A)).deploys["app"].version > version
    assert apply_accepted(registry, put(C), reset(B)).deploys["app"].version == version


def test_a_later_drain_is_not_attributed_to_the_undone_deploy() -> None:
    registry = apply_accepted(deployed(with_backends(A, B), C), reset(A, B), patch(A, DRAINED))

    assert not is_replaced(registry.deploys["app"], app(registry).backends[A])


def test_the_list_and_serial_of_the_file_become_those_of_the_cluster() -> None:
    applied = app(apply_accepted(with_backends(A), reset(B, serial=4))).last_applied

    assert applied is not None
    assert (list(applied.declared), applied.serial) == ([B], 4)


def test_a_lease_is_untouched_even_if_the_file_lists_its_address() -> None:
    before = apply_accepted(with_backends(A), put(B, BackendFields(ttl=15.0, weight=3)))

    assert app(apply_accepted(before, reset(A, B))).backends == app(before).backends


def test_a_drain_belongs_to_whoever_drained_the_backend_first() -> None:
    backends = app(apply_accepted(with_backends(A, B), patch(B, DRAINED))).backends

    assert [kept_reason(drained(each)) for each in backends.values()] == [None, "drain"]


def test_a_reset_forgets_the_drain_of_a_deploy() -> None:
    after = apply_accepted(deployed(with_backends(A), B), reset(A))

    assert not app(after).backends[A].drained_by_deploy


@pytest.mark.parametrize(
    ("state", "by_deploy", "expected"),
    [
        (State.ACTIVE, False, "active"),
        (State.ACTIVE, True, "active"),
        (State.DRAINING, False, "draining"),
        (State.DRAINING, True, "disabled"),
    ],
)
def test_the_state_of_a_removed_name_replaces_only_the_drain_of_a_deploy(
    state: State, by_deploy: bool, expected: str
) -> None:
    registry = with_backends(A, B)
    server = app(registry).backends[B]
    backends = {
        **app(registry).backends,
        B: replace(server, state=state, drained_by_deploy=by_deploy),
        "off": replace(server, name="off", state=State.DISABLED),
        "on": replace(server, name="on"),
    }
    registry = replace(registry, upstreams={"app": replace(app(registry), backends=backends)})

    assert states(apply_accepted(registry, reset(A, B))) == {A: "active", B: expected}


def test_a_second_name_does_not_inherit_the_drain_of_a_backend_that_stays() -> None:
    both = ResetUpstream(declared=(FileBackend(B), FileBackend(B, "web")), **BASE)

    after = apply_accepted(with_backends(A, B), patch(B, DRAINED), both)

    assert states(after) == {B: "draining", "web": "active"}


@pytest.mark.parametrize(
    ("writes", "is_undone"),
    [
        pytest.param([reset(B, C)], False, id="the file lists the new version"),
        pytest.param([reset(A, B, C)], True, id="an old backend returns"),
        pytest.param([reset(B)], True, id="a new backend is removed"),
        pytest.param([patch(C, DRAINED), reset(B)], False, id="a drained backend is removed"),
        pytest.param(
            [put(D), remove(B), remove(C), reset("10.0.0.5:80")], True, id="all backends are replaced"
        ),
        pytest.param(
            [reset(B, C), patch(B, DRAINED), patch(C, DRAINED, force=True), reset(B, C)],
            False,
            id="nothing is active and nothing changes",
        ),
    ],
)
def test_a_deploy_says_whether_a_reset_has_undone_it(writes: list[Command], is_undone: bool) -> None:
    registry = advance(apply_accepted(with_backends(A), start(B, C)), *TO_SUCCESS)

    deploy = apply_accepted(registry, *writes).deploys["app"]

    assert deploy.summary.endswith("; the upstream has since been reset") is is_undone
