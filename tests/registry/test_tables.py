"""The rules that all tables share, tested with a table that follows docs/design/development.md."""

import re
from collections.abc import Mapping
from dataclasses import field, fields
from typing import Any, ClassVar

import pytest

from lb.registry.commands import COMMANDS, Command, InvalidCommandError, Outcome, RefusalCode, RegistryView
from lb.registry.serialize import from_dict, to_dict
from lb.registry.state import TABLES, Registry
from lb.registry.state_machine import apply
from lb.registry.table import Row, Table, TableCommand
from lb.registry.values import ChangeStamp
from lb.support.fast_dataclass import dataclass
from registry.harness import BY, json_round_trip, refusal_code_fast


@dataclass(frozen=True, slots=True)
class Banner(Row):
    text: str


def check_banner(site: str, banner: Banner) -> None:
    if not banner.text.isascii():
        raise InvalidCommandError("a banner must be ASCII")


BANNERS = Table(
    name="banners",
    row_name="banner",
    row_type=Banner,
    rows_max=3,
    check_row=check_banner,
    describe_row=lambda site, banner: f"{site} shows {banner.text}",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class SetBanners(TableCommand):
    """It has no `kind`, so that it does not become a real command."""

    table: ClassVar[Table[Banner]] = BANNERS

    texts: Mapping[str, str]

    def edits(self, registry: RegistryView, stamp: ChangeStamp) -> Mapping[str, Banner | None]:
        return {site: Banner(text, changed=stamp) if text else None for site, text in self.texts.items()}


@dataclass(frozen=True, slots=True)
class WithBanners(Registry):
    banners: Mapping[str, Banner] = field(default_factory=dict)


def set_banners(if_match: Any = None, **texts: str) -> SetBanners:
    return SetBanners(texts=texts, if_match=if_match, by=BY, at=1.0)


def shown(banners: Mapping[str, Banner]) -> list[tuple[str, str, int]]:
    return [(site, each.text, each.changed.revision) for site, each in banners.items()]


FULL, _ = apply(WithBanners("id"), set_banners(a="x", b="x", c="x"))


def test_edited_rows_share_one_revision_and_move_to_the_end() -> None:
    after, reply = apply(FULL, set_banners(a="y", b="x"))

    assert (reply.outcome, reply.revision, reply.etag) == (Outcome.CHANGED, 2, 2)
    assert shown(BANNERS.rows(after)) == [("c", "x", 1), ("a", "y", 2), ("b", "x", 2)]
    assert from_dict(WithBanners, json_round_trip(to_dict(after))) == after


def test_write_that_changes_nothing_creates_no_revision() -> None:
    after, reply = apply(FULL, set_banners(a="x", absent=""))

    assert after is FULL
    assert (reply.outcome, reply.etag) == (Outcome.UNCHANGED, 1)


@pytest.mark.parametrize(
    ("command", "code"),
    [
        (set_banners(a="y", b="é"), RefusalCode.INVALID),
        (set_banners(a="y", d="y"), RefusalCode.TOO_MANY),
        (set_banners((2,), a="y"), RefusalCode.PRECONDITION_FAILED),
        (set_banners((2,), a=""), RefusalCode.PRECONDITION_FAILED),
        (set_banners("*", a="", d="y"), RefusalCode.PRECONDITION_FAILED),
    ],
)
def test_one_refused_row_refuses_the_whole_write(command: SetBanners, code: RefusalCode) -> None:
    assert refusal_code_fast(FULL, command) is code


@pytest.mark.parametrize(
    "command", [set_banners(d="y", a=""), set_banners((1,), a="y"), set_banners("*", a="")]
)
def test_full_table_accepts_a_write_that_does_not_grow_it(command: SetBanners) -> None:
    assert apply(FULL, command)[1].outcome is Outcome.CHANGED


def test_restore_replaces_the_rows_and_stamps_those_that_differ() -> None:
    later, _ = apply(FULL, set_banners(b="y", c="", d="y"))

    restored = BANNERS.restored_rows(BANNERS.rows(later), BANNERS.rows(FULL), ChangeStamp(BY, 9, 2.0))

    assert shown(restored) == [("a", "x", 1), ("b", "x", 9), ("c", "x", 9)]
    assert list(BANNERS.diff_restore(to_dict(later), to_dict(FULL), 2.0)) == [
        "- b shows y",
        "+ b shows x",
        "+ c shows x",
        "- d shows y",
    ]


def test_every_table_with_a_command_is_part_of_the_registry() -> None:
    written = {cls.table.name for cls in COMMANDS.values() if issubclass(cls, TableCommand)}

    written.add("deploys")  # Its commands also change backends, so they are not table commands.

    assert written == {table.name for table in TABLES}
    assert written <= {each.name for each in fields(Registry)}


@pytest.mark.parametrize("kind", COMMANDS)
def test_command_is_named_after_its_class_and_describes_itself(kind: str) -> None:
    cls = COMMANDS[kind]

    assert kind == re.sub(r"(?<!^)(?=[A-Z])", "-", cls.__name__).lower()
    assert cls.describe is not Command.describe
