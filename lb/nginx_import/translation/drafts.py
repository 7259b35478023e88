"""The parts of a config before they are named and arranged."""

from dataclasses import dataclass, field
from typing import Any, Final

from lb.nginx_import.semantics.report import ImportReport, UntranslatableError
from lb.nginx_import.semantics.requests import ValueTest
from lb.nginx_import.syntax.tree import Directive

Table = dict[str, Any]
CLOSED_RESPONSE: Final = {"status": 503, "body": "This part of the site has not been imported.\n"}


def without_empty(table: Table) -> Table:
    """Return the settings that have a value other than None, False, zero or an empty one."""
    return {key: value for key, value in table.items() if value}


@dataclass(slots=True)
class PoolDraft:
    """An upstream. `name` is that of nginx's `upstream` block, if there is one."""

    name: str
    settings: Table


@dataclass(slots=True)
class Handling:
    """
    What a route does with its requests. Nothing in it is inherited.

    The plugins run in the order of the fields. A plugin's `upstream` is a `PoolDraft`.
    """

    settings: Table = field(default_factory=dict)
    pool: PoolDraft | None = None
    decorations: list[Table] = field(default_factory=list)  # Headers and compression.
    filters: list[Table] = field(default_factory=list)
    redirects: list[Table] = field(default_factory=list)
    guards: list[Table] = field(default_factory=list)
    rewrites: list[Table] = field(default_factory=list)
    closed_by: UntranslatableError | None = field(default=None, compare=False)
    rule: Directive | None = field(default=None, compare=False)  # The directive that gives a fixed response.
    skips_index_scripts: bool = field(default=False, compare=False)  # See `Plan`.

    @property
    def plugins(self) -> list[Table]:
        return [*self.decorations, *self.filters, *self.redirects, *self.guards, *self.rewrites]

    @property
    def is_internal(self) -> bool:
        """Whether the route serves only X-Accel-Redirect, and so inherits nothing."""
        return "internal" in self.settings

    @property
    def refuses(self) -> bool:
        """Whether every request gets an error."""
        return bool(self.settings.get("respond", {}).get("status", 0) >= 400) and not self.redirects


def closed_handling(error: UntranslatableError) -> Handling:
    """Return the handling of requests whose rules have no translation."""
    return Handling({"respond": dict(CLOSED_RESPONSE)}, closed_by=error)


@dataclass(slots=True)
class RouteDraft:
    """A route. `path` has Accord's syntax, and `confirmations` has the keys that the loader requires."""

    path: str
    handling: Handling
    source: Directive = field(compare=False)
    methods: tuple[str, ...] = ()
    tests: tuple[ValueTest, ...] = ()
    priority: int = 0
    confirmations: dict[str, list[str]] = field(default_factory=dict)

    @property
    def is_default(self) -> bool:
        """Whether the route gets the requests that match no other."""
        return self.path == "/" and not self.methods and not self.tests


@dataclass(eq=False, slots=True)
class ListenerDraft:
    """A listener, and the `listen` directive that first names its address."""

    settings: Table
    source: Directive
    port: int

    @property
    def has_tls(self) -> bool:
        return "tls" in self.settings


@dataclass(eq=False, slots=True)
class SiteDraft:
    """A site. If it has `https_redirect`, that is the status with which its plain listeners redirect."""

    hosts: list[str]
    listeners: list[ListenerDraft]
    routes: list[RouteDraft]
    source: Directive
    certificates: list[Table] = field(default_factory=list)
    https_redirect: int = 0

    def close(self, error: UntranslatableError) -> None:
        """Return 503 for all requests."""
        self.routes = [RouteDraft("/", closed_handling(error), self.source)]


@dataclass(slots=True)
class ConfigDraft:
    """A whole config."""

    listeners: list[ListenerDraft]
    sites: list[SiteDraft]
    report: ImportReport
