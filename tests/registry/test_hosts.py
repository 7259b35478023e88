"""Runtime host names: validation, ownership, order outcomes, restores and the sharded table."""

from dataclasses import replace
from itertools import count, islice
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from harness.registries import new_registry
from lb.registry import host_commands
from lb.registry.commands import Command, Outcome, RefusalCode, RefusalError, Restore
from lb.registry.describe import CHANGES_LISTED_MAX
from lb.registry.host_commands import (
    HOSTS_PER_COMMAND_MAX,
    REASON_LENGTH_MAX,
    HostOrder,
    PutHosts,
    RecordHostOrders,
    RemoveHosts,
    RestoreHosts,
    RetryHosts,
    SavedHost,
    diff_restored_hosts,
    keep_newer_hosts,
    storable_reason,
)
from lb.registry.hosts import SHARD_HOSTS_MAX, Host, HostCertificate, HostFailure, HostState, HostTable
from lb.registry.pending_restore import PendingRestore
from lb.registry.restore import split_restore
from lb.registry.revision_bump import REVISION_BUMP
from lb.registry.serialize import to_dict
from lb.registry.state import Registry, state_hash
from lb.registry.values import Actor
from lb.support.host_shards import shard_of
from registry.harness import BY, A, apply_accepted, json_round_trip, refusal_code_fast, run, with_backends

SHOP, BLOG = "shop.example.org", "blog.example.org"
ISSUED = HostCertificate(100, 1_000, "ca", 100)
FAILED = HostFailure(HostState.FAILED, 2, 50, 350, "connection refused")


def about(*names: str, token: str = "saas", site: str = "customers", **more: Any) -> dict[str, Any]:
    return {"site": site, "names": names, "by": Actor(token), "at": 10.5, **more}


def record(name: str, **outcome: Any) -> RecordHostOrders:
    return RecordHostOrders(orders=(HostOrder(name, **outcome),), by=BY, at=20.0)


def restore(saved: Any) -> Restore:
    return Restore(content=json_round_trip(saved), by=BY, at=30.0)


def batch(*names: str, owner: str = "saas", end: str = "") -> RestoreHosts:
    """Return a batch of a restore, which removes no name unless it has an `end`."""
    saved = tuple(SavedHost(name, "customers", owner, 10.5) for name in names)
    return RestoreHosts(start="", end=end, saved=saved, by=BY, at=30.0)


WITH_SHOP = apply_accepted(new_registry(), PutHosts(**about(SHOP)))


def test_name_is_added_once_and_keeps_its_first_owner() -> None:
    after, reply = run(WITH_SHOP, PutHosts(**about(SHOP, BLOG, token="ops")))

    assert reply.outcome is Outcome.CREATED
    assert dict(after.hosts) == {SHOP: Host("customers", "saas", 10.5), BLOG: Host("customers", "ops", 10.5)}
    assert run(after, PutHosts(**about(SHOP, own_only=True)))[0] is after


@pytest.mark.parametrize(
    ("name", "problem"),
    [
        ("192.0.2.1", "IP address"),
        ("example.0x7f", "IP address"),
        ("[::1]", "IP address"),
        ("2001:db8::1", "IP address"),
        ("*.example.org", "wildcard"),
        ("example.org:443", "port"),
        ("../../etc.passwd", "path"),
        ("localhost", "no domain"),
        ("", "no domain"),
        ("bücher.example", "non-ASCII"),
        ("\ud800.example", "non-ASCII"),
        ("Shop.example.org", "lowercase"),
        ("a..example", "each part"),
        ("-a.example", "each part"),
        ("a_b.example", "each part"),
        ("example.org.", "each part"),
        ("example.org\n", "each part"),
        ("a" * 64 + ".example", "each part"),
        ("a." * 126 + "org", "longer"),
    ],
)
def test_invalid_name_refuses_the_whole_batch(name: str, problem: str) -> None:
    after, reply = run(WITH_SHOP, PutHosts(**about(BLOG, name)))

    assert after is WITH_SHOP
    assert reply.refusal is not None
    assert problem in reply.refusal.detail


