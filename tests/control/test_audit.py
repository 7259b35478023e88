"""The audit log has a line for every kind of write."""

import logging
from typing import Any

import pytest

from harness.registries import new_registry
from lb.cluster.log.state_machine import AppliedEntry, StateMachine
from lb.control.history import audit
from lb.control.history.audit import BATCH_THRESHOLD, LINE_MAX, format_audit_line, write_audit_lines
from lb.model import State
from lb.raft.membership import ConfChange, MemberChange
from lb.raft.messages import Entry, EntryKind
from lb.registry.client_blocks import BlockClient
from lb.registry.codec import encode_command
from lb.registry.commands import (
    COMMANDS,
    ApplyFile,
    BackendFields,
    Command,
    EndOverrides,
    ExpireLeases,
    MoveMember,
    PatchBackend,
    PatchUpstream,
    PutBackend,
    RaiseFeatureLevel,
    RemoveBackend,
    RemoveUpstream,
    RenewLease,
    ResetUpstream,
    Restore,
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
from lb.registry.members import encode_member_context
from lb.registry.migration import MigrateRegistry
from lb.registry.places import ExpirePlace, SetPlace
from lb.registry.primaries import ForgetPrimary, OpenPrimary, SetPrimary
from lb.registry.purges import PurgeCache
from lb.registry.revision_bump import BumpRevision
from lb.registry.rollouts import EndRollout, ProposeRollout, VoteOnRollout
from lb.registry.serialize import to_dict
from lb.registry.splits import SetSplits
from lb.registry.values import Actor, DeclaredBackends, FileBackend
from lb.telemetry.daemon_log import FIELDS, MultiLineMessage
from registry.harness import intents_due

OPS = Actor(token="ops", member="b", source="api", note="rack 7 moves")
AT = 1_764_000_000.0
PATCH = PatchBackend(upstream="u0", key="a:1", fields=BackendFields(weight=2), by=OPS, at=AT)
END = "at 2025-11-24T16:00:00Z, by ops on b (api): rack 7 moves"
FILE = Actor(member="a", source="file")


class Log:
    """A log whose entries are applied as on a member."""

    def __init__(self, *, knows_app: bool = True) -> None:
        self.machine = StateMachine(new_registry())
        self.index = 0
        if knows_app:
            self.write(ApplyFile(**common(by=FILE, declared=None)))

    def entry(self, kind: EntryKind, data: bytes) -> AppliedEntry:
        self.index += 1
        return self.machine.apply(Entry(self.index, 1, kind, data))

    def write(self, command: Command) -> str:
        applied = self.entry(EntryKind.NORMAL, encode_command(command))
        assert applied.changed, applied.reply
        return format_audit_line(applied)

    def member(self, what: MemberChange, context: bytes) -> str:
        return format_audit_line(self.entry(EntryKind.CONF, ConfChange(what, 7, context).encode()))


def common(**more: Any) -> dict[str, Any]:
    return {"upstream": "app", "by": OPS, "at": AT, **more}


def test_line_has_the_change_revision_author_and_reason() -> None:
    log = Log()

    assert log.write(PutBackend(**common(key="a:1"))) == f"audit: app: a:1 added; revision 2 {END}"
    assert (
        log.write(PatchBackend(**common(key="a:1", fields=BackendFields(weight=3, labels={"zone": "x"}))))
        == f"audit: app: a:1 now has weight 3, labels zone=x; revision 3 {END}"
    )


def _over(log: Log) -> EndOverrides:
    """End a temporary drain."""
    log.write(PatchBackend(**common(key="c:1", fields=BackendFields(state=State.DRAINING), duration_s=9.0)))
    return EndOverrides(by=OPS, at=AT + 9, due=intents_due(log.machine.registry, AT + 9))


def _without_backends(log: Log) -> dict[str, str]:
    """Apply the writes that concern locks and routes."""
    own: dict[str, Any] = {"lock": "nightly", "by": OPS, "at": AT}
    lines = {"acquire-lock": log.write(AcquireLock(owner="db1", ttl=30, idempotency_key="k", **own))}
    token = log.machine.registry.locks["nightly"].token
    lines["release-lock"] = log.write(ReleaseLock(token=token, **own))
    log.write(AcquireLock(owner="db1", ttl=30, idempotency_key="l", **own))
    lines["end-locks"] = log.write(EndLocks(at=AT, requests=(("nightly", f"{OPS.token}/l"),)))
    shares = (("api", 0.99), ("canary", 0.01))
    lines["set-splits"] = log.write(SetSplits(splits=(("shop", ()), ("api", shares)), by=OPS, at=AT))
    assert "shop set to the config file values; traffic split of route api set to 99%" in lines["set-splits"]
    names = ("shop.example.org",)
    failed = HostOrder(names[0], failure=HostFailure(HostState.FAILED, 1, 1, 61, "no route"))
    lines["put-hosts"] = log.write(PutHosts(site="s", names=names, by=OPS, at=AT))
    lines["record-host-orders"] = log.write(RecordHostOrders(orders=(failed,), by=OPS, at=AT))
    lines["retry-hosts"] = log.write(RetryHosts(site="s", names=names, by=OPS, at=AT))
    saved = (SavedHost(names[0], "s", "saas", 1),)
    lines["restore-hosts"] = log.write(RestoreHosts(start="", end="~", saved=saved, by=OPS, at=AT))
    lines["remove-hosts"] = log.write(RemoveHosts(site="s", names=names, by=OPS, at=AT))
    labelled = BackendFields(address="10.0.0.9:80", labels={"host": names[0]})
    log.write(PutBackend(upstream="app", key="shop", fields=labelled, site="s", by=OPS, at=AT))
    log.write(RemoveBackend(upstream="app", key="shop", force=True, by=OPS, at=AT))
    lines["expire-hosts"] = log.write(ExpireHosts(names=names, by=OPS, at=AT + VACANT_S))
    lines["block-client"] = log.write(BlockClient(client="192.0.2.1", duration_s=60, by=OPS, at=AT))
    lines["set-maintenance"] = log.write(
        SetMaintenance(site="shop", enabled=True, allow=("::1",), by=OPS, at=AT)
    )
    assert "site shop is in maintenance mode, except for ::1" in lines["set-maintenance"]
    zone = SetPlace(key="zone a", is_out=True, networks=("::2",), duration_s=60.0, by=OPS, at=AT)
    lines["set-place"] = log.write(zone)
    assert "zone a is out of service until" in lines["set-place"]
    lines["expire-place"] = log.write(ExpirePlace(key="zone a", until=AT + 60, by=OPS, at=AT))
    assert "zone a is in service" in lines["expire-place"]
    lines["set-primary"] = log.write(SetPrimary(upstream="db", endpoint="10.0.0.6:5432", by=OPS, at=AT))
    assert "db: the primary is 10.0.0.6:5432" in lines["set-primary"]
    epoch = log.machine.registry.primaries["db"].epoch
    lines["open-primary"] = log.write(OpenPrimary(upstream="db", epoch=epoch, by=OPS, at=AT))
    lines["forget-primary"] = log.write(ForgetPrimary(upstream="db", epoch=epoch, by=OPS, at=AT))
    purge = PurgeCache(tags=("a", "b"), path="/x", route="shop", by=OPS, at=AT)
    lines["purge-cache"] = log.write(purge)
    return lines


def _of_deploys(log: Log) -> dict[str, str]:
    """Apply the writes of an aborted deploy and of a promoted one."""
    start = StartDeploy(**common(settings=DeploySettings(1, ("d:1",)), force=True))
    lines = {"start-deploy": log.write(start), "abort-deploy": log.write(AbortDeploy(**common(reason="no")))}
    log.write(start)
    revision = log.machine.registry.revision
    lines["advance-deploy"] = log.write(
        AdvanceDeploy(**common(term=1, revision=revision, to=DeployStage.SHIFTING))
    )
    lines["promote-deploy"] = log.write(PromoteDeploy(**common()))
    assert "was aborted: no; d:1 removed" in lines["abort-deploy"]
    assert f"app: deploy {revision} sends 10% of the clients" in lines["advance-deploy"]
    return lines


def test_every_kind_of_write_has_a_message() -> None:
    log = Log(knows_app=False)
    backends = (FileBackend("a:1", None, 1, False),)
    lines = {
        "apply-file": log.write(ApplyFile(**common(by=FILE, declared=backends))),
        "sync-file": log.write(SyncFile(**common(by=FILE, declared=(*backends, FileBackend("b:1", "n", 2))))),
        "put-backend": log.write(PutBackend(**common(key="c:1", fields=BackendFields(ttl=15.0)))),
        "patch-backend": log.write(
            PatchBackend(**common(key="a:1", fields=BackendFields(state=State.DRAINING)))
        ),
        "end-overrides": log.write(_over(log)),
        "patch-upstream": log.write(
            PatchUpstream(
                **common(edits=(("a:1", BackendFields(weight=2)), ("c:1", BackendFields(weight=4))))
            )
        ),
        "remove-backend": log.write(RemoveBackend(**common(key="n"))),
    }
    saved = to_dict(log.machine.registry)
    renewal = AppliedEntry(9, 1, log.machine.registry, True, RenewLease(**common(key="c:1")), _reply())
    lines["renew-lease"] = format_audit_line(renewal)
    lease = log.machine.registry.upstreams["app"].backends["c:1"].lease
    lines["expire-leases"] = log.write(ExpireLeases(at=AT, term=1, due=(("app", "c:1", lease),)))
    log.member(MemberChange.ADD, encode_member_context("c", "10.0.0.3:9901", OPS, AT))
    lines["move-member"] = log.write(MoveMember(by=OPS, at=AT, member=7, address="10.0.0.4:9901"))
    lines["reset-upstream"] = log.write(ResetUpstream(**common(declared=backends)))
    lines["remove-upstream"] = log.write(RemoveUpstream(**common(force=True)))
    lines["restore"] = log.write(Restore(by=OPS, at=AT, content=saved))
    lines |= _without_backends(log) | _of_deploys(log)
    lines["bump-revision"] = log.write(BumpRevision(by=OPS, at=AT))
    lines["set-election"] = log.write(SetElection(algorithm="paxos", by=OPS, at=AT))
    lines["migrate-registry"] = log.write(MigrateRegistry(to="etcd://10.0.0.9", by=OPS, at=AT))

    assert {*lines, "raise-feature-level", "record-role"} | OF_ROLLOUTS == set(COMMANDS)
    starts = {
        "apply-file": "a:1 added; revision 1 ",
        "sync-file": "n added; ",
        "patch-backend": "a:1 now has state draining; ",
        "patch-upstream": "a:1 now has weight 2; c:1 now has weight 4; ",
        "remove-backend": "n removed; ",
        "renew-lease": "lease of c:1 renewed; ",
        "reset-upstream": "reset to the config file: a:1 now has weight 1; ",
        "remove-upstream": "upstream removed from the registry; ",
    }
    for kind, start in starts.items():
        assert lines[kind].startswith(f"audit: app: {start}")
    assert lines["apply-file"].endswith("by file on a")
    expired = "audit: lease expired: app c:1 is suspect (kept after a mass expiry); "
    assert lines["expire-leases"].startswith(expired)
    assert lines["expire-leases"].endswith("by lease")
    assert lines["move-member"].startswith("audit: member c changed its address to 10.0.0.4:9901; ")
    assert lines["restore"].startswith("audit: restored from a backup: app ")
    assert lines["end-overrides"].startswith("audit: temporary change expired: app c:1 now has state active")
    assert lines["block-client"].startswith("audit: client 192.0.2.1 is blocked until ")
    assert "cache purged: tag a or b, path /x, route shop; " in lines["purge-cache"]
    assert lines["migrate-registry"].startswith("audit: registry migrated to etcd://10.0.0.9; ")
    assert lines["acquire-lock"].startswith("audit: lock nightly is held by db1 with fencing token ")
    assert lines["release-lock"].startswith("audit: lock nightly was released; ")
    assert lines["end-locks"].startswith("audit: lock nightly was released; ")


OF_ROLLOUTS = {"propose-rollout", "vote-on-rollout", "end-rollout", "expire-rollout"}


def test_rollouts_are_logged() -> None:
    log, lines = Log(), dict[str, str]()
    offer = ProposeRollout(name="x.toml", config="x = 1", voters=("a",), by=Actor(member="a"), at=AT)
    lines["propose-rollout"] = log.write(offer)
    of: dict[str, Any] = {"rollout": log.machine.registry.revision, "by": Actor(member="a"), "at": AT}
    declared = DeclaredBackends({"web": (FileBackend("d:1"),)})
    lines["vote-on-rollout"] = log.write(VoteOnRollout(digest=declared.digest(), declared=declared, **of))
    lines["end-rollout"] = log.write(EndRollout(action="rollback", **of))
    rollout = f"audit: rollout {of['rollout']} (x.toml) is"
    assert lines["propose-rollout"].startswith(f"{rollout} voting, 0 of 1 have voted; ")
    assert lines["vote-on-rollout"].startswith(f"{rollout} active; web d:1 added; ")
    assert lines["end-rollout"].startswith(f"{rollout} reverted: rolled back by an operator; ")


def test_membership_changes_are_logged_with_their_author() -> None:
    log = Log(knows_app=False)
    context = encode_member_context("c", "10.0.0.3:9901", OPS, AT)
    changes = MemberChange.ADD, MemberChange.PROMOTE, MemberChange.DEMOTE, MemberChange.REMOVE

    lines = [log.member(what, context) for what in changes]

    assert lines == [
        f"audit: member c added as a learner; revision 1 {END}",
        f"audit: member c promoted to voter; revision 2 {END}",
        f"audit: member c demoted to learner; revision 3 {END}",
        f"audit: member c removed; revision 4 {END}",
    ]


def test_local_caller_is_logged_as_local() -> None:
    line = Log().write(PutBackend(upstream="app", by=Actor(member="a"), at=AT, key="a:1"))

    assert line.endswith("by local operator on a (api)")


def test_feature_level_change_is_logged() -> None:
    registry = new_registry()
    command = RaiseFeatureLevel(by=Actor(source="cluster"), at=0.0, level=1)

    line = format_audit_line(AppliedEntry(1, 1, registry, True, command, _reply()))

    assert line == "audit: cluster feature level set to 1; revision 0, by the cluster"


def _reply() -> Any:
    applied = Log().entry(
        EntryKind.NORMAL, encode_command(PutBackend(upstream="app", by=OPS, at=AT, key="a:1"))
    )
    return applied.reply


def test_line_length_is_limited() -> None:
    log = Log()
    backends = tuple(FileBackend(f"a:{number}", None, 1, False) for number in range(1, 101))
    labels = {f"{index:02}" + "k" * 60: "v" * 250 for index in range(8)}

    added = log.write(ApplyFile(**common(declared=backends)))
    edits = tuple((each.address, BackendFields(labels=labels)) for each in backends)
    line = log.write(PatchUpstream(**common(edits=edits)))
    by = Actor(token="t", member="a", note="n" * 10_000)

    assert "and 95 more" in added
    assert len(line) == LINE_MAX
    assert line.endswith(f"...; revision 3 {END}")
    noted = format_audit_line(
        AppliedEntry(1, 1, log.machine.registry, True, RaiseFeatureLevel(by=by, at=AT, level=1), _reply())
    )
    assert len(noted) < 400


def test_many_new_upstreams_of_a_file_share_a_line(caplog: pytest.LogCaptureFixture) -> None:
    log = Log(knows_app=False)
    backends = (FileBackend("a:1"),)
    commands = [
        ApplyFile(**common(upstream=f"u{number}", by=FILE, declared=backends))
        for number in range(BATCH_THRESHOLD + 1)
    ]
    entries = [log.entry(EntryKind.NORMAL, encode_command(each)) for each in commands]

    write_audit_lines([*entries[:BATCH_THRESHOLD], log.entry(EntryKind.NORMAL, encode_command(PATCH))])
    few = caplog.records.pop().getMessage().splitlines()
    write_audit_lines(entries)
    [line] = caplog.records.pop().getMessage().splitlines()

    assert len(few) == BATCH_THRESHOLD + 1
    assert line == (
        f"audit: {BATCH_THRESHOLD + 1} new upstreams added with their backends from a config file: "
        f"{', '.join(each.upstream for each in commands)}; revisions 1 to {BATCH_THRESHOLD + 1} at "
        "2025-11-24T16:00:00Z, by file on a"
    )


def test_many_upstreams_are_logged_separately_for_each_author(caplog: pytest.LogCaptureFixture) -> None:
    log = Log(knows_app=False)
    others = Actor(source="file", member="b")
    commands = [
        ApplyFile(**common(upstream=f"u{number}", by=by, declared=(FileBackend("a:1"),)))
        for number, by in enumerate([FILE, others] * (BATCH_THRESHOLD + 1))
    ]
    write_audit_lines([log.entry(EntryKind.NORMAL, encode_command(each)) for each in commands])
    lines = caplog.records.pop().getMessage().splitlines()
    assert [line.rpartition(", ")[2] for line in lines] == ["by file on a", "by file on b"]
    assert ": u0, u2, " in lines[0]


def test_audit_lines_ignore_the_log_level(caplog: pytest.LogCaptureFixture) -> None:
    log = Log()
    before = logging.getLogger().level
    logging.getLogger().setLevel(logging.ERROR)
    try:
        write_audit_lines([log.entry(EntryKind.NORMAL, encode_command(PutBackend(**common(key="a:1"))))])
    finally:
        logging.getLogger().setLevel(before)

    assert audit.log.name == "lb.audit"
    [record] = [each for each in caplog.records if each.name == "lb.audit"]
    assert record.getMessage() == f"audit: app: a:1 added; revision 2 {END}"
    assert isinstance(record.msg, MultiLineMessage)
    [(_, about)] = record.msg  # The fields of a JSON log line.
    assert [about[name] for name in FIELDS] == ["app", "a:1", common()["by"].token, 2]
