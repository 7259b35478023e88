"""Which other uses of a replaced address keep a deploy from succeeding."""

from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast

import pytest

from harness.registries import new_registry
from lb.admin.controller_api import ControllerApi
from lb.admin.peers.shared_addresses import AddressUse, find_address_uses
from lb.model import State
from lb.registry.commands import BackendFields, Command
from lb.registry.deploys import DeployStage
from lb.registry.state import Registry
from lb.registry.values import Actor, FileBackend
from registry.harness import A, B, C, apply_accepted, first_file, patch, put
from registry.test_deploys import advance, start

LEASE = BackendFields(ttl=15.0)
OTHER_TOKEN: dict[str, Any] = {"by": Actor(token="agent"), "networks": ("10.0.0.0/8",)}


def uses(registry: Registry) -> list[AddressUse]:
    instance = SimpleNamespace(
        store=SimpleNamespace(registry=registry),
        config=SimpleNamespace(upstream={"app": None, "other": None}),
        resolved=lambda: {"old.example:80": (A,)},
        forced=dict,
    )
    return find_address_uses(cast(ControllerApi, instance), "app", registry.deploys["app"])


def deploying(*commands: Command) -> Registry:
    files = first_file(A), first_file(C, upstream="other"), first_file(A, upstream="not-in-the-config")
    return apply_accepted(new_registry(), *files, *commands, start(B))


@pytest.mark.parametrize(
    ("command", "blocks"),
    [
        (put(A), [True]),
        (put("web", BackendFields(address=A)), [True]),
        (put("old.example:80"), [True]),
        (put(f"https://{A}"), [True]),
        (put(A, BackendFields(backup=True)), [True]),
        (put(A, LEASE), [True]),
        (put(A, LEASE, **OTHER_TOKEN), [False]),
        (put(A, LEASE, by=Actor(token="agent")), [False]),
        (put(A, BackendFields(state=State.DRAINING)), []),
        (put(B), []),
    ],
)
def test_a_backend_of_another_upstream(command: Command, blocks: list[bool]) -> None:
    running = deploying(replace(command, upstream="other"))

    for registry in (running, advance(running, DeployStage.DRAINING)):
        assert [each.is_blocking for each in uses(registry)] == blocks


def test_another_token_cannot_block_a_deploy_from_inside_the_upstream() -> None:
    running = deploying(put(C, LEASE, **OTHER_TOKEN))

    for registry in (running, advance(running, DeployStage.DRAINING)):
        assert uses(registry) == [AddressUse("other", C, is_blocking=False)]


def test_another_token_cannot_block_a_deploy_through_a_name_that_the_file_lists() -> None:
    registry = deploying(put("web", BackendFields(address=A, ttl=15.0), upstream="other", **OTHER_TOKEN))
    other = registry.upstreams["other"]
    assert other.last_applied is not None
    listed = replace(other.last_applied, declared={"web": FileBackend(address=C, name="web")})
    upstreams = {**registry.upstreams, "other": replace(other, last_applied=listed)}

    assert uses(replace(registry, upstreams=upstreams)) == [AddressUse("other", A, is_blocking=False)]


def test_a_socket_path_that_cannot_be_resolved_is_compared_as_it_is() -> None:
    registry = deploying(put("unix:/proc/1/root/app.sock", LEASE, upstream="other", **OTHER_TOKEN))

    assert uses(registry) == []


def test_an_old_backend_that_is_enabled_again_blocks_the_end_of_the_drain() -> None:
    draining = advance(deploying(), DeployStage.DRAINING)

    assert uses(draining) == []
    assert uses(apply_accepted(draining, patch(A, BackendFields(state=State.ACTIVE)))) == [("app", A, True)]
