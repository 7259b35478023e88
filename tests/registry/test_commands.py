"""Validation, limits and determinism of all registry commands."""

from dataclasses import replace

import pytest

from harness.registries import new_registry
from lb.model import BACKENDS_MAX, UPSTREAMS_MAX
from lb.registry.commands import (
    ApplyFile,
    BackendFields,
    Command,
    PatchUpstream,
    RefusalCode,
    SyncFile,
    command_from_dict,
    command_to_dict,
)
from lb.registry.idempotency import IdempotencyCache
from lb.registry.serialize import to_dict
from lb.registry.state import Registry, registry_from_dict, state_hash
from lb.registry.state_machine import apply
from lb.registry.validate import EDITS_MAX, LABELS_MAX, NOTE_LENGTH_MAX
from lb.registry.values import Actor, FileBackend, UpstreamEntry
from registry.harness import (
    BASE,
    A,
    B,
    C,
    app,
    apply_accepted,
    edit,
    first_file,
    patch,
    put,
    refusal_code,
    refusal_code_fast,
    with_backends,
)

# --- Validation and limits --------------------------------------------------------------------


@pytest.mark.parametrize(
    "address", ["127.0.0.1:80", "[::1]:8080", "app.internal:1", "a_b.c-d:65535", "unix:/run/a b.sock"]
)
def test_valid_addresses_are_accepted(address: str) -> None:
    registry = apply_accepted(with_backends(A), put(address))

    assert app(registry).backends[address].address == address


@pytest.mark.parametrize(
    "address",
    [
        "", ":", ":80", "10.0.0.1", "10.0.0.1:", "10.0.0.1:0", "10.0.0.1:65536", "10.0.0.1:080",
        "10.0.0.300:80", "1.2.3:80", "::1:80", "[::1]", "[::g]:80", "a b:80", "a..b:80", "-a:80",
        "http://a:80", "a:80/x", "unix:", "unix:run", "unix:/a\0b", "unix:/" + "x" * 107,
        "x" * 400 + ":80", "\ud800:80", "unix:/\udcff", "a:+80", "a:8_0", "a:٨٠", "é:80",
    ],
)  # fmt: skip
def test_invalid_address_is_refused(address: str) -> None:
    assert refusal_code(with_backends(A), put("x", BackendFields(address=address))) is RefusalCode.INVALID


def test_service_names_are_accepted_as_addresses() -> None:
    service, new = "srv://_http._tcp.app.example", new_registry()

    registry = apply_accepted(new, first_file(A, service), put(service, BackendFields(weight=3)))
    assert app(registry).backends[service].weight == 3
    for wrong in ("srv://", "srv://app.example", "srv://_http._tcp.a:80", "srv://_a b"):
        assert refusal_code(new, first_file(wrong)) is RefusalCode.INVALID


@pytest.mark.parametrize(
    "command",
    [
        put(B, upstream=""),
        put(B, upstream="a/b"),
        put(B, upstream="x" * 64),
        put("a b"),
        put(B, BackendFields(weight=-1)),
        put(B, BackendFields(weight=1001)),
        put(B, BackendFields(weight=True)),
        put(B, BackendFields(ttl=4.9)),
        put(B, BackendFields(ttl=-1)),
        put(B, BackendFields(ttl=True)),
        put(B, BackendFields(ttl=86_401)),
        put(B, BackendFields(ttl=float("nan"))),
        patch(A, BackendFields(ttl=1)),
        edit({A: BackendFields(ttl=1)}),
        put(B, BackendFields(labels={"a b": "c"})),
        put(B, BackendFields(labels={"a": "\ud800"})),
        put(B, BackendFields(labels={"a": None})),
        put(B, BackendFields(labels={f"l{n}": "" for n in range(LABELS_MAX + 1)})),
        put(B, by=Actor(note="x" * (NOTE_LENGTH_MAX + 1))),
        put(B, by=Actor(note="\udcff")),
        put(B, idempotency_key=""),
        put(B, idempotency_key="x" * 256),
        put(B, idempotency_key="\udcff"),
        put(B, active_min=1.5),
        put(B, active_min=float("nan")),
        PatchUpstream(edits=((A, BackendFields()), (A, None)), **BASE),
        first_file(A, A),
        first_file("nowhere"),
        ApplyFile(declared=(FileBackend(A, name="a b"),), **BASE),
        ApplyFile(declared=(FileBackend(A, weight=9_999),), **BASE),
        SyncFile(declared=(FileBackend(A), FileBackend(B, name="x"), FileBackend(C, name="x")), **BASE),
    ],
)
def test_invalid_command_is_refused(command: Command) -> None:
    assert refusal_code(with_backends(A), command) is RefusalCode.INVALID


