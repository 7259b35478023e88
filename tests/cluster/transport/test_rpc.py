"""The declared peer calls: their encoding, their validation, and peers with an older protocol."""

import asyncio
import re
import struct
from collections.abc import Iterator
from dataclasses import fields, is_dataclass, replace
from pathlib import Path
from typing import Any

import orjson
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import TypeAdapter

import lb.certificates.hosts.host_copies  # The controller declares these calls only if it uses ACME.
import lb.control.controller  # noqa: F401  # Declares all other calls.
from cluster.test_member import BY, alone
from cluster.transport.harness import (
    CLUSTER_ID,
    WAIT_TIMEOUT_S,
    Member,
    RawClient,
    address_of,
    claim_of,
    instances,
    listening_socket,
    make_instances,
    run,
    until,
    with_secret,
)
from lb.cluster.embedded.raft_replica import RaftReplica
from lb.cluster.log.registry_store import NoQuorum, UnknownOutcome
from lb.cluster.membership import calls
from lb.cluster.membership.peer_diagnosis import ClusterIdAndStore, probe_member
from lb.cluster.operations.operations import ClusterOperations
from lb.cluster.transport.connection import PeerRefused
from lb.cluster.transport.frames import FrameKind, encode_frame
from lb.cluster.transport.handshake import UPGRADE_HINT
from lb.cluster.transport.rpc import (
    Call,
    Done,
    MalformedMessageError,
    RpcHandler,
    decode_message,
    encode_message,
)
from lb.config.sections.schema import Config
from lb.discovery.guards.admin_address_guard import AdminEndpointTracker
from lb.registry import values
from lb.support.sanitize import sanitize

REFERENCE = Path(__file__).parents[3] / "docs/design/formats.md"
# Parallel test processes import modules in different orders, but must collect the same list.
CALLS: list[Any] = sorted(
    (each for each in Call.__subclasses__() if each.__module__.startswith("lb.")),
    key=lambda each: each.__name__,
)
MESSAGES = list(dict.fromkeys([*CALLS, *(each.reply_type for each in CALLS)]))
STAMP = values.ChangeStamp(BY, 0, 0.0)

TEXT = st.text(max_size=8) | st.sampled_from(["10.0.0.1:1", "unix:/\0", "[::1", CLUSTER_ID, "halted"])
ANY_JSON = st.recursive(
    st.none() | st.booleans() | st.integers(-(1 << 63), (1 << 64) - 1) | st.floats() | TEXT,
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(TEXT, inner, max_size=2),
    max_leaves=3,
)


def plausible(schema: dict[str, Any], named: dict[str, Any]) -> st.SearchStrategy[Any]:
    """Generate JSON with the shape of a schema. Custom validators may still reject it."""
    if "$ref" in schema:
        return plausible(named[schema["$ref"].rpartition("/")[2]], named)
    if "anyOf" in schema:
        return st.one_of([plausible(each, named) for each in schema["anyOf"]])
    if "properties" in schema:
        return st.fixed_dictionaries(
            {key: plausible(each, named) for key, each in schema["properties"].items()}
        )
    if schema["type"] == "object":
        keys = st.sampled_from(
            ["1", "2"] if schema.get("title") in ("Registry Hashes", "Stops") else ["1", "a", "b"]
        )
        return st.dictionaries(keys, plausible(schema["additionalProperties"], named), max_size=2)
    if schema["type"] == "array":
        fixed = [plausible(each, named) for each in schema.get("prefixItems", ())]
        return (
            st.tuples(*fixed).map(list) if fixed else st.lists(plausible(schema["items"], named), max_size=2)
        )
    scalars: dict[str, st.SearchStrategy[Any]] = {
        "integer": st.integers(schema.get("minimum", -(1 << 63)), schema.get("maximum", (1 << 64) - 1)),
        "number": st.floats(allow_nan=False, allow_infinity=False),
        "string": st.sampled_from(schema["enum"]) if "enum" in schema else TEXT,
        "boolean": st.booleans(),
        "null": st.none(),
    }
    return scalars[schema["type"]]


def json_of(kind: Any) -> st.SearchStrategy[Any]:
    """Fails for a type with an undeclared part, such as `dict` or `Any`, which nothing would validate."""
    schema = TypeAdapter(kind).json_schema()
    return plausible(schema, schema.get("$defs", {}))


def places_in(value: Any) -> Iterator[tuple[Any, Any]]:
    """Yield the container and the key of every nested value."""
    if isinstance(value, dict | list):
        for key in list(value) if isinstance(value, dict) else range(len(value)):
            yield value, key
            yield from places_in(value[key])


