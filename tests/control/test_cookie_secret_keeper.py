"""A restarted member must not give its workers a cookie secret that was replaced meanwhile."""

import asyncio
from collections.abc import Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from harness.daemons.daemon import WAIT_TIMEOUT_S
from lb.cluster.member import ClusterMember
from lb.control.credentials import cookie_secret
from lb.control.credentials.cookie_secret import PART, CookieSecretKeeper, HeldCookieSecret
from lb.storage.cookie_secret import COOKIE_SECRET_FILE, CookieSecret

OLD, NEW = CookieSecret(0, 1, "a" * 64), CookieSecret(2, 2, "b" * 64)


class Member:
    """A member whose two peers reply as in `rounds`. The last round repeats, and an empty one knows none."""

    name, peers, connected_instances = "a", None, 1

    def __init__(self, *rounds: dict[str, CookieSecret | None]) -> None:
        self._rounds = list(rounds)
        self.registry = SimpleNamespace(members={})

    def config(self) -> object:
        return object() if self._rounds else None

    async def ask_others(self, _request: object, _seconds: float) -> Any:
        held = self._rounds.pop(0) if len(self._rounds) > 1 else self._rounds[0]
        self.registry.members = held
        return SimpleNamespace(
            received={name: HeldCookieSecret(each.encode(), True) for name, each in held.items() if each},
            errors={name: "no connection" for name, each in held.items() if each is None},
        )


async def restart(
    directory: Path, member: Member, saved: Mapping[str, bytes]
) -> tuple[CookieSecretKeeper, asyncio.Queue[str]]:
    """Return a keeper that has stored `OLD`, and the secrets that it publishes."""
    published: asyncio.Queue[str] = asyncio.Queue()

    async def publish() -> bool:
        published.put_nowait(keeper.for_workers)
        return True

    (directory / COOKIE_SECRET_FILE).write_text(OLD.encode())
    keeper = CookieSecretKeeper(str(directory), cast("ClusterMember", member), publish)
    await keeper.load(saved)
    keeper.is_needed = True
    return keeper, published


async def first_published(directory: Path, member: Member) -> str:
    keeper, published = await restart(directory, member, {})
    assert keeper.for_workers == ""
    running = asyncio.create_task(keeper.run())
    try:
        return await asyncio.wait_for(published.get(), WAIT_TIMEOUT_S)
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)


async def test_workers_get_no_secret_until_all_members_have_responded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cookie_secret, "CATCH_UP_MAX_S", 2 * WAIT_TIMEOUT_S)
    member = Member({}, {"b": None, "c": None}, {"b": OLD, "c": None}, {"b": OLD, "c": NEW})

    assert await first_published(tmp_path, member) == NEW.value


async def test_isolated_member_uses_its_stored_secret(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cookie_secret, "CATCH_UP_MAX_S", 0.01)

    assert await first_published(tmp_path, Member({"b": None, "c": None})) == OLD.value


async def test_standalone_instance_and_restarted_controller_do_not_wait(tmp_path: Path) -> None:
    standalone, _ = await restart(tmp_path, Member(), {})
    restarted, _ = await restart(tmp_path, Member({"b": None}), {PART: OLD.encode().encode()})

    assert standalone.for_workers == restarted.for_workers == OLD.value
