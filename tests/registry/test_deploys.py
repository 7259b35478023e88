"""What deploy commands do to the backends, and what other writes do to a deploy."""

from dataclasses import replace
from typing import Any

import pytest

from harness.registries import new_registry
from lb.model import BACKENDS_MAX, State
from lb.registry import deploy_changes
from lb.registry.commands import (
    ApplyFile,
    BackendFields,
    Command,
    RefusalCode,
    RefusalError,
    RemoveBackend,
    Restore,
)
from lb.registry.deploy_changes import replaced_addresses
from lb.registry.deploys import (
    DURATION_MAX_S,
    STEPS_MAX,
    AbortDeploy,
    AdvanceDeploy,
    Deploy,
    DeploySettings,
    DeployStage,
    PromoteDeploy,
    StartDeploy,
    StepResult,
    VersionFigures,
    check_deploy,
)
from lb.registry.serialize import to_dict
from lb.registry.state import Registry
from lb.registry.state_machine import apply
from lb.registry.validate import EDITS_MAX, LABEL_LENGTH_MAX
from lb.registry.values import ChangeStamp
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
    run,
    with_backends,
)

TERM = 3
ABORT = AbortDeploy(reason="no", **BASE)
DRAINED = BackendFields(state=State.DRAINING)
TO_SUCCESS = (DeployStage.SHIFTING, DeployStage.DRAINING, DeployStage.SUCCEEDED)


def start(*addresses: str, **settings: Any) -> StartDeploy:
    return StartDeploy(settings=DeploySettings(len(addresses) or 1, addresses, **settings), **BASE)


def release(version: str) -> BackendFields:
    return BackendFields(ttl=15.0, labels={"release": version})


def advance(registry: Registry, *stages: DeployStage) -> Registry:
    for stage in stages:
        revision = registry.deploys["app"].changed.revision
        registry, reply = apply(registry, AdvanceDeploy(term=TERM, revision=revision, to=stage, **BASE), TERM)
        assert reply.refusal is None
    return registry


def states(registry: Registry) -> dict[str, str]:
    return {key: each.state.value for key, each in registry.upstreams["app"].backends.items()}


def test_success_removes_old_backends_but_keeps_listed_and_leased_ones_drained() -> None:
    added, spare = "10.0.0.4:80", "10.0.0.5:80"
    before = (put(B, release("1")), put(added), put(spare, BackendFields(backup=True)))

    after = advance(apply_accepted(with_backends(A), *before, start(C)), *TO_SUCCESS)

    assert states(after) == {A: "draining", B: "draining", spare: "active", C: "active"}


def test_the_previous_version_can_be_deployed_again_by_address() -> None:
    released = advance(apply_accepted(with_backends(A), start(B)), *TO_SUCCESS)

    assert states(advance(apply_accepted(released, start(A)), *TO_SUCCESS)) == {A: "active"}


def test_a_failed_label_starts_drained_until_it_is_deployed_again() -> None:
    again = start(label=("release", "2"))
    failed = advance(apply_accepted(with_backends(A), again, put(B, release("2"))), DeployStage.ROLLED_BACK)

    restarted = apply_accepted(failed, put(C, release("2")))
    assert states(restarted) == {A: "active", B: "draining", C: "draining"}

    retried = advance(apply_accepted(restarted, again), *TO_SUCCESS)
    assert states(retried) == {A: "draining", B: "active", C: "active"}


def test_a_replaced_version_starts_drained_if_it_registers_again() -> None:
    later, spare, unknown = (f"10.0.0.{number}:80" for number in (4, 5, 6))
    unlabelled = BackendFields(ttl=15.0)
    before = (put(A, unlabelled), put(B, release("1")), start(label=("release", "2")), put(C, release("2")))
    released = advance(apply_accepted(with_backends(), *before), *TO_SUCCESS)
    stopped = apply_accepted(released, *(RemoveBackend(key=key, **BASE) for key in (A, B)))

    restarted = apply_accepted(
        stopped,
        put(A, unlabelled),
        put(B, release("1")),
        put(later, release("3")),
        put(unknown, unlabelled),
    )
    assert {key for key, state in states(restarted).items() if state == "draining"} == {A, B}

    assert states(apply_accepted(stopped, put(A)))[A] == "active"  # An operator adds it permanently.
    assert states(apply_accepted(stopped, put(A, release("2"))))[A] == "active"
    assert states(apply_accepted(stopped, put(spare, replace(release("1"), backup=True))))[spare] == "active"
    enabled = apply_accepted(restarted, patch(B, BackendFields(state=State.ACTIVE)), put(B, release("1")))
    assert states(enabled)[B] == "active"
    back = advance(apply_accepted(restarted, replace(start(label=("release", "1")), force=True)), *TO_SUCCESS)
    assert (states(back)[B], states(back)[C]) == ("active", "draining")