def test_name_of_the_greatest_length_is_accepted() -> None:
    name = "a." * 125 + "org"

    assert name in apply_accepted(WITH_SHOP, PutHosts(**about(name))).hosts


@pytest.mark.parametrize(
    ("name", "hint"),
    [
        ("Bücher.my-shop.example", "use its Punycode form, such as xn--bcher-kva.my-shop.example"),
        ("straße.example", "use its Punycode form, such as xn--strae-oqa.example"),
        ("a\N{NO-BREAK SPACE}b.example", "use its Punycode (xn--) form"),
        ("bücher", "use its Punycode (xn--) form"),
    ],
)
def test_punycode_form_is_suggested_only_if_it_is_a_valid_name(name: str, hint: str) -> None:
    refusal = run(WITH_SHOP, PutHosts(**about(name)))[1].refusal

    assert refusal is not None
    assert refusal.hint == hint


@pytest.mark.parametrize(
    ("command", "code"),
    [
        (PutHosts(**about(BLOG, SHOP, token="other", own_only=True)), RefusalCode.HOST_TAKEN),
        (PutHosts(**about(SHOP, token="other", own_only=True, force=True)), RefusalCode.HOST_TAKEN),
        (PutHosts(**about(SHOP, site="apps", own_only=True, force=True)), RefusalCode.HOST_TAKEN),
        (PutHosts(**about(SHOP, site="apps")), RefusalCode.HOST_TAKEN),
        (RemoveHosts(**about(SHOP, token="other", own_only=True)), RefusalCode.HOST_TAKEN),
        (RetryHosts(**about(SHOP, token="other", own_only=True)), RefusalCode.HOST_TAKEN),
        (RemoveHosts(**about(SHOP, site="apps")), RefusalCode.NOT_FOUND),
        (RemoveHosts(**about(SHOP, if_match=(1,))), RefusalCode.PRECONDITION_FAILED),
        (PutHosts(**about()), RefusalCode.INVALID),
        (PutHosts(**about(BLOG, token="a\tb")), RefusalCode.INVALID),
        (PutHosts(**about(*(f"n{each}.example" for each in range(1_001)))), RefusalCode.INVALID),
        (PutHosts(**about(BLOG, site="a\tb")), RefusalCode.INVALID),
        (RemoveHosts(**about(SHOP, "*.example.org")), RefusalCode.INVALID),
        (record(SHOP, failure=replace(FAILED, reason="a\tb")), RefusalCode.INVALID),
        (record(SHOP, failure=replace(FAILED, reason="a" * (REASON_LENGTH_MAX + 1))), RefusalCode.INVALID),
        (record(SHOP, certificate=replace(ISSUED, issuer="a\tb")), RefusalCode.INVALID),
        (RecordHostOrders(orders=(), by=BY, at=20.0), RefusalCode.INVALID),
        (batch(end="~"), RefusalCode.INVALID),
        (batch("*.example.org"), RefusalCode.INVALID),
        (batch(BLOG, owner="a\nb"), RefusalCode.INVALID),
    ],
)
def test_refused_command_changes_nothing(command: Command, code: RefusalCode) -> None:
    assert refusal_code_fast(WITH_SHOP, command) is code


def test_unrestricted_token_can_move_and_remove_any_name() -> None:
    move = PutHosts(**about(SHOP, token="ops", site="apps", force=True))
    moved = apply_accepted(WITH_SHOP, record(SHOP, certificate=ISSUED), move)

    assert moved.hosts[SHOP] == Host("apps", "saas", 10.5, ISSUED)
    assert not apply_accepted(moved, RemoveHosts(**about(SHOP, BLOG, token="ops", site="apps"))).hosts


def test_full_table_refuses_only_new_names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_commands, "HOSTS_MAX", 1)

    assert refusal_code_fast(WITH_SHOP, PutHosts(**about(BLOG))) is RefusalCode.TOO_MANY
    assert run(WITH_SHOP, record(SHOP, certificate=ISSUED))[1].outcome is Outcome.CHANGED


def test_batches_of_a_restore_may_fill_the_table_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_commands, "HOSTS_MAX", 1)

    doubled, reply = run(WITH_SHOP, batch(BLOG))

    assert (reply.outcome, set(doubled.hosts)) == (Outcome.CHANGED, {SHOP, BLOG})
    assert refusal_code_fast(doubled, batch("new.example")) is RefusalCode.TOO_MANY


