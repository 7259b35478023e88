"""A registry with data of every kind, a valid example of every command, and their mutations."""

from collections.abc import Iterator
from functools import cache
from math import inf, nan
from typing import Any

from harness.registries import new_registry
from lb.model import State
from lb.registry.client_blocks import BlockClient
from lb.registry.commands import (
    ApplyFile,
    BackendFields,
    Command,
    EndOverrides,
    ExpireLeases,
    MoveMember,
    RaiseFeatureLevel,
    RecordRole,
    RemoveUpstream,
    RenewLease,
    ResetUpstream,
    SetElection,
    SyncFile,
)
from lb.registry.deploys import (
    AbortDeploy,
    AdvanceDeploy,
    DeploySettings,
    DeployStage,
    PromoteDeploy,
    StartDeploy,
    StepResult,
    VersionFigures,
)
from lb.registry.host_backends import VACANT_S, ExpireHosts
from lb.registry.host_commands import (
    HostOrder,
    PutHosts,
    RecordHostOrders,
    RemoveHosts,
    RestoreHosts,
    RetryHosts,
    SavedHost,
)
from lb.registry.hosts import HostFailure, HostState
from lb.registry.locks import AcquireLock, EndLocks, ReleaseLock
from lb.registry.maintenance import SetMaintenance
from lb.registry.members import apply_member_change, encode_member_context
from lb.registry.migration import MigrateRegistry
from lb.registry.places import ExpirePlace, SetPlace
from lb.registry.primaries import ForgetPrimary, OpenPrimary, SetPrimary
from lb.registry.purges import PurgeCache
from lb.registry.revision_bump import BumpRevision
from lb.registry.rollouts import EndRollout, ExpireRollout, ProposeRollout, VoteOnRollout
from lb.registry.splits import SetSplits
from lb.registry.state import Registry
from lb.registry.state_machine import apply
from lb.registry.values import DeclaredBackends, FileBackend, RolloutState
from registry.harness import BASE, BY, A, B, C, edit, first_file, patch, put, remove
from registry.test_hosts import ISSUED

TERM = 1
ABOUT: dict[str, Any] = {"by": BY, "at": 1_000.5}
SHOP, BLOG = "shop.example.org", "blog.example.org"
NESTED: Any = []
for _ in range(300):  # This is deeper than orjson can write.
    NESTED = [NESTED]
ODD_VALUES: tuple[Any, ...] = (
    *(None, True, 0, -1, 3.0, 1e9, 10**11, 10**15, 2**63 - 1, 2**64, 1e300, -1e300, nan, inf),
    *("", "7", "::::", "\ud800", "a\tb\0", [], ["x"], {}, {"x": 1}, NESTED),
)