def test_a_label_can_select_more_backends_than_a_deploy_can_list() -> None:
    addresses = [f"10.1.{number // 256}.{number % 256}:80" for number in range(2_000)]
    by_label = StartDeploy(settings=DeploySettings(len(addresses), label=("release", "2")), **BASE)

    assert apply(with_backends(A), by_label, TERM)[1].refusal is None
    assert apply(with_backends(A), start(*addresses), TERM)[1].refusal is not None


def test_abort_and_restore_leave_the_upstream_as_it_was() -> None:
    before = apply_accepted(with_backends(A), put(B, DRAINED))
    running = advance(apply_accepted(before, start(B, C)), DeployStage.SHIFTING)
    restores = [Restore(content=to_dict(each), by=BY, at=2_000.0) for each in (before, running)]

    for command in (ABORT, *restores):
        after = apply_accepted(running, command)
        assert states(after) == states(before)
        assert after.deploys["app"].stage is DeployStage.ABORTED


@pytest.mark.parametrize(
    ("earlier", "command", "code"),
    [
        ([], start(A), RefusalCode.CONFLICT),
        ([put(B, BackendFields(state=State.DRAINING, backup=True))], start(B), RefusalCode.CONFLICT),
        ([put(B), patch(B, DRAINED, duration_s=60.0)], start(B), RefusalCode.CONFLICT),
        ([put(B, release("2"))], start(label=("release", "2")), RefusalCode.CONFLICT),
        ([start(B)], start(C), RefusalCode.CONFLICT),
        ([start(B)], start(C, C), RefusalCode.INVALID),
        ([start(B)], PromoteDeploy(**BASE), RefusalCode.CONFLICT),
        ([], ABORT, RefusalCode.NOT_FOUND),
        ([start(B), ABORT, start(C)], replace(ABORT, deploy_id=2), RefusalCode.CONFLICT),
        (
            [start(B)],
            AdvanceDeploy(term=TERM - 1, revision=2, to=DeployStage.DRAINING, **BASE),
            RefusalCode.PRECONDITION_FAILED,
        ),
        (
            [start(B)],
            AdvanceDeploy(term=TERM, revision=1, to=DeployStage.DRAINING, **BASE),
            RefusalCode.PRECONDITION_FAILED,
        ),
    ],
)
def test_a_refusal_changes_nothing(earlier: list[Command], command: Command, code: RefusalCode) -> None:
    before = apply_accepted(with_backends(A), *earlier)

    after, reply = apply(before, command, TERM)

    assert reply.refusal is not None
    assert reply.refusal.code is code
    assert (after.upstreams, after.deploys) == (before.upstreams, before.deploys)


def test_a_failed_label_starts_drained_under_the_key_of_an_old_backend() -> None:
    running = apply_accepted(with_backends(A), put(B, release("1")), start(label=("release", "2")))

    recreated = apply_accepted(running, ABORT, put(B, release("2")))
    assert states(recreated)[B] == "draining"

    enabled = apply_accepted(recreated, patch(B, BackendFields(state=State.ACTIVE)), put(B, release("2")))
    assert states(enabled)[B] == "active"


def test_a_restore_does_not_fail_a_label_that_has_taken_over_in_the_backup() -> None:
    before = with_backends(A)
    draining = advance(
        apply_accepted(before, start(label=("release", "2")), put(B, release("2"))), DeployStage.DRAINING
    )
    restore = Restore(content=to_dict(draining), by=BY, at=2_000.0)

    for current in (before, draining):
        after = advance(apply_accepted(current, restore, put(C, release("2"))), DeployStage.SUCCEEDED)
        assert states(after) == {A: "draining", B: "active", C: "active"}

    undone = apply_accepted(draining, Restore(content=to_dict(before), by=BY, at=2_000.0))
    assert undone.deploys["app"].stage is DeployStage.ABORTED