def test_chosen_names_cannot_fill_one_shard() -> None:
    candidates = (f"n{each}.example" for each in count())
    *names, last = islice((name for name in candidates if shard_of(name) == 0), SHARD_HOSTS_MAX + 1)
    full = apply_accepted(WITH_SHOP, PutHosts(**about(*names)))

    assert refusal_code_fast(full, PutHosts(**about(BLOG, last))) is RefusalCode.TOO_MANY
    apply_accepted(
        full,
        PutHosts(**about(BLOG, names[0])),
        record(names[0], certificate=ISSUED),
        RemoveHosts(**about(names[0])),
        PutHosts(**about(last)),
    )


def test_name_with_a_failed_renewal_is_ready_until_its_certificate_expires() -> None:
    failed = apply_accepted(WITH_SHOP, record(SHOP, certificate=ISSUED), record(SHOP, failure=FAILED))

    assert WITH_SHOP.hosts[SHOP].state(0) is HostState.PENDING
    assert [failed.hosts[SHOP].state(now) for now in (999, 1_000)] == [HostState.READY, HostState.FAILED]
    assert apply_accepted(failed, record(SHOP, certificate=ISSUED)).hosts[SHOP].failure is None


def test_older_certificate_replaces_a_newer_one_only_if_that_is_lost() -> None:
    newer = replace(ISSUED, obtained_at=ISSUED.obtained_at + 1)
    renewed = apply_accepted(WITH_SHOP, record(SHOP, certificate=ISSUED), record(SHOP, certificate=newer))

    def certificate_after(**outcome: Any) -> HostCertificate | None:
        return apply_accepted(renewed, record(SHOP, **outcome)).hosts[SHOP].certificate

    assert certificate_after(certificate=ISSUED) == newer
    assert certificate_after(certificate=ISSUED, lost=True) == ISSUED
    assert certificate_after(lost=True) is None


@pytest.mark.parametrize(
    ("order", "text"),
    [
        (HostOrder(SHOP, ISSUED), "has a certificate until 1970-01-01T00:16:40Z"),
        (HostOrder(SHOP, ISSUED, FAILED), "is in the state failed: connection refused"),
        (HostOrder(SHOP, lost=True), "needs a new certificate"),
    ],
)
def test_outcome_of_an_order_is_described(order: HostOrder, text: str) -> None:
    assert order.describe() == f"{SHOP} {text}"


def test_outcome_does_not_bring_back_a_removed_name() -> None:
    assert run(WITH_SHOP, record(BLOG, certificate=ISSUED))[0] is WITH_SHOP


def test_retry_ends_the_backoff_but_keeps_the_count() -> None:
    after = apply_accepted(WITH_SHOP, record(SHOP, failure=FAILED), RetryHosts(**about(SHOP, force=True)))

    assert after.hosts[SHOP].failure == HostFailure(HostState.PENDING, 2, 10, 10, skip_dns_check=True)


def test_dns_checks_slow_down_until_the_daily_order() -> None:
    waiting, times = HostFailure(HostState.WAITING_FOR_DNS, 0, 0, 2_000), [0]
    while times[-1] < waiting.retry_at:
        times.append(waiting.next_attempt(times[-1]))

    assert times == [0, 10, 30, 70, 150, 310, 630, 1_230, 1_830, 2_000]


@given(st.text(max_size=500), st.none() | st.just(ISSUED), st.booleans())
def test_any_reason_can_be_stored(text: str, issued: HostCertificate | None, skip: bool) -> None:
    failure = replace(FAILED, reason=storable_reason(text), skip_dns_check=skip)

    after = apply_accepted(WITH_SHOP, record(SHOP, certificate=issued, failure=failure))

    assert after.hosts[SHOP] == Host("customers", "saas", 10.5, issued, failure)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("no\n  answer from bücher\0", "no answer from b?cher?"),
        ("a" * REASON_LENGTH_MAX, "a" * REASON_LENGTH_MAX),
        ("a" * (REASON_LENGTH_MAX + 1), "a" * (REASON_LENGTH_MAX - 3) + "..."),
    ],
    ids=["unprintable", "longest", "too long"],
)
def test_stored_reason_keeps_as_much_as_it_can(text: str, reason: str) -> None:
    failure = replace(FAILED, reason=storable_reason(text))

    assert failure.reason == reason
    assert apply_accepted(WITH_SHOP, record(SHOP, failure=failure)).hosts[SHOP].failure == failure


