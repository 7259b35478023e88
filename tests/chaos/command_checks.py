"""
Checks the history of the commands for runtime hosts, maintenance mode, primaries and deploys.

Each subject, such as a site's maintenance mode, has one operator, who sends one command at a time.
The events must therefore report its commands in that order, and the last one determines its final state.
The leader also changes primaries and deploys, which the check learns from the text of its events.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from chaos.checkers import ReportedRevision
from simulator.histories import End

HOST, HOST_BACKEND, MAINTENANCE, PRIMARY, DEPLOY = SUBJECTS = (
    "host", "host backend", "maintenance", "primary", "deploy",
)  # fmt: skip
_PRIMARY_TEXT = re.compile(r"[^ ]+: (?:the primary is ([^ ]+)|no primary)")
_DEPLOY_TEXT = re.compile(r"[^ ]+: deploy (\d+) (is waiting|is draining|succeeded|was aborted)")
_SUCCEEDED_WITH_PROBLEM = "replaced the old backends"  # How an event then describes that stage.
_NEXT_STAGES = {
    "is waiting": ("is draining", "was aborted"),
    "is draining": ("succeeded",),
    "succeeded": ("is waiting",),
    "was aborted": ("is waiting",),
}


@dataclass(slots=True)
class SentCommand:
    """
    One command, which its events identify by `note`.

    Attributes:
        value: The subject's state after the command. For a deploy, the events determine the state.
        revision: The revision in the response, if `end` is OK.
    """

    subject: str
    note: str
    value: str = ""
    end: End = End.UNKNOWN
    revision: int = 0


def find_command_violations(
    sent: Sequence[SentCommand], events: Sequence[ReportedRevision], final: Mapping[str, Mapping[str, str]]
) -> list[str]:
    """
    Return all violations.

    Args:
        sent: The commands, in the order in which each operator sent them.
        events: Every revision since before the first command, in order.
        final: For each member, the state of each subject after the last event.
    """
    commands = {each.note: each for each in sent}
    states: dict[str, list[tuple[int, str]]] = {subject: [] for subject in SUBJECTS}
    applied: dict[str, list[int]] = {}
    for event in events:
        if command := commands.get(event.call):
            applied.setdefault(command.note, []).append(event.revision)
        if found := _DEPLOY_TEXT.match(event.text.replace(_SUCCEEDED_WITH_PROBLEM, "succeeded")):
            states[DEPLOY].append((event.revision, f"{found[1]} {found[2]}"))
        elif command:
            states[command.subject].append((event.revision, command.value))
        elif found := _PRIMARY_TEXT.match(event.text):
            states[PRIMARY].append((event.revision, found[1] or ""))
    wrong = [*_check_outcomes(sent, applied, states[PRIMARY]), *_check_order(sent, applied)]
    wrong += _check_stages(states[DEPLOY])
    for member, shown in final.items():
        wrong += [
            f"{member} has the {subject} {shown[subject]!r}, but revision {at} made it {value!r}"
            for subject, changes in states.items()
            for at, value in changes[-1:]
            if shown[subject] != value
        ]
    return wrong


def _check_outcomes(
    sent: Sequence[SentCommand], applied: Mapping[str, list[int]], primaries: Sequence[tuple[int, str]]
) -> Iterator[str]:
    """Check that a command was applied once if it was acknowledged, and never if it was refused."""
    for command in sent:
        revisions = applied.get(command.note, [])
        if len(revisions) > 1:
            yield f"applied more than once, at {revisions}: {command}"
        elif command.end is End.FAILED and revisions:
            yield f"refused, but applied at {revisions[0]}: {command}"
        elif command.end is End.OK and revisions != [command.revision]:
            # A switch changes nothing if the leader has already chosen that backend, possibly before
            # the first event.
            chosen = [value for at, value in primaries if at <= command.revision]
            if revisions or command.subject != PRIMARY or chosen[-1:] not in ([], [command.value]):
                yield f"acknowledged, but not applied at that revision: {command}"


def _check_order(sent: Sequence[SentCommand], applied: Mapping[str, list[int]]) -> Iterator[str]:
    """Check that no command was applied before one that had been acknowledged when it was sent."""
    acknowledged: dict[str, SentCommand] = {}
    for command in sent:
        earlier = acknowledged.get(command.subject)
        if earlier and any(at <= earlier.revision for at in applied.get(command.note, [])):
            yield f"applied out of order: {command}, before {earlier}"
        if command.end is End.OK:
            acknowledged[command.subject] = command


def _check_stages(changes: Sequence[tuple[int, str]]) -> Iterator[str]:
    """Check that each deploy passes through its stages in order, and ends before the next one starts."""
    last_id, last_stage = "", "succeeded"
    for at, state in changes:
        id_, _, stage = state.partition(" ")
        expected_id = str(at) if stage == "is waiting" else last_id
        if stage not in _NEXT_STAGES.get(last_stage, ()) or id_ != expected_id:
            yield f"revision {at} says that deploy {state}, but deploy {last_id} {last_stage}"
        last_id, last_stage = id_, stage