@pytest.mark.parametrize("decision", [ABORT, PromoteDeploy(**BASE)])
@pytest.mark.parametrize(
    ("stage", "code"),
    [(DeployStage.DRAINING, RefusalCode.CONFLICT), (DeployStage.ROLLED_BACK, RefusalCode.NOT_FOUND)],
)
def test_a_deploy_is_decided_only_once(decision: Command, stage: DeployStage, code: RefusalCode) -> None:
    decided = advance(apply_accepted(with_backends(A), start(B)), DeployStage.SHIFTING, stage)

    assert refusal_code(decided, decision) is code


def test_only_force_aborts_a_deploy_that_has_clients_but_no_old_backend() -> None:
    waiting = apply_accepted(with_backends(A), start(B), patch(A, DRAINED, force=True))
    shifting = advance(waiting, DeployStage.SHIFTING)

    assert refusal_code(shifting, ABORT) is RefusalCode.WOULD_EMPTY
    assert states(apply_accepted(shifting, replace(ABORT, force=True))) == {A: "draining"}
    assert states(apply_accepted(waiting, ABORT)) == {A: "draining"}


def test_a_version_without_an_active_backend_cannot_take_over() -> None:
    shifting = advance(apply_accepted(with_backends(A), start(B, C), patch(B, DRAINED)), DeployStage.SHIFTING)
    promote = PromoteDeploy(**BASE)

    assert refusal_code(apply_accepted(shifting, patch(C, DRAINED)), promote) is RefusalCode.WOULD_EMPTY
    assert states(apply_accepted(shifting, promote))[A] == "draining"


def test_old_backends_that_an_operator_changes_during_the_drain_stay_so() -> None:
    unlisted = apply_accepted(new_registry(), ApplyFile(declared=None, **BASE))
    before = apply_accepted(unlisted, put(A), put(B), put("10.0.0.4:80"), start(C))
    changes = remove(A), patch(B, BackendFields(state=State.ACTIVE))

    changed = apply_accepted(advance(before, DeployStage.DRAINING), *changes)

    assert states(advance(changed, DeployStage.SUCCEEDED)) == {B: "active", C: "active"}


def test_the_address_of_a_failed_deploy_can_be_added_again() -> None:
    assert states(apply_accepted(with_backends(A), start(B), ABORT, put(B)))[B] == "active"


def test_the_version_of_a_backup_backend_is_not_retired() -> None:
    spare = put(B, replace(release("1"), backup=True))
    running = apply_accepted(with_backends(A), spare, start(label=("release", "2")), put(C, release("2")))

    assert states(apply_accepted(advance(running, *TO_SUCCESS), put(B, release("1"))))[B] == "active"


@pytest.mark.parametrize(("old", "active_min", "needed"), [(4, 0.5, 2), (3, 0.5, 2), (25, 0.28, 7)])
def test_only_force_deploys_fewer_backends_than_active_min(old: int, active_min: float, needed: int) -> None:
    def deploy(expect: int, **more: Any) -> StartDeploy:
        settings = DeploySettings(expect, label=("release", "2"))
        return StartDeploy(settings=settings, active_min=active_min, **BASE | more)

    registry = with_backends(*(f"10.0.0.{number}:80" for number in range(old)))

    assert refusal_code(registry, deploy(needed - 1)) is RefusalCode.WOULD_EMPTY
    apply_accepted(registry, deploy(needed - 1, force=True))
    apply_accepted(registry, deploy(needed))


def test_the_number_of_running_deploys_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deploy_changes, "RUNNING_MAX", 1)
    running = apply_accepted(with_backends(A), first_file(A, upstream="web"), start(B))
    second = replace(start(B), upstream="web")

    assert refusal_code(running, second) is RefusalCode.TOO_MANY
    apply_accepted(running, ABORT, second)


def test_the_new_backends_are_limited_to_the_networks_of_the_token() -> None:
    limited = apply_accepted(with_backends(A), replace(start(B), networks=("10.0.0.0/8",)))

    assert app(limited).backends[B].networks == ("10.0.0.0/8",)
    assert refusal_code(with_backends(A), replace(start(B), networks=("all",))) is RefusalCode.INVALID