def test_write_copies_one_shard_and_the_hash_ignores_the_order_of_writes() -> None:
    names = [f"n{each}.example" for each in range(1_000)]
    one, other = (apply_accepted(WITH_SHOP, PutHosts(**about(*each))) for each in (names, names[::-1]))
    after = one.hosts.with_edits({SHOP: None})

    assert state_hash(one) == state_hash(other) != state_hash(replace(one, hosts=after))
    assert sum(old is not new for old, new in zip(one.hosts.shards, after.shards, strict=True)) == 1
    assert list(after.names_changed_since(one.hosts)) == [SHOP]


def test_restore_replaces_names_but_not_the_state_of_certificates() -> None:
    saved = apply_accepted(WITH_SHOP, PutHosts(**about(BLOG)), record(BLOG, failure=FAILED))
    changes = RemoveHosts(**about(BLOG)), PutHosts(**about("new.example")), record(SHOP, certificate=ISSUED)
    current = apply_accepted(saved, *changes)

    restored = apply_accepted(current, restore(to_dict(saved)))

    assert dict(restored.hosts) == {SHOP: current.hosts[SHOP], BLOG: Host("customers", "saas", 10.5)}
    assert list(diff_restored_hosts(to_dict(current), to_dict(saved))) == [
        "- host new.example of site customers",
        f"+ host {BLOG} of site customers",
    ]


def test_restore_moves_a_name_to_its_shard() -> None:
    saved = to_dict(WITH_SHOP) | {"hosts": {"00": {BLOG: "apps\t\t1"}}}

    restored = apply_accepted(WITH_SHOP, restore(saved))

    assert restored.hosts == HostTable().with_edits({BLOG: Host("apps", "", 1)})


@pytest.mark.parametrize(
    "hosts",
    [
        *([], {"zz": {}}, {"00": 1}, {"00": {"../x": "s\t\t1"}}),
        *({"00": {BLOG: row}} for row in (1, "s", "s\t\tinf", "s\t\tnan")),
    ],
)
def test_backup_with_invalid_names_is_refused(hosts: Any) -> None:
    assert refusal_code_fast(WITH_SHOP, restore(to_dict(WITH_SHOP) | {"hosts": hosts})) is RefusalCode.INVALID


def with_names(numbers: range, site: str) -> Registry:
    rows = {f"n{each}.example": Host(site, "saas", 1, ISSUED) for each in numbers}
    return replace(WITH_SHOP, hosts=HostTable().with_edits(rows))


@pytest.mark.parametrize(("more", "summary"), [(0, []), (2, ["+ 2 more host names"])])
def test_preview_of_a_restore_counts_the_names_that_it_does_not_list(more: int, summary: list[str]) -> None:
    saved = with_names(range(CHANGES_LISTED_MAX + more), "s")

    lines = list(diff_restored_hosts(to_dict(new_registry()), to_dict(saved)))

    assert lines == [*(f"+ host n{each}.example of site s" for each in range(CHANGES_LISTED_MAX)), *summary]


def test_batch_whose_names_were_all_removed_still_clears_its_range() -> None:
    before = with_names(range(20), "s")
    outside = {name for name in before.hosts if shard_of(name) >= 0x80}
    *others, removed = (name for name in before.hosts if name not in outside)
    assert others, "the batch must have names to remove"
    current = apply_accepted(before, RemoveHosts(**about(removed, site="s")))

    commands = keep_newer_hosts(batch(removed, end="80"), before.hosts, current.hosts)

    assert set(apply_accepted(current, *commands).hosts) == outside


