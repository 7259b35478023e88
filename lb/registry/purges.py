"""Cache purges, which invalidate responses to earlier requests on all instances."""

from __future__ import annotations

import re
from typing import ClassVar

from lb.model import PURGES_MAX
from lb.registry.commands import Command, Outcome, Refusal, RefusalCode, Reply
from lb.registry.state import Registry
from lb.registry.validate import HOST_LENGTH_MAX, is_valid_name
from lb.registry.values import Purge
from lb.support.fast_dataclass import dataclass, replace

TAGS_MAX = 100  # Maximum tags per command.
TAG_LENGTH_MAX = 256
PATH_LENGTH_MAX = 1_024
_TAG = re.compile(r"[ -~]+")  # Printable ASCII, whose encoding in a header is unambiguous.
_PATH = re.compile(r"=?/[!-~]*")
_HOST = re.compile(r"[a-z0-9_.:*\[\]-]*")


@dataclass(frozen=True, slots=True, kw_only=True)
class PurgeCache(Command):
    """Invalidate cached responses that have any of `tags` and match all other given filters."""

    kind: ClassVar[str] = "purge-cache"
    targets_upstream: ClassVar[bool] = False

    upstream: str = ""
    tags: tuple[str, ...] = ()
    host: str = ""
    path: str = ""
    route: str = ""


def purge_cache(registry: Registry, command: PurgeCache) -> tuple[Registry, Reply]:
    """Apply a `PurgeCache` command. A purge replaces any earlier one with the same scope."""
    if refusal := check_purge(command):
        return registry, Reply(Outcome.REFUSED, registry.revision, refusal)
    revision = registry.revision + 1
    new = [
        Purge(revision, command.at, tag, command.host, command.path, command.route)
        for tag in dict.fromkeys(command.tags or ("",))
    ]
    scopes = {each.scope for each in new}
    retained = [each for each in registry.purges if each.scope not in scopes]
    after = replace(registry, revision=revision, purges=(*retained, *new)[-PURGES_MAX:])
    return after, Reply(Outcome.CHANGED, revision, etag=revision)


def format_purge(command: PurgeCache) -> str:
    """Describe the purge's filters in human-readable form."""
    tags = f"tag {' or '.join(command.tags)}" if command.tags else ""
    filters = {"host": command.host, "path": command.path, "route": command.route}
    return ", ".join(filter(None, (tags, *(f"{key} {text}" for key, text in filters.items() if text))))


def check_purge(command: PurgeCache) -> Refusal | None:
    """Validate a purge. Return a refusal, or None if valid."""
    tags, host, path, route = command.tags, command.host, command.path, command.route
    if not (tags or host or path or route):
        hint = 'specify a tag, host, path or route; to purge everything, use the path "/"'
        return Refusal(RefusalCode.INVALID, "the request does not specify what to purge", hint)
    if len(tags) > TAGS_MAX:
        return Refusal(RefusalCode.TOO_MANY, f"one purge can specify at most {TAGS_MAX} tags")
    if not all(_TAG.fullmatch(tag) and len(tag) <= TAG_LENGTH_MAX for tag in tags):
        return Refusal(RefusalCode.INVALID, f"a tag must have 1 to {TAG_LENGTH_MAX} ASCII characters")
    if path and not (_PATH.fullmatch(path) and len(path) <= PATH_LENGTH_MAX):
        detail = f"a path must begin with / and have at most {PATH_LENGTH_MAX} characters"
        return Refusal(RefusalCode.INVALID, detail)
    if not _HOST.fullmatch(host) or len(host) > HOST_LENGTH_MAX or (route and not is_valid_name(route)):
        return Refusal(RefusalCode.INVALID, "the host and route must be valid names")
    return None