@pytest.mark.parametrize("addresses", [("nowhere",), ("web",), (B, B)])
def test_invalid_addresses_are_refused(addresses: tuple[str, ...]) -> None:
    registry = apply_accepted(with_backends(A), put("web", BackendFields(address=C)))

    assert refusal_code(registry, start(*addresses)) is RefusalCode.INVALID


def deploy_with(**changes: Any) -> Deploy:
    """Return a deploy by label. Each change is to a field of the deploy, or of its settings."""
    own = {name: changes.pop(name) for name in ("stage", "step", "results", "reason") if name in changes}
    settings = replace(DeploySettings(1, label=("release", "2")), **changes)
    return Deploy(1, settings, changed=ChangeStamp(BY, 1, 0.0), **own)


def by_address(count: int) -> dict[str, Any]:
    return {"label": None, "addresses": tuple(f"10.0.0.1:{port + 1}" for port in range(count))}


@pytest.mark.parametrize(
    ("valid", "invalid"),
    [
        ({}, {"label": None}),
        (by_address(1), {"addresses": (B,)}),
        (by_address(EDITS_MAX), by_address(EDITS_MAX + 1)),
        ({"label": ("a", "")}, {"label": ("a b", "")}),
        ({"label": ("a", "x" * LABEL_LENGTH_MAX)}, {"label": ("a", "x" * (LABEL_LENGTH_MAX + 1))}),
        ({"split_by": "request"}, {"split_by": "x" * (LABEL_LENGTH_MAX + 1)}),
        ({"expect": 1}, {"expect": 0}),
        ({"expect": 2}, {"expect": 2.0}),
        ({"expect": BACKENDS_MAX}, {"expect": BACKENDS_MAX + 1}),
        ({"steps": tuple(range(1, STEPS_MAX + 1))}, {"steps": tuple(range(1, STEPS_MAX + 2))}),
        ({"steps": (1, 100)}, {"steps": (0, 100)}),
        ({"steps": (100,)}, {"steps": (101,)}),
        ({"steps": ()}, {"steps": (2.5, 100)}),
        ({"steps": (10, 50)}, {"steps": (50, 10)}),
        ({"steps": (10, 11)}, {"steps": (10, 10)}),
        ({"step": 0}, {"step": -1}),
        ({"stage": DeployStage.SHIFTING, "step": 1}, {"stage": DeployStage.SHIFTING, "step": 0}),
        ({"stage": DeployStage.SHIFTING, "step": 3}, {"stage": DeployStage.SHIFTING, "step": 4}),
        ({"step_time_s": 1}, {"step_time_s": 0.9}),
        ({"health_timeout_s": DURATION_MAX_S}, {"health_timeout_s": DURATION_MAX_S + 1}),
    ],
)
def test_the_limits_of_a_deploy(valid: dict[str, Any], invalid: dict[str, Any]) -> None:
    check_deploy("app", deploy_with(**valid))

    with pytest.raises(RefusalError):
        check_deploy("app", deploy_with(**invalid))


@pytest.mark.parametrize(("upstream", "is_valid"), [("gone", True), ("a b", False)])
def test_a_backup_can_have_a_deploy_of_any_valid_upstream_name(upstream: str, is_valid: bool) -> None:
    saved = replace(with_backends(A), deploys={upstream: deploy_with()})

    _, reply = run(with_backends(A), Restore(content=to_dict(saved), by=BY, at=2_000.0))

    assert (reply.refusal is None) is is_valid


def result(new_requests: int, analysis: str) -> StepResult:
    return StepResult(10, VersionFigures(50), VersionFigures(new_requests), analysis)


def test_the_result_of_each_step_is_kept() -> None:
    registry, results = apply_accepted(with_backends(A), start(B)), (result(0, "passed"), result(5, "passed"))

    for each in (*results, None):
        step = AdvanceDeploy(term=0, revision=registry.revision, to=DeployStage.SHIFTING, result=each, **BASE)
        registry = apply_accepted(registry, step)

    assert registry.deploys["app"].results == results