def test_batches_restore_the_same_names_and_never_drop_one_that_stays(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(host_commands, "HOSTS_MAX", 2_500)
    current, saved = with_names(range(2_500), "old"), with_names(range(1_500, 4_000), "new")
    staying, whole = set(current.hosts) & set(saved.hosts), restore(to_dict(saved))
    expected = apply_accepted(current, whole).hosts

    first, batches = split_restore(replace(whole, idempotency_key="k"), saved.hosts)

    assert first.content["hosts"] == {}
    assert [len(each.saved) for each in batches] == [1_000, 1_000, 500]
    for command in (first, batches[0], first, *batches):  # The first attempt is interrupted.
        current = apply_accepted(current, command)
        assert staying <= set(current.hosts)
    assert current.hosts == expected
    # A late duplicate must not undo later writes.
    current = apply_accepted(current, RemoveHosts(**about("n2000.example", site="new")), first, *batches)
    assert "n2000.example" not in current.hosts


@pytest.mark.parametrize(("names", "batches"), [(HOSTS_PER_COMMAND_MAX, 0), (HOSTS_PER_COMMAND_MAX + 1, 2)])
def test_restore_has_batches_only_if_the_names_do_not_fit(names: int, batches: int) -> None:
    saved = with_names(range(names), "s")

    assert len(split_restore(restore(to_dict(saved)), saved.hosts)[1]) == batches


def test_progress_of_a_restore_in_batches_is_read_from_its_recorded_results() -> None:
    saved = with_names(range(HOSTS_PER_COMMAND_MAX + 1), "s")
    first, batches = split_restore(replace(restore(to_dict(saved)), idempotency_key="k"), saved.hosts)
    pending, other = PendingRestore.of(first, batches, WITH_SHOP.hosts), replace(first, force=True)
    begun = apply_accepted(WITH_SHOP, first)
    halfway = apply_accepted(begun, batches[0])

    assert (pending.begun_at(WITH_SHOP), pending.begun_at(halfway)) == (None, begun.revision)
    assert pending.begun_at(apply_accepted(WITH_SHOP, other)) is None
    assert list(pending.remaining_commands(lambda: halfway)) == batches[1:]
    assert not pending.is_superseded(begun, begun.revision)
    assert not pending.is_superseded(halfway, begun.revision)
    assert pending.is_superseded(replace(halfway, revision=begun.revision + REVISION_BUMP), begun.revision)


def test_refused_restore_has_not_begun() -> None:
    current = with_backends(A)
    first = replace(restore(to_dict(with_backends())), idempotency_key="k")

    refused, reply = run(current, first)

    assert reply.outcome is Outcome.REFUSED
    assert PendingRestore.of(first, [], current.hosts).begun_at(refused) is None


def test_large_backup_is_validated_before_its_first_command() -> None:
    hosts = with_names(range(1_500), "s").hosts.with_edits({"../x": Host("s", "", 1)})

    with pytest.raises(RefusalError):
        split_restore(restore(to_dict(replace(WITH_SHOP, hosts=hosts))), hosts)


def test_hosts_max_counts_only_the_names_of_its_token() -> None:
    def put(*names: str) -> PutHosts:
        return PutHosts(**about(*names, token="small (CN=a)", hosts_max=2))

    full = apply_accepted(WITH_SHOP, put("a.example", "b.example"))

    assert refusal_code_fast(WITH_SHOP, put("a.example", "b.example", BLOG)) is RefusalCode.TOO_MANY
    assert refusal_code_fast(full, put(BLOG)) is RefusalCode.TOO_MANY
    apply_accepted(full, PutHosts(**about("a.example", token="small", hosts_max=1)))
    apply_accepted(full, RemoveHosts(**about("a.example")), put(BLOG))


def test_a_limited_token_leaves_room_in_each_shard() -> None:
    candidates = (f"n{each}.example" for each in count())
    *names, last = islice((name for name in candidates if shard_of(name) == 0), SHARD_HOSTS_MAX // 2 + 1)
    half = apply_accepted(new_registry(), PutHosts(**about(*names, hosts_max=10_000)))

    assert refusal_code_fast(half, PutHosts(**about(last, hosts_max=10_000))) is RefusalCode.TOO_MANY
    apply_accepted(half, PutHosts(**about(last, token="other", hosts_max=10_000)))