def test_size_limits_are_enforced() -> None:
    registry = with_backends(*(f"h{n}:80" for n in range(BACKENDS_MAX)))
    assert refusal_code_fast(registry, put("one-more:80")) is RefusalCode.TOO_MANY
    one_more = first_file(*(f"h{n}:80" for n in range(BACKENDS_MAX + 1)))
    assert refusal_code_fast(new_registry("0"), one_more) is RefusalCode.TOO_MANY

    edits = {f"h{n}:80": BackendFields(weight=2) for n in range(EDITS_MAX + 1)}
    assert refusal_code_fast(registry, edit(edits)) is RefusalCode.TOO_MANY

    upstream = UpstreamEntry(1)
    full = new_registry("0", 1, {f"u{n}": upstream for n in range(UPSTREAMS_MAX)})
    assert refusal_code_fast(full, first_file(A)) is RefusalCode.TOO_MANY

    some = BackendFields(labels={f"a{n}": "" for n in range(LABELS_MAX)})
    registry = apply_accepted(with_backends(A), patch(A, some))
    assert refusal_code(registry, patch(A, BackendFields(labels={"more": ""}))) is RefusalCode.TOO_MANY


# --- Determinism ------------------------------------------------------------------------------


def test_state_hash_differs_for_different_states() -> None:
    registry = apply_accepted(with_backends(A, B), patch(A, BackendFields(weight=2), idempotency_key="k1"))
    others = [
        replace(registry, id="1" * 32),
        replace(registry, revision=7),
        replace(registry, idempotency_results=IdempotencyCache()),
        apply_accepted(registry, patch(A, BackendFields(weight=3))),
        apply_accepted(registry, SyncFile(declared=(FileBackend(A),), **BASE)),
    ]

    assert len({state_hash(each) for each in (registry, *others)}) == 6


def with_recorded_refusal(**changes: str) -> Registry:
    """Return a registry loaded from a snapshot in which a recorded refusal was changed."""
    registry, _ = apply(with_backends(A), patch(B, BackendFields(weight=2), idempotency_key="k1"))
    plain = to_dict(registry)
    [result] = plain["idempotency_results"].values()
    assert {"code", "detail", "hint"} <= set(result)
    result.update(changes)
    return registry_from_dict(plain)


def test_the_state_hash_covers_the_code_of_a_refusal_but_not_its_wording() -> None:
    replayed = state_hash(with_recorded_refusal())

    assert state_hash(with_recorded_refusal(detail="old detail", hint="old hint")) == replayed
    assert state_hash(with_recorded_refusal(hint="")) == replayed
    assert state_hash(with_recorded_refusal(code=RefusalCode.TOO_MANY.value)) != replayed


def test_a_retry_returns_the_recorded_wording_after_the_state_was_hashed() -> None:
    registry = with_recorded_refusal(detail="old detail", hint="old hint")
    state_hash(registry)

    _, reply = apply(registry, patch(B, BackendFields(weight=2), idempotency_key="k1"))

    assert reply.refusal is not None
    assert (reply.refusal.detail, reply.refusal.hint) == ("old detail", "old hint")


def test_an_unknown_command_is_never_skipped() -> None:
    plain = command_to_dict(put(A)) | {"kind": "grant-lease"}

    with pytest.raises(KeyError, match="grant-lease"):
        command_from_dict(plain)