@pytest.mark.parametrize(
    ("results", "is_verified"),
    [
        ([], False),
        ([result(0, "inconclusive")], False),
        ([result(0, "passed")], False),
        ([result(5, "unverified")], False),
        ([result(0, "inconclusive"), result(5, "failing")], False),
        ([result(1, "inconclusive")], True),
        ([result(0, "inconclusive"), result(5, "passed")], True),
    ],
)
def test_only_requests_to_the_new_version_verify_it(results: list[StepResult], is_verified: bool) -> None:
    assert deploy_with(results=tuple(results)).is_verified is is_verified


@pytest.mark.parametrize(
    ("stage", "changes", "percentage", "summary"),
    [
        ("waiting", {}, 0, "is waiting for healthy backends and a baseline"),
        ("shifting", {"step": 1}, 10, "sends 10% of the clients to the new backends"),
        ("shifting", {"step": 2, "split_by": "request"}, 50, "sends 50% of the requests to the new backends"),
        ("draining", {"step": 1}, 100, "is draining the old backends"),
        ("succeeded", {"results": (result(5, "passed"),)}, 100, "succeeded"),
        ("succeeded", {}, 100, "succeeded, but was not verified by client requests"),
        ("succeeded", {"reason": "down"}, 100, "replaced the old backends, but has a problem: down"),
        ("rolled-back", {"step": 2, "reason": "slow"}, 0, "was rolled back: slow"),
        ("aborted", {"reason": "no"}, 0, "was aborted: no"),
        ("aborted", {}, 0, "was aborted by a restore"),
    ],
)
def test_the_percentage_and_summary_of_each_stage(
    stage: str, changes: dict[str, Any], percentage: int, summary: str
) -> None:
    deploy = deploy_with(stage=DeployStage(stage), **changes)

    assert (deploy.percentage, deploy.summary) == (percentage, summary)


def test_the_description_lists_the_backends_that_have_changed() -> None:
    def describe(command: StartDeploy) -> str:
        after, reply = run(with_backends(A), command)
        return command.describe(reply, after)

    waiting = "app: deploy 2 is waiting for healthy backends and a baseline"

    assert describe(start(label=("release", "2"))) == waiting
    assert describe(start(B)).startswith(f"{waiting}; ")
    assert B in describe(start(B))


def test_replaced_addresses_belong_to_the_version_that_lost() -> None:
    def replaced(stage: DeployStage, *later: Command) -> set[str]:
        registry = apply_accepted(advance(running, stage), *later)
        return replaced_addresses(app(registry), registry.deploys["app"])

    old = put("blue", replace(release("1"), address=B))
    new = put("green", replace(release("2"), address=C))
    running = apply_accepted(with_backends(A), old, start(label=("release", "2")), new)

    assert replaced(DeployStage.ROLLED_BACK) == {C}
    assert replaced(DeployStage.DRAINING, remove(A)) == {A, B}
    assert replaced(DeployStage.DRAINING, put(B, release("2"))) == {A}


def test_a_restore_ends_a_deploy_unless_it_has_taken_over_in_the_backup_too() -> None:
    def stage_after_restore(current: Registry, saved: Registry) -> DeployStage:
        return (
            apply_accepted(current, Restore(content=to_dict(saved), by=BY, at=2_000.0)).deploys["app"].stage
        )

    waiting = apply_accepted(with_backends(A), start(B))
    draining = advance(waiting, DeployStage.DRAINING)
    succeeded = advance(draining, DeployStage.SUCCEEDED)
    next_one = advance(apply_accepted(succeeded, start(C)), DeployStage.DRAINING)

    for current, saved in ((draining, waiting), (waiting, draining), (next_one, draining)):
        assert stage_after_restore(current, saved) is DeployStage.ABORTED
    assert stage_after_restore(succeeded, waiting) is DeployStage.SUCCEEDED


def test_a_restore_that_undoes_a_deploy_gives_the_cache_a_new_version() -> None:
    before = with_backends(A)
    deployed = advance(apply_accepted(before, start(B)), *TO_SUCCESS)
    restore = Restore(content=to_dict(before), by=BY, at=2_000.0)

    undone = apply_accepted(deployed, restore)

    assert undone.deploys["app"].version == undone.revision
    assert apply_accepted(undone, restore).deploys == undone.deploys
    drained = apply_accepted(deployed, put(C), patch(B, DRAINED))
    assert apply_accepted(drained, replace(restore, content=to_dict(deployed))).deploys == deployed.deploys
