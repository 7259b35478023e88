"""The limits and the storage of retired addresses. `edits/test_late_commits.py` tests the rule itself."""

from dataclasses import replace

import pytest

from harness.registries import new_registry
from lb.model import State
from lb.registry.commands import BackendFields, RefusalCode, Restore
from lb.registry.deploys import AbortDeploy
from lb.registry.safeguards import retirement
from lb.registry.serialize import to_dict
from lb.registry.state import Registry, state_hash
from lb.registry.values import FileBackend, Retirement
from registry.harness import (
    BY,
    A,
    B,
    C,
    app,
    apply_accepted,
    first_file,
    json_round_trip,
    patch,
    put,
    refusal_code,
    remove,
    run,
)
from registry.test_deploys import TO_SUCCESS, advance, start
from registry.test_ownership import listing, reload, serving

DRAIN = BackendFields(state=State.DRAINING)


def deploy(registry: Registry, *addresses: str) -> Registry:
    for address in addresses:
        registry = advance(apply_accepted(registry, start(address)), *TO_SUCCESS)
    return registry


def test_the_oldest_retired_addresses_are_forgotten_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retirement, "RETIRED_MAX", 2)

    record = app(deploy(listing(FileBackend(A)), C, B, "10.0.0.4:80")).retirement

    assert record is not None
    assert (set(record.retired), record.deployed) == ({B, C}, ("10.0.0.4:80",))


def test_a_restore_brings_back_the_retired_addresses_of_the_backup() -> None:
    before = listing(FileBackend(A))
    after = deploy(before, B, A)

    for current, backup in ((before, after), (after, before)):
        restored = apply_accepted(current, Restore(content=json_round_trip(to_dict(backup)), by=BY, at=1.0))
        assert app(restored).retirement == app(backup).retirement
        assert state_hash(restored) != state_hash(current)


def test_a_backup_with_an_invalid_retired_address_is_refused() -> None:
    registry = listing(FileBackend(A))
    edited = replace(app(registry), retirement=Retirement({"not an address": 1}, ()))
    content = json_round_trip(to_dict(replace(registry, upstreams={"app": edited})))

    assert refusal_code(registry, Restore(content=content, by=BY, at=1.0)) is RefusalCode.INVALID


def test_a_drain_follows_its_server_if_the_names_are_renumbered() -> None:
    registry = reload(new_registry(), FileBackend(A, "web1"), FileBackend(B, "web2"), FileBackend(C, "web3"))
    registry = apply_accepted(registry, patch("web2", DRAIN))

    assert serving(reload(registry, FileBackend(B, "web1"), FileBackend(C, "web2"))) == [C]


def test_a_refusal_does_not_call_a_version_retired_that_never_served() -> None:
    started = apply_accepted(listing(FileBackend(A)), start(B))
    aborted = apply_accepted(started, AbortDeploy(upstream="app", reason="too slow", by=BY, at=2.0))
    registry, applied = deploy(aborted, C), aborted.applied_list("app")
    assert applied is not None

    _, reply = run(registry, replace(first_file(B), base=applied.version))

    assert reply.refusal is not None
    assert reply.refusal.detail.endswith(f"deploy {started.revision} of app tried before it was aborted")


def test_the_author_of_a_drain_or_removal_is_kept_until_the_address_returns() -> None:
    registry = listing(FileBackend(A), FileBackend(B), FileBackend(C))
    registry = apply_accepted(registry, replace(patch(A, DRAIN), at=5.0), replace(remove(B), at=6.0))

    registry = reload(registry, FileBackend(A, "web", weight=2), FileBackend(B), FileBackend(C))
    assert {address: each.at for address, each in app(registry).withdrawn.items()} == {A: 5.0, B: 6.0}

    registry = apply_accepted(registry, patch("web", BackendFields(state=State.ACTIVE)), put(B))
    assert not app(registry).withdrawn
