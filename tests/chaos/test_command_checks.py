"""Test the checker of operators' commands: a correct history passes, and each violation is reported."""

from dataclasses import replace

import pytest

from chaos.checkers import ReportedRevision
from chaos.command_checks import DEPLOY, PRIMARY, SUBJECTS, SentCommand, find_command_violations
from simulator.histories import End

each_subject = pytest.mark.parametrize("subject", SUBJECTS)


class ModelCluster:
    """A correct cluster, in which each operator has sent two commands."""

    def __init__(self) -> None:
        self.sent: list[SentCommand] = []
        self.events: list[ReportedRevision] = []
        self.final: dict[str, str] = {}
        for value in ("first", "second"):
            for subject in SUBJECTS:
                self.send(subject, value)

    def send(self, subject: str, value: str) -> None:
        revision = len(self.events) + 1
        self.sent.append(SentCommand(subject, f"{subject} {value}", value, End.OK, revision))
        text = f"app: deploy {revision} is waiting for healthy backends" if subject == DEPLOY else ""
        self.events.append(ReportedRevision(revision, self.sent[-1].note, (), text))
        self.final[subject] = value
        if subject == DEPLOY:
            self.leader_decides(f"app: deploy {revision} is draining the old backends")
            self.leader_decides(f"app: deploy {revision} succeeded")
            self.final[subject] = f"{revision} succeeded"

    def leader_decides(self, text: str) -> None:
        self.events.append(ReportedRevision(len(self.events) + 1, "", (), text))

    def commands(self, subject: str) -> list[SentCommand]:
        return [each for each in self.sent if each.subject == subject]

    def attribute(self, revision: int, note: str) -> None:
        self.events[revision - 1] = replace(self.events[revision - 1], call=note)

    def violations(self) -> str:
        return "\n".join(find_command_violations(self.sent, self.events, {"a": self.final}))


@pytest.fixture
def cluster() -> ModelCluster:
    return ModelCluster()


def test_correct_history_passes(cluster: ModelCluster) -> None:
    assert cluster.violations() == ""


@each_subject
def test_lost_command_is_reported(cluster: ModelCluster, subject: str) -> None:
    del cluster.events[cluster.commands(subject)[1].revision - 1]
    assert f"not applied at that revision: SentCommand(subject='{subject}'" in cluster.violations()


@each_subject
def test_command_that_one_member_lost_is_reported(cluster: ModelCluster, subject: str) -> None:
    final = {"a": cluster.final, "b": cluster.final | {subject: "first"}}
    [wrong] = find_command_violations(cluster.sent, cluster.events, final)
    assert wrong.startswith(f"b has the {subject} 'first'")


@each_subject
def test_reordered_commands_are_reported(cluster: ModelCluster, subject: str) -> None:
    first, second = cluster.commands(subject)
    first.revision, second.revision = second.revision, first.revision
    for command in (first, second):
        cluster.attribute(command.revision, command.note)
    assert "applied out of order" in cluster.violations()


@each_subject
def test_repeated_or_refused_command_is_reported(cluster: ModelCluster, subject: str) -> None:
    first, second = cluster.commands(subject)
    first.end = End.FAILED
    cluster.leader_decides("")
    cluster.attribute(len(cluster.events), second.note)
    assert "refused, but applied" in cluster.violations()
    assert "applied more than once" in cluster.violations()


def test_command_without_a_response_may_or_may_not_be_applied(cluster: ModelCluster) -> None:
    cluster.sent[0].end, cluster.sent[0].revision = End.UNKNOWN, 0
    cluster.sent.append(SentCommand(PRIMARY, "never applied", "third"))
    assert cluster.violations() == ""


def test_switch_needs_no_revision_only_if_the_leader_chose_that_backend(cluster: ModelCluster) -> None:
    cluster.leader_decides("db: the primary is third (previously second)")
    cluster.final[PRIMARY] = "third"
    cluster.sent.append(SentCommand(PRIMARY, "unchanged", "third", End.OK, len(cluster.events)))
    assert cluster.violations() == ""
    cluster.sent[-1].value = "fourth"
    assert "not applied at that revision" in cluster.violations()


def test_reordered_stages_of_a_deploy_are_reported(cluster: ModelCluster) -> None:
    *others, draining, succeeded = cluster.events
    cluster.events = [*others, replace(draining, text=succeeded.text), replace(succeeded, text=draining.text)]
    assert "succeeded, but deploy 12 is waiting" in cluster.violations()