@pytest.mark.parametrize("kind", MESSAGES, ids=lambda kind: kind.__name__)
def test_corrupted_message_is_rejected_or_can_be_encoded_again(kind: Any) -> None:
    @settings(max_examples=25)
    @given(json_of(kind), st.data())
    def check(message: Any, data: st.DataObject) -> None:
        root = [message]
        container, key = data.draw(st.sampled_from(list(places_in(root))))
        container[key] = data.draw(ANY_JSON | st.just(container[key]))
        try:
            decoded = decode_message(kind, orjson.dumps(root[0]))
        except MalformedMessageError as error:
            assert sanitize(error.message) == error.message  # noqa: PT017  # Either outcome is valid.
        else:
            assert isinstance(decoded, kind)
            assert decode_message(kind, encode_message(decoded)) == decoded

    check()


@pytest.mark.parametrize(
    ("kind", "body", "error"),
    [
        (calls.RenewLock, b"", "not valid JSON"),
        (calls.RenewLock, b"[" * 100_000, "not valid JSON"),
        (calls.RenewLock, b'{"x":%b%b}' % (b"[" * 500, b"]" * 500), "not valid JSON"),
        (calls.RenewLock, b'{"name":"\\ud800","token":1}', "not valid JSON"),
        (calls.RenewLock, b'["a",1]', "the message: "),
        (calls.RenewLock, b'{"name":"a"}', "token: Field required"),
        (calls.RenewLock, b'{"name":"a","token":"1"}', "token: "),
        (calls.RenewLock, b'{"name":"a","token":true}', "token: "),
        (calls.RenewLock, b'{"name":"a","token":1%b}' % (b"0" * 30), "token: "),
        (calls.RenewedLease, b'{"ttl":NaN}', "not valid JSON"),
        (calls.RenewedLease, b'{"ttl":1e999}', "not valid JSON"),
        (calls.Join, b'{"member":0,"address":"h:1"}', "member: "),
        (calls.Join, b'{"member":1,"address":"unix:/s"}', "must have the form host:port"),
        (calls.Join, b'{"member":1,"address":"[::1"}', "must have the form host:port"),
        (calls.Joined, b'{"cluster":"g","members":[]}', "cluster: "),
    ],
    ids=lambda value: repr(value)[:40],
)
def test_malformed_message_gets_a_clear_error(kind: Any, body: bytes, error: str) -> None:
    with pytest.raises(MalformedMessageError, match=error):
        decode_message(kind, body)


def test_unknown_fields_are_ignored_at_any_depth() -> None:
    body = b'{"to":null,"new":[1],"by":{"member":"a","source":"api","new":{}}}'

    assert decode_message(calls.TransferLeadership, body) == calls.TransferLeadership(None, BY)


def test_reference_lists_every_call_with_its_fields() -> None:
    def names(kind: Any) -> list[str]:
        assert is_dataclass(kind)
        return [each.name for each in fields(kind)]

    rows = re.findall(r"^\| `(\w+)` \|(.*)\|(.*)\|$", REFERENCE.read_text(), re.MULTILINE)
    documented = {method: [re.findall(r"`(\w+)`", cell) for cell in cells] for method, *cells in rows}

    assert len(CALLS) == len(documented), "each call must have its own name"
    assert documented == {each.method: [names(each), names(each.reply_type)] for each in CALLS}


def test_any_valid_status_report_can_be_used(tmp_path: Path) -> None:
    reports: list[calls.StatusReport] = []

    @settings(max_examples=40)
    @given(json_of(calls.StatusReport))
    def collect(message: Any) -> None:
        reports.append(decode_message(calls.StatusReport, orjson.dumps(message)))

    def tracker_for(report: calls.StatusReport) -> AdminEndpointTracker:
        return AdminEndpointTracker(lambda: (Config(), {"b": report.instance.admin_addresses}, {}, {}))

    async def use_all() -> None:
        async with alone(tmp_path) as member:
            other = values.Member(2, "b", "10.0.0.2:1", voter=False, changed=STAMP)
            member.active.registry = replace(member.registry, members={**member.registry.members, 2: other})
            for report in reports:
                member.monitor.reports = {"b": report}
                await member.monitor.halt_if_diverged()
                admins = tracker_for(report)
                assert "10.9.9.9:80" not in admins.current
                assert orjson.loads(orjson.dumps(ClusterOperations(member).status()))["members"][1]["live"]

    collect()
    run(use_all())


