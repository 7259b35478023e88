"""What a route must do with its requests. A plan is built from typed parts, and written as tables once."""

from dataclasses import dataclass, field, replace
from typing import NamedTuple, Protocol

from lb.nginx_import.semantics.processing import Processing, ServerRules
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.drafts import Handling, PoolDraft, Table, without_empty
from lb.nginx_import.translation.header_rules import HeaderRules


class FixedResponse(NamedTuple):
    """A response that needs neither a file nor a backend."""

    status: int
    location: str = ""
    body: str | None = None


class Files(NamedTuple):
    """The static files of a route."""

    directory: str
    cache_control: str
    types: dict[str, str]


class ErrorPages(NamedTuple):
    """The file for each status. With `intercepts`, it also replaces a backend's response."""

    files: dict[int, str]
    intercepts: bool = False


class Scripts(NamedTuple):
    """The FastCGI scripts that may run, by their path `patterns` within the directory `root`."""

    root: str
    patterns: tuple[str, ...]
    environment: dict[str, str]


class Backend(NamedTuple):
    """
    An upstream, and how a route forwards requests to it.

    Attributes:
        limits: The route's keys that need an upstream, such as `body_max`.
        scripts: The scripts, if the upstream uses FastCGI.
        host: The Host header, if the upstream's `host_header` cannot express it.
        corrects_redirects: The backend's own address must not remain in a redirect.
        gets_request_uri: It gets the client's own path and query, whatever has replaced them.
        user_header: The header for the name that the client has given to `basic_auth`.
    """

    pool: PoolDraft
    limits: Table
    scripts: Scripts | None = None
    host: str = ""
    corrects_redirects: bool = False
    gets_request_uri: bool = False
    user_header: str = ""


@dataclass(frozen=True, slots=True)
class Plan:
    """
    The handling of one class of requests. It has a `response`, or else `files`, a `backend` or both.

    Attributes:
        fallback: The page or the script for the paths that name no file.
        exposes: The paths that the route may reach although clients cannot request them.
        rule: The directive that gives the `response`.
        skips_index_scripts: nginx looks for the `index.php` of each directory, but `scripts` omits those.
    """

    response: FixedResponse | None = None
    files: Files | None = None
    backend: Backend | None = None
    fallback: str = ""
    exposes: tuple[str, ...] = ()
    headers: HeaderRules = field(default_factory=HeaderRules)
    error_pages: ErrorPages | None = None
    compresses: bool = False
    redirects: tuple[Table, ...] = ()
    guards: tuple[Table, ...] = ()
    rewrites: tuple[Table, ...] = ()
    rule: Directive | None = None
    skips_index_scripts: bool = False

    @property
    def scripts(self) -> Scripts | None:
        return self.backend.scripts if self.backend else None

    @property
    def refuses(self) -> bool:
        """Whether every request gets an error."""
        return self.response is not None and self.response.status >= 400 and not self.redirects

    def running(self, patterns: tuple[str, ...]) -> Plan:
        """Return this plan with other patterns for its scripts, if it has any."""
        if self.backend is None or self.scripts is None:
            return self
        return replace(self, backend=self.backend._replace(scripts=self.scripts._replace(patterns=patterns)))

    def handling(self) -> Handling:
        """Return the settings and the plugins of the route."""
        return Handling(
            self._settings(),
            self.backend.pool if self.backend else None,
            decorations=[*self.headers.plugins(), *([{"use": "compress"}] if self.compresses else [])],
            redirects=list(self.redirects),
            guards=self._guards(),
            rewrites=self._rewrites(),
            rule=self.rule,
            skips_index_scripts=self.skips_index_scripts,
        )

    def _guards(self) -> list[Table]:
        header = without_empty({"user_header": self.backend and self.backend.user_header})
        return [each | header if each["use"] == "basic_auth" else each for each in self.guards]

    def _rewrites(self) -> list[Table]:
        plugins = list(self.rewrites)
        if self.backend is None:
            return plugins
        is_corrected = any(each.get("redirects") for each in plugins)
        last = {"host": self.backend.host, "redirects": self.backend.corrects_redirects and not is_corrected}
        return [*plugins, {"use": "rewrite", **without_empty(last)}] if any(last.values()) else plugins

    def _settings(self) -> Table:
        settings: Table = {}
        if response := self.response:
            respond = {
                "status": response.status,
                "location": response.location or None,
                "body": response.body,
            }
            settings["respond"] = {key: value for key, value in respond.items() if value is not None}
        if files := self.files:
            settings |= {"files": files.directory, "cache_control": files.cache_control or None}
            settings |= without_empty({"types": files.types})
        if self.fallback or self.scripts:
            settings["fallback"] = self.fallback or False
        if scripts := self.scripts:
            settings["fastcgi"] = {
                "root": None if files and files.directory == scripts.root else scripts.root,
                "scripts": list(scripts.patterns),
                "env": scripts.environment,
            }
        if self.backend:
            settings |= self.backend.limits
        if pages := self.error_pages:
            statuses = sorted(pages.files)
            settings |= without_empty({"error_pages": {str(each): pages.files[each] for each in statuses}})
            settings |= without_empty({"replace_errors": pages.intercepts and statuses})
        if self.exposes:
            settings["exposes"] = list(self.exposes)
        return settings


class Planner(Protocol):
    """Makes the plans of one server, for the parts that follow an internal redirect to another location."""

    rules: ServerRules

    def guards(self, state: Processing) -> tuple[Table, ...] | None: ...
    def plan(self, state: Processing) -> Plan: ...
    def content(self, state: Processing, guards: tuple[Table, ...]) -> Plan: ...