def mutations(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield a description and a copy of a JSON value for each single change, at any depth."""
    yield from ((f"= {ascii(odd)[:20]}", odd) for odd in ODD_VALUES)
    if isinstance(value, dict):
        yield "with an extra key", {**value, "extra": 1}
        for key, item in value.items():
            others = {name: each for name, each in value.items() if name != key}
            yield f"without {key}", others
            for odd in ("", "::::", "\ud800"):
                yield f"with {key} renamed to {odd!a}", {**others, odd: item}
            yield from ((f"{key} {how}", {**value, key: new}) for how, new in mutations(item))
    elif isinstance(value, list):
        for index, item in enumerate(value):
            before, after = value[:index], value[index + 1 :]
            yield f"without item {index}", before + after
            yield f"with item {index} twice", [*value, item]
            yield from ((f"{index} {how}", [*before, new, *after]) for how, new in mutations(item))


class _Log:
    def __init__(self) -> None:
        member = encode_member_context("a", A, BY, 1.0)
        self.registry = apply_member_change(new_registry(), "add", 7, member)
        self.steps: list[tuple[Registry, Command]] = []

    def attempt(self, *commands: Command) -> None:
        """Record commands that would each succeed now, without keeping their effects."""
        for command in commands:
            assert apply(self.registry, command, TERM)[1].refusal is None, command
            self.steps.append((self.registry, command))

    def commit(self, command: Command) -> None:
        self.attempt(command)
        self.registry, _ = apply(self.registry, command, TERM)


@cache
def history() -> tuple[list[tuple[Registry, Command]], Registry]:
    """Return commands that succeed, each with the registry before it, and a registry to back up."""
    log = _Log()
    _write_backends(log)
    _write_tables(log)
    _roll_out_and_deploy(log)
    return log.steps, log.registry


def _write_backends(log: _Log) -> None:
    named = FileBackend(C, "named", 2, backup=True)
    log.commit(first_file(A, serial=3))
    leased = BackendFields(B, 2, State.ACTIVE, False, {"host": BLOG}, 15.0)
    log.commit(put("web", leased, site="s", networks=("10.0.0.0/8",), idempotency_key="k"))
    log.commit(patch("web", BackendFields(weight=3, state=State.DRAINING), duration_s=60.0, force=True))
    log.attempt(
        edit({A: BackendFields(weight=5), "web": None}, if_match=(log.registry.revision,), active_min=0.5),
        RenewLease(key="web", **BASE),
        remove("web", force=True),
        ExpireLeases(term=TERM, due=(("app", "web", 1),), witnessed=(("app", "web"),), at=1_100.0),
        EndOverrides(due=(("app", "web", 1_060.5),), **ABOUT),
        ApplyFile(
            base=(1, 1.0),
            serial=3,
            unconfirmed_since=1.0,
            is_standalone=True,
            declared=(FileBackend(A), named),
            **BASE,
        ),
        SyncFile(declared=(FileBackend(A), named), serial=4, **BASE),
        RemoveUpstream(force=True, **BASE),
        ResetUpstream(declared=(FileBackend(A), named), serial=4, **BASE),
        RaiseFeatureLevel(level=1, **ABOUT),
        SetElection(algorithm="paxos", **ABOUT),
        MoveMember(member=7, address=B, **ABOUT),
        RecordRole(member=7, role="auto", zone="a", listed=True, **ABOUT),
        MigrateRegistry(to="members", **ABOUT),
        BumpRevision(highest_known=50, **ABOUT),
    )
    vacant, _ = apply(log.registry, remove("web", force=True))
    log.steps.append((vacant, ExpireHosts(names=(BLOG,), by=BY, at=2_000.0 + VACANT_S)))


def _write_tables(log: _Log) -> None:
    log.commit(SetSplits(splits=(("r", (("app", 1.0),)),), **ABOUT))
    log.commit(BlockClient(client="203.0.113.7", duration_s=7_200.0, **ABOUT))
    log.commit(SetMaintenance(site="s", enabled=True, allow=("10.0.0.0/8",), **ABOUT))
    place = SetPlace(
        key="zone a",
        is_out=True,
        networks=("192.0.2.0/24",),
        names=("a.test:80",),
        duration_s=60.0,
        checked_at=log.registry.revision,
        checked={"app": 1},
        **ABOUT,
    )
    log.commit(place)
    log.attempt(ExpirePlace(key="zone a", until=place.at + 60, **ABOUT))
    log.commit(PurgeCache(tags=("a",), host=SHOP, path="/", route="r", **ABOUT))
    log.commit(SetPrimary(endpoint=A, epoch=0, **BASE))
    log.attempt(
        OpenPrimary(epoch=log.registry.revision, **BASE), ForgetPrimary(epoch=log.registry.revision, **BASE)
    )

    log.commit(AcquireLock(lock="x", owner="o", ttl=30.0, wait=5.0, idempotency_key="l", **ABOUT))
    log.attempt(ReleaseLock(lock="x", token=log.registry.revision, **ABOUT))
    log.attempt(EndLocks(requests=(("x", "ops/l"),), term=TERM, **ABOUT))

    log.commit(PutHosts(site="s", names=(SHOP,), hosts_max=9, **ABOUT))
    failure = HostFailure(HostState.FAILED, 1, 900, 2_000, "no")
    log.commit(RecordHostOrders(orders=(HostOrder(SHOP, ISSUED, failure),), **ABOUT))
    log.attempt(RetryHosts(site="s", names=(SHOP,), **ABOUT), RemoveHosts(site="s", names=(SHOP,), **ABOUT))
    log.attempt(RestoreHosts(start="", end="~", saved=(SavedHost(SHOP, "t", "o", 1.0),), **ABOUT))


def _roll_out_and_deploy(log: _Log) -> None:
    log.commit(ProposeRollout(name="n", config="#", voters=("a",), confirm_within=9.0, **ABOUT))
    rollout = log.registry.revision
    declared = DeclaredBackends({"app": (FileBackend(A, weight=2),)}, 5, {"app": 0.1})
    log.commit(VoteOnRollout(rollout=rollout, digest=declared.digest(), declared=declared, **ABOUT))
    log.attempt(EndRollout(rollout=rollout, action="rollback", **ABOUT))
    log.attempt(ExpireRollout(term=TERM, rollout=rollout, state=RolloutState.UNCONFIRMED, **ABOUT))

    log.attempt(StartDeploy(settings=DeploySettings(1, label=("version", "2")), **BASE))
    settings = DeploySettings(1, ("10.0.0.9:80",), None, (50, 100), 5.0, 9.0, "request")
    log.commit(StartDeploy(settings=settings, networks=("10.0.0.0/8",), **BASE))
    result = StepResult(0, VersionFigures(9, 1, 1, 2, 1.5, 2.5), VersionFigures(), "passed")
    to = DeployStage.SHIFTING
    log.commit(AdvanceDeploy(term=TERM, revision=log.registry.revision, to=to, result=result, **BASE))
    log.attempt(PromoteDeploy(**BASE), AbortDeploy(reason="no", **BASE))