async def test_malformed_call_and_reply_fail_only_that_call(caplog: pytest.LogCaptureFixture) -> None:
    async def renew(request: calls.RenewLock) -> Done:
        return Done()

    a, b = make_instances(2, with_secret)
    b.handlers = [calls.RenewLock.handled_by(renew)]
    async with instances(a, b):
        a.connect_to(b)
        await until(lambda: a.reaches(b))
        with pytest.raises(PeerRefused, match="b received a malformed renew_lock call: name: "):
            await a.call(2, "renew_lock", {}, WAIT_TIMEOUT_S)
        for _ in range(2):  # The harness serves a `status` call with different types.
            with pytest.raises(PeerRefused, match="b sent a malformed reply to the status call: identity: "):
                await a.peers.call(2, ForeignStatus({}), WAIT_TIMEOUT_S)
        assert await a.peers.call(2, calls.RenewLock("nightly", 1), WAIT_TIMEOUT_S) == Done()

    assert caplog.text.count("malformed reply") == 1
    assert not any(record.exc_info for record in caplog.records)


class ForeignStatus(Call[calls.StatusReport], method="status"):
    params: dict[str, Any]


async def test_malformed_reply_from_the_leader_is_an_unknown_outcome(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader may have made the change. A former leader must not forward the call again."""

    async def reply(*_: object) -> dict[str, Any]:
        return {"name": 7}

    a, b = make_instances(2, with_secret)
    b.handlers = [RpcHandler(calls.TransferLeadership, reply)]
    async with instances(a, b), alone(tmp_path) as member:
        a.connect_to(b)
        await until(lambda: a.reaches(b))
        operations, request = ClusterOperations(member), calls.TransferLeadership(None, BY)
        [handler] = [each for each in operations.rpc_handlers() if each.call is calls.TransferLeadership]
        with monkeypatch.context() as patch:
            patch.setattr(RaftReplica, "is_leader", False)
            patch.setattr(member, "peers", a.peers)
            patch.setattr(member, "_leader", b.id)
            with pytest.raises(UnknownOutcome, match="malformed reply"):
                await operations.call_leader(request)
            with pytest.raises(NoQuorum, match="a is not the cluster leader"):
                await handler.run(request, b.claim)


# --- Older protocols ------------------------------------------------------------------------------


async def test_protocol_1_initiator_is_told_about_the_mismatch(caplog: pytest.LogCaptureFixture) -> None:
    claim = b'{"group":"","member":0,"name":"b","address":"h:1","version":"0.9","build":"b","level":3}'
    hello = struct.pack("<8sHHBB8s32sH", b"accrdgrp", 1, 1, 1, 1, b"b" * 8, b"n" * 32, len(claim)) + claim
    (a,) = make_instances(1, with_secret)
    async with instances(a):
        old = await (await Member.to(a.address)).prepare(claim_of("b"))
        await old.write_bytes(encode_frame(FrameKind.HELLO, hello))
        [(kind, body)] = await old.frames()
        await old.wait_closed()

    detail = "a (Accord 1.0) supports peer protocol 7, but the other instance supports 1"
    hint = UPGRADE_HINT
    assert (kind, orjson.loads(body)) == (
        FrameKind.REFUSED,
        {"code": "protocol", "detail": detail, "hint": hint},
    )
    assert f"127.0.0.1 is refused: {detail} ({hint})" in caplog.text


async def test_older_responder_is_diagnosed_and_not_declared_lost() -> None:
    refusal = {"code": "protocol", "detail": "b supports peer protocol 2", "hint": ""}
    (a,) = make_instances(1, with_secret)
    async with instances(a):
        with listening_socket() as sock:
            sock.setblocking(False)
            member = values.Member(2, "b", address_of(sock), voter=True, changed=STAMP)
            probe = asyncio.ensure_future(probe_member(a.peers, member, ClusterIdAndStore(CLUSTER_ID, None)))
            accepted, _ = await asyncio.get_running_loop().sock_accept(sock)
            accepted.setblocking(False)
            old = await RawClient(accepted).start_tls(with_secret().contexts.server, answers=True)
            await old.receive()
            await old.write_bytes(encode_frame(FrameKind.REFUSED, orjson.dumps(refusal)))
            diagnosis = await probe
            await old.wait_closed()

    assert diagnosis is not None
    assert f"b supports peer protocol 2 ({UPGRADE_HINT})" in diagnosis.reason
    assert diagnosis.can_vote
