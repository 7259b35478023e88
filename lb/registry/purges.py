"""Cache purges, which invalidate responses to earlier requests on all instances."""

import re
from collections.abc import Mapping
from typing import ClassVar

from lb.model import PURGES_MAX
from lb.registry.commands import (
    InvalidCommandError,
    RefusalCode,
    RefusalError,
    RegistryView,
    Reply,
    command_type,
)
from lb.registry.table import Row, Table, TableCommand
from lb.registry.validate import HOST_LENGTH_MAX, is_valid_name
from lb.registry.values import ChangeStamp
from lb.support.fast_dataclass import dataclass

TAGS_MAX = 100  # Maximum tags per command.
TAG_LENGTH_MAX = 256
PATH_LENGTH_MAX = 1_024
_TAG = re.compile(r"[ -~]+")  # Printable ASCII, whose encoding in a header is unambiguous.
_PATH = re.compile(r"=?/[!-~]*")
_HOST = re.compile(r"[a-z0-9_.:*\[\]-]*")


@dataclass(frozen=True, slots=True)
class Purge(Row):
    """
    A purge, which invalidates cached responses to earlier requests that match all its filters.

    An empty filter matches everything. `path` is a prefix of whole segments, or `=` followed by an
    exact path.
    """

    tag: str = ""
    host: str = ""
    path: str = ""
    route: str = ""

    @property
    def scope(self) -> tuple[str, str, str, str]:
        """The purge's filters."""
        return self.tag, self.host, self.path, self.route

    @property
    def key(self) -> str:
        """The scope as one string, so that a purge replaces any earlier one with the same scope."""
        return "\n".join(self.scope)


def _describe_filters(tag: str, host: str, path: str, route: str) -> str:
    filters = {"tag": tag, "host": host, "path": path, "route": route}
    return ", ".join(f"{name} {text}" for name, text in filters.items() if text)


PURGES = Table(
    name="purges",
    row_name="cache purge",
    row_type=Purge,
    rows_max=PURGES_MAX,
    check_row=lambda key, purge: None,  # Rows come only from commands that passed `check_purge`.
    describe_row=lambda key, purge: f"cache purged: {_describe_filters(*purge.scope)}",
    is_history=True,
)


@command_type("purge-cache")
class PurgeCache(TableCommand):
    """Invalidate cached responses that have any of `tags` and match all other given filters."""

    table: ClassVar[Table[Purge]] = PURGES

    tags: tuple[str, ...] = ()
    host: str = ""
    path: str = ""
    route: str = ""

    def edits(self, registry: RegistryView, stamp: ChangeStamp) -> Mapping[str, Purge]:
        check_purge(self)
        purges = (Purge(tag, self.host, self.path, self.route, changed=stamp) for tag in self.tags or ("",))
        return {purge.key: purge for purge in purges}

    def describe(self, reply: Reply, registry: RegistryView) -> str:
        return f"cache purged: {format_purge(self)}"


def format_purge(command: PurgeCache) -> str:
    """Describe the purge's filters in human-readable form."""
    return _describe_filters(" or ".join(command.tags), command.host, command.path, command.route)


def check_purge(command: PurgeCache) -> None:
    """Raise `RefusalError` if the purge is invalid."""
    tags, host, path, route = command.tags, command.host, command.path, command.route
    if not (tags or host or path or route):
        hint = 'specify a tag, host, path or route; to purge everything, use the path "/"'
        raise InvalidCommandError("the request does not specify what to purge", hint)
    if len(tags) > TAGS_MAX:
        raise RefusalError(RefusalCode.TOO_MANY, f"one purge can specify at most {TAGS_MAX} tags")
    if not all(_TAG.fullmatch(tag) and len(tag) <= TAG_LENGTH_MAX for tag in tags):
        raise InvalidCommandError(f"a tag must have 1 to {TAG_LENGTH_MAX} ASCII characters")
    if path and not (_PATH.fullmatch(path) and len(path) <= PATH_LENGTH_MAX):
        detail = f"a path must begin with / and have at most {PATH_LENGTH_MAX} characters"
        raise InvalidCommandError(detail)
    if not _HOST.fullmatch(host) or len(host) > HOST_LENGTH_MAX or (route and not is_valid_name(route)):
        raise InvalidCommandError("the host and route must be valid names")
