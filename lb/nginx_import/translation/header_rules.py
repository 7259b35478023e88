"""A location's changes to headers, and the `headers` plugins that make them."""

from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import NamedTuple

from lb.nginx_import.translation.drafts import Table, without_empty


class Statuses(Enum):
    """The responses that get a header. In nginx, errors get only those with `always`."""

    SUCCESSFUL = auto()
    ALL = auto()


class ResponseHeader(NamedTuple):
    """A header for responses. Unless it `replaces` the backend's header of that name, it is appended."""

    name: str
    value: str
    statuses: Statuses = Statuses.SUCCESSFUL
    replaces: bool = False

    @property
    def is_cache_control(self) -> bool:
        return self.name.lower() == "cache-control"


@dataclass(frozen=True, slots=True)
class HeaderRules:
    """
    The changes to the headers of a route's requests and responses.

    Attributes:
        request: The headers for the backend. One with an empty value is removed.
        hidden: The headers to remove from the backend's responses.
    """

    request: dict[str, str] = field(default_factory=dict)
    hidden: tuple[str, ...] = ()
    response: tuple[ResponseHeader, ...] = ()

    def adding(self, *headers: ResponseHeader) -> HeaderRules:
        """Return these rules with further response headers, which take the place of any with their names."""
        names = {each.name.lower() for each in headers}
        kept = (each for each in self.response if each.name.lower() not in names)
        return replace(self, response=(*kept, *headers))

    def plugins(self) -> list[Table]:
        """Return a plugin for all responses and one for the successful ones, where each is needed."""
        request = {
            "remove": [name for name, value in self.request.items() if not value],
            "set": {name: value for name, value in self.request.items() if value},
        }
        for_all = self._changes(Statuses.ALL)
        general = {
            "request": without_empty(request),
            "response": without_empty({"remove": list(self.hidden), **for_all}),
            "errors": bool(for_all),
        }
        successful = self._changes(Statuses.SUCCESSFUL)
        # Responses pass the plugins in reverse order, so a backend's header is hidden before one is added.
        tables = [
            {"response": successful, "success_only": True} if successful else {},
            without_empty(general),
        ]
        return [{"use": "headers", **each} for each in tables if each]

    def _changes(self, statuses: Statuses) -> Table:
        own = [each for each in self.response if each.statuses is statuses]
        replaced = {each.name.lower() for each in own if each.replaces}
        # Replacing a header would also drop the value that the plugin for all responses has added.
        own += [each for each in self.response if each not in own and each.name.lower() in replaced]
        values: dict[str, list[ResponseHeader]] = {}
        for each in own:
            values.setdefault(each.name.lower(), []).append(each)
        changes: Table = {"set": {}, "append": {}}
        for name, headers in values.items():
            action = "set" if name in replaced else "append"
            changes[action][headers[0].name] = ", ".join(each.value for each in headers)
        return without_empty(changes)
