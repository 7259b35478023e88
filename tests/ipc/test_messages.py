"""Process messages are fully typed, survive their encoding, and keep the upgrade protocol stable."""

import json
from collections.abc import Iterator
from dataclasses import MISSING, fields, is_dataclass
from types import UnionType
from typing import Any, Literal, get_args, get_origin, get_type_hints, is_typeddict

import pytest

from lb.admin.explain.plugin_dry_run import DryRunJob, DryRunResult
from lb.certificates.order import order_messages as order
from lb.control.parsing.parser_process import ParseRequest, ParseResult
from lb.ipc import supervisor_messages as msg
from lb.ipc import worker_messages as link
from lb.ipc.message import decode_message, encode_message
from lb.supervisor import handover
from lb.supervisor.fork_server import ForkRequest

UNIONS = {
    "worker to supervisor": msg.FromWorker,
    "controller to supervisor": msg.FromController,
    "supervisor to worker": msg.ToWorker,
    "supervisor to controller": msg.ToController,
    "worker to controller": link.FromWorker,
    "controller to worker": link.FromController,
    "old to new supervisor": handover.FromOld,
    "new to old supervisor": handover.FromNew,
    "parser to controller": ParseResult,
    "to helper processes": ParseRequest | ForkRequest | DryRunJob | order.Request,
    "from helper processes": DryRunResult
    | handover.PreflightReport
    | order.Progress
    | order.Success
    | order.Failure,
}
each_channel = pytest.mark.parametrize("union", UNIONS.values(), ids=UNIONS)

# Each line has a kind of message and its required fields. Nested fields follow a dot.
UPGRADE_PROTOCOL_4 = """\
abort
begin build settings.workers settings.shutdown_delay_s settings.drain_timeout_s settings.log stay_alive
block-clients until
cache format
controller-ready
counters retired
drained
end-transfers timeout_s
exit
failed reason
handover-complete
hello protocol
released
reload
reopen-logs
serving
settings workers shutdown_delay_s drain_timeout_s log
snapshot
sockets sockets.address
start-children
still-draining indexes
stop
stop-now
stop-request drain_timeout_s
successor pid
superseded
take-control disk_failed
unbind addresses
"""


def field_types(kind: Any) -> dict[str, Any]:
    """Return the types of the fields of a dataclass or a TypedDict."""
    hints = get_type_hints(kind)
    return {each.name: hints[each.name] for each in fields(kind)} if is_dataclass(kind) else hints


def nested_types(kind: Any) -> Iterator[Any]:
    yield kind
    has_fields = is_dataclass(kind) or is_typeddict(kind)
    for each in field_types(kind).values() if has_fields else get_args(kind):
        yield from nested_types(each)


def example(kind: Any) -> Any:
    """Return a value of a type in which no optional field is None and no list is empty."""
    if is_dataclass(kind) or is_typeddict(kind):
        return kind(**{name: example(each) for name, each in field_types(kind).items()})
    origin, args = get_origin(kind), get_args(kind)
    if origin is Literal:
        return args[0]
    if origin is UnionType:
        return example(args[0])
    if origin in (list, tuple):
        return origin(example(each) for each in args if each is not ...)
    if origin is dict:
        return {"a": example(args[1])} if is_dataclass(args[1]) else {}
    return {str: "a", int: 1, float: 1.5, bool: True, object: None}[kind]


def required_fields(kind: Any) -> Iterator[str]:
    for each in fields(kind):
        if each.default is MISSING:
            inner = next(filter(is_dataclass, nested_types(field_types(kind)[each.name])), None)
            yield from [f"{each.name}.{name}" for name in required_fields(inner)] if inner else [each.name]


@each_channel
def test_no_message_contains_untyped_data(union: UnionType) -> None:
    """The type checker cannot find a misspelt key in `dict[str, Any]`."""
    assert [cls for cls in get_args(union) if {Any, dict, list} & set(nested_types(cls))] == []


@each_channel
def test_every_message_survives_encoding(union: UnionType) -> None:
    for message in map(example, get_args(union)):
        assert decode_message(json.loads(encode_message(message)), union) == message


def test_a_file_name_need_not_be_valid_utf8() -> None:
    message = msg.ReloadFinished("cannot read \udcff.toml")
    assert decode_message(json.loads(encode_message(message)), msg.FromController) == message


def test_unknown_fields_are_ignored_and_absent_ones_have_defaults() -> None:
    data = {"kind": "sockets", "added": 1, "sockets": [{"address": ":80", "added": 2}]}
    assert decode_message(data, handover.FromOld) == handover.Sockets([handover.SocketInfo(":80")])


def test_upgrade_protocol_changes_only_with_its_version() -> None:
    """A kind or a field with a default may be added. Any other change needs a new `PROTOCOL`."""
    classes = get_args(handover.FromOld | handover.FromNew)
    lines = sorted(" ".join([cls.kind, *required_fields(cls)]) for cls in classes)
    assert (handover.PROTOCOL, lines) == (4, UPGRADE_PROTOCOL_4.splitlines())


def test_the_messages_with_which_versions_refuse_each_other_never_change() -> None:
    assert encode_message(msg.Hello("abc")) == b'{"kind":"hello","build":"abc"}'
    assert encode_message(handover.Hello(7)) == b'{"kind":"hello","protocol":7}'
    assert encode_message(handover.Abort()) == b'{"kind":"abort"}'
