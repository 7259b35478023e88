"""Differences that raise no alarm must still appear in the status or in each reload."""

from lb.control.reload.backend_differences import find_differences, replaced_list_warnings
from lb.edits.file_edits import AppliedRecord, FileUpstreams, ListSource, LoadedLists
from lb.registry.commands import Restore, SyncFile
from lb.registry.serialize import to_dict
from lb.registry.state import Registry
from lb.registry.values import DeclaredBackends, FileBackend
from registry.harness import BASE, BY, A, B, app, apply_accepted, patch, with_backends
from registry.test_deploys import DRAINED
from registry.test_rollouts import play
from registry.test_upstream_reset import deployed

BOTH = (FileBackend(A), FileBackend(B))
FILE = FileUpstreams({"app": BOTH})
RECORDS = {"app": AppliedRecord(BOTH)}


def changed_at_runtime(registry: Registry) -> tuple[str, ...]:
    return find_differences(LoadedLists(FILE), RECORDS, registry).changed_at_runtime


def test_the_drain_of_a_deploy_is_a_difference_but_that_of_an_operator_is_not() -> None:
    assert changed_at_runtime(apply_accepted(deployed(with_backends(A), B), SyncFile(declared=BOTH, **BASE)))
    assert not changed_at_runtime(apply_accepted(with_backends(A, B), patch(A, DRAINED)))


def test_a_backup_from_before_the_file_had_a_list_is_a_difference() -> None:
    backup = to_dict(with_backends(A))
    del backup["upstreams"]["app"]["last_applied"]
    restored = apply_accepted(with_backends(A, B), Restore(content=backup, by=BY, at=1.0))

    assert app(restored).last_applied is None
    assert changed_at_runtime(restored)


def test_the_last_member_of_a_cluster_warns_about_the_list_of_a_former_member() -> None:
    [warning] = replaced_list_warnings(LoadedLists(FILE, is_standalone=True), RECORDS, with_backends(A))

    assert "from the config file of member" in warning


def test_a_reload_warns_if_a_restore_has_replaced_the_list_of_the_active_rollout() -> None:
    active = play(with_backends(A), "offer a b c", DeclaredBackends(FILE.upstreams))
    restored = apply_accepted(active, Restore(content=to_dict(with_backends(A)), by=BY, at=1.0))

    [warning] = replaced_list_warnings(LoadedLists(FILE, source=ListSource.ROLLOUT), {}, restored)

    assert "a backup" in warning
    assert not list(replaced_list_warnings(LoadedLists(FILE), RECORDS, restored)), "the file is overridden"
