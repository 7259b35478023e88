"""The input and the result of expanding sites."""

from collections.abc import Mapping
from dataclasses import field
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from lb.config.sections.plugin_sections import INTERNAL_PREFIX, GeneratedKey
from lb.config.sections.sites_schema import Site
from lb.config.source.findings import ConfigFinding
from lb.config.source.sites_origins import Origins
from lb.config.source.toml_positions import Path
from lb.config.values.value_errors import quote_value
from lb.config.values.value_types import NAME_MAX
from lb.model import runtime_pattern
from lb.support.fast_dataclass import dataclass

DEFAULTS: Final = "site_defaults"
Table = dict[str, Any]  # A TOML table that has not been validated.


class Written(NamedTuple):
    """A value in the form in which it was written, and its key path."""

    value: Any
    path: Path
    moved: Mapping[Path, Path] = MappingProxyType({})  # Where the parts of a merged value were written.

    @property
    def is_shared(self) -> bool:
        """Whether the value comes from `[site_defaults]`."""
        return self.path[0] == DEFAULTS

    def get(self, key: str) -> Written:
        """Return a key of this table. Its value is None if the table does not have it."""
        return self._part(self.value.get(key), key)

    def items(self) -> list[Written]:
        """Return the items of this list. A single value may be written in place of a list."""
        if isinstance(self.value, list):
            return [self._part(each, index) for index, each in enumerate(self.value)]
        return [] if self.value is None else [self]

    def _part(self, value: Any, key: str | int) -> Written:
        path = (*self.path, key)
        return Written(value, self.moved.get(path, path), self.moved)


@dataclass(frozen=True, slots=True)
class PlacedSite:
    """
    A site and the listeners that it uses.

    Decisions are based on the validated `settings`. Values are copied from `written`, because the
    flat tables are validated like any others.

    Attributes:
        secure: The site's TLS listeners.
        plain: The site's other listeners.
        proxied: Those of `plain` on which a proxy in front may report that the client used HTTPS.
    """

    name: str
    settings: Site
    written: Written
    secure: list[str]
    plain: list[str]
    proxied: list[str]

    @property
    def listeners(self) -> list[str]:
        """All listeners of the site."""
        return [*self.secure, *self.plain]

    @property
    def redirects_to_https(self) -> bool:
        """Whether the site redirects the requests of clients that use plain HTTP."""
        return self.settings.tls is not None and self.settings.https_redirect and bool(self.secure)

    @property
    def serving(self) -> list[str]:
        """The listeners on which the site's routes apply."""
        return [*self.secure, *self.proxied] if self.redirects_to_https else self.listeners

    @property
    def redirecting(self) -> list[str]:
        """The listeners that only redirect to HTTPS."""
        return [each for each in self.plain if each not in self.serving]

    @property
    def runtime_patterns(self) -> list[str]:
        """The placeholder for the site's runtime names, if it accepts any."""
        return [] if self.settings.runtime_hosts is None else [GeneratedKey(runtime_pattern(self.name))]

    def written_names(self) -> list[tuple[str, Path]]:
        """Return each of the site's host names with its key path."""
        items = (*self.written.get("host").items(), *self.written.get("redirect_from").items())
        return [(name, item.path) for name, item in zip(self.settings.names, items, strict=True)]


@dataclass(slots=True)
class Expansion:
    """A config tree in which sites are replaced with flat tables. It is usable only without `errors`."""

    tree: Table
    sites: list[PlacedSite] = field(default_factory=list)
    owners: dict[str, dict[str, str]] = field(default_factory=dict)  # Site names, by host and by listener.
    origins: Origins = field(default_factory=Origins)
    errors: list[ConfigFinding] = field(default_factory=list)

    def fail(self, path: Path, message: str, hint: str, *, at_key: bool = False) -> None:
        """Report an error at a written key path."""
        self.errors.append(ConfigFinding(path, message, hint, at_key))

    def add(self, kind: str, name: str, table: Table, origin: Path) -> bool:
        """Add a generated listener, route or upstream. Report an error and return False if that fails."""
        subject = f"this creates the {kind} {quote_value(name)}"
        if name in self.tree[kind]:
            hint = f"rename [{kind}.{name}]"
            if kind == "upstream":
                hint = f"move the backends to [upstream.{name}], and write upstream = {quote_value(name)}"
            self.fail(origin, f"{subject}, which is already defined", hint, at_key=True)
            return False
        if len(name) > NAME_MAX:
            message = f"{subject}, whose name is longer than {NAME_MAX} characters"
            self.fail(origin, message, "use a shorter name", at_key=True)
            return False
        self.tree[kind][name] = table
        self.origins.add((kind, name), origin)
        return True

    def is_generated(self, kind: str, name: str) -> bool:
        """Whether a listener, route or upstream was generated, and not written."""
        return self.origins.written_path((kind, name)) != (kind, name)


def internal_keys(**values: object) -> Table:
    """Return the keys that set the internal fields of a generated table, omitting empty values."""
    return {GeneratedKey(INTERNAL_PREFIX + key): value for key, value in values.items() if value}
