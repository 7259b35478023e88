"""
The config schema of `[site.NAME]` and of its nested routes.

These classes check each value. The combinations of route keys are checked after the expansion, when
a route has everything that it inherits.
"""

from typing import Annotated, Final

from pydantic import field_validator, model_validator

from lb.config.sections.acme import Certificate
from lb.config.sections.plugin_sections import PluginEntry
from lb.config.sections.routes import INTERNAL_SETTING, RouteHandling, RouteMatch
from lb.config.sections.runtime_hosts import RuntimeHosts
from lb.config.sections.upstreams import Backend, UpstreamKeys, UpstreamTls
from lb.config.values.http_types import DeniedPath, HostPattern
from lb.config.values.section import (
    Bool,
    Bytes,
    NameStr,
    OneOrMany,
    Seconds,
    Section,
    String,
    config_keys,
    setting,
)
from lb.config.values.value_errors import quote_value, value_error
from lb.config.values.value_types import Flag
from lb.model import MAINTENANCE
from lb.traits import BUILTIN_TRAITS

ANY_HOST: Final = "*"  # As a site's `host`: all names that no other site or route has.
# The keys of a site or nested route that tune its own upstream, each with its name in that upstream.
UPSTREAM_OPTIONS: Final = {key: key for key in config_keys(UpstreamKeys) if key != "backends"} | {
    "backend_tls": "tls"
}


class SiteHost(HostPattern):
    """A site's host, which may also be `ANY_HOST`."""

    description = 'host, such as "example.com", "*.example.com" or "*"'

    def parse(self, value: object) -> str:
        """Parse a host without a port, and lowercase it."""
        if value in ("_", ""):
            raise value_error(f'"{value}" is not a host', 'for all other hosts, write "*"')
        return ANY_HOST if value == ANY_HOST else HostPattern.parse(self, value)


class SiteHandling(UpstreamKeys, RouteHandling):
    """
    The keys that sites and nested routes have in common.

    The attributes named in `UPSTREAM_OPTIONS` keep their defaults; the generated upstream has the values.
    """

    backends: OneOrMany[Backend] | None = setting(
        None,
        "Backends that receive the requests. They form an upstream named SITE or SITE.ROUTE, such as"
        ' "shop.api". Next to this key, you can set the keys of [upstream.NAME], such as `balance` and'
        " `health`, except `primary` and `without_quorum`. The upstream's `tls` is called `backend_tls`.",
        "127.0.0.1:8000",
        ["10.0.0.11:8000", "10.0.0.12:8000"],
    )
    backend_tls: UpstreamTls = setting(
        UpstreamTls(discovered=False),
        "TLS settings for connections to the backends. This table has the keys of an upstream's `tls`.",
        {"ca": "backends-ca.pem"},
    )

    @model_validator(mode="before")
    @classmethod
    def _omit_upstream_options(cls, value: object) -> object:
        """Leave these keys to the generated upstream, where they are combined with `[upstream_defaults]`."""
        if not isinstance(value, dict):
            return value
        return {key: each for key, each in value.items() if key not in UPSTREAM_OPTIONS}

    @model_validator(mode="after")
    def _check_backends(self) -> SiteHandling:
        for key in ("upstream", "respond") if self.backends is not None else ():
            if getattr(self, key) is not None:
                raise value_error(
                    f"{self.noun} must not have both backends and {key}", "remove one of them", at=(key,)
                )
        return self

    @property
    def creates_upstream(self) -> bool:
        """Whether this table creates an upstream with its own name."""
        return self.backends is not None


class SiteRoute(SiteHandling, RouteMatch):
    """A route of a site. It inherits the site's plugins, limits and error pages."""

    noun = "a site's route"

    internal: Bool = INTERNAL_SETTING
    plugins: OneOrMany[PluginEntry] = setting(
        [],
        "Plugins that run, in this order, for requests on this route. They run after the site's plugins.",
        [{"use": "rate_limit", "rate": "100/s"}],
    )
    skip: OneOrMany[NameStr] = setting(
        [],
        "Plugins of the site that do not run on this route, by name or by id. If this route's path (such as"
        " /admin/upload) lies within another route's path (/admin/), you must repeat that route's access"
        ' control plugins, or list them here. The entry "maintenance" keeps the route available in'
        " maintenance mode.",
        "basic_auth",
    )

    @field_validator("skip", mode="before")
    @classmethod
    def _reject_skipped_path(cls, value: object) -> object:
        entries = value if isinstance(value, list) else [value]
        if any(isinstance(each, str) and each.startswith(("/", "~", "=")) for each in entries):
            raise value_error(
                "a route cannot skip an entry of deny, which applies before all routes",
                "only the site can skip an entry of [site_defaults]; for exceptions, refuse with a route",
            )
        return value

    @model_validator(mode="after")
    def _require_condition(self) -> SiteRoute:
        if not (self.path or self.has_condition):
            raise value_error(
                "a site's route requires a condition",
                'add one such as path = "/api/", or move its settings to the site',
            )
        return self


class _SiteScope(Section):
    """The keys that say which requests a site owns, and how they reach it."""

    host: OneOrMany[Annotated[str, SiteHost()]] = setting(
        [],
        'Host names that this site owns. A name can start with the wildcard "*.". The name "*" makes this'
        " site the catch-all for its listeners.",
        "example.com",
        ["example.com", "*.example.com"],
    )
    redirect_from: OneOrMany[Annotated[str, HostPattern()]] = setting(
        [],
        "Further host names, whose requests get a 308 redirect to the first name in `host`.",
        "www.example.com",
    )
    runtime_hosts: RuntimeHosts | None = setting(
        None,
        "Accept further host names at runtime, from `lb host add` or the admin API. All routes and plugins"
        " of this site apply to the added names. If `tls` is not set, each added name gets its own"
        " certificate. If `tls` lists certificates, you can add only names that those certificates cover.",
        {"allow": "*"},
    )
    listener: OneOrMany[NameStr] = setting(
        [],
        "Listeners that serve this site. By default, all HTTP listeners serve it. A listener that is left"
        " out of the list returns 404 for the site's host names. If the config has no HTTP listener, Accord"
        " listens on ports 80 and 443.",
        ["internal"],
    )
    tls: OneOrMany[Certificate] | None = setting(
        [],
        "Certificates of this site. By default, each public host name gets a certificate from the ACME CA,"
        " and every other name gets a self-signed certificate. With false, the site has no certificate and"
        " no redirect to HTTPS.",
        {"cert": "example.pem", "key": "example.key"},
        False,
    )
    https_redirect: Bool = setting(
        True, "Redirect requests on plain HTTP listeners to HTTPS, before the site's plugins run."
    )
    http3: Bool = setting(
        False,
        "Enable HTTP/3 on the TLS listeners of this site, including the listener that Accord creates"
        " automatically on port 443. HTTP/3 is then enabled for all sites on those listeners."
        " HTTP/3 support is experimental.",
    )
    deny: OneOrMany[Annotated[str, DeniedPath()]] = setting(
        [],
        "Paths that get a 403 response, even if a route matches them. The patterns have the same syntax as a"
        " route's `path`.",
        ["/internal/", "~/[.]git"],
    )

    @field_validator("tls", mode="before")
    @classmethod
    def _parse_tls_flag(cls, value: object) -> object:
        """Represent automatic certificates as an empty list, and no TLS as None."""
        if isinstance(value, bool) or value in ("true", "false"):
            return [] if Flag().parse(value) else None
        return value


class SiteDefaults(Section):
    """The limits and rules of all sites."""

    noun = "[site_defaults]"

    body_max: Bytes | None = setting(None, "The `body_max` of each site that does not set it.", "20MiB")
    timeout: Seconds = setting(0.0, "The `timeout` of each site that does not set it.")
    deny: OneOrMany[Annotated[str, DeniedPath()]] = setting(
        [], "Paths that every site denies, in addition to its own `deny`.", ["~/[.]git"]
    )
    plugins: OneOrMany[PluginEntry] = setting(
        [],
        "Plugins that every site runs before its own, each site with its own state. Only an entry with an"
        " `id` can be skipped.",
        [{"use": "header_filter", "id": "crawlers", "deny": {"user-agent": "*ExampleBot*"}}],
    )

    @model_validator(mode="after")
    def _check_ids(self) -> SiteDefaults:
        """Reject an id that an existing `skip` could have with another meaning."""
        taken = {MAINTENANCE, *BUILTIN_TRAITS, *(each.use for each in self.plugins)}
        for index, entry in enumerate(self.plugins):
            if entry.id in taken:
                raise value_error(
                    f"the id {quote_value(entry.id)} already has another meaning in skip",
                    'name the purpose of the entry, as in id = "crawlers"',
                    at=("plugins", str(index), "id"),
                )
            taken.update([entry.id] if entry.id else [])
        return self


class Site(SiteHandling, _SiteScope):
    """A site, which owns host names and passes its settings on to its routes."""

    noun = "a site"

    plugins: OneOrMany[PluginEntry] = setting(
        [],
        "Plugins that run, in this order, for all routes of this site that do not skip them. They run"
        " after the listener's plugins.",
        [{"use": "basic_auth", "file": "staging.htpasswd"}],
    )
    skip: OneOrMany[String] = setting(
        [],
        "Rules of [site_defaults] that do not apply to this site: the `id` of a plugin, or an entry of `deny`"
        " exactly as it is written there.",
        "crawlers",
    )
    route: dict[NameStr, SiteRoute] = setting(
        {},
        "Routes of this site, each in a table [site.NAME.route.NAME]. Requests that match none of these"
        " routes are handled with the site's own settings.",
    )

    @model_validator(mode="after")
    def _check_hosts(self) -> Site:
        if not self.host and self.runtime_hosts is None:
            raise value_error("a site requires host", 'add host = "example.com", or "*" for all other hosts')
        if self.takes_any_host and len(self.host) > 1:
            raise value_error('"*" cannot be combined with other hosts', 'write host = "*"', at=("host",))
        if self.takes_any_host and self.runtime_hosts is not None:
            raise value_error(
                'runtime_hosts has no effect, because host = "*" already takes all names',
                "remove one of them",
                at=("runtime_hosts",),
            )
        if self.redirect_from and not self.host:
            raise value_error(
                "redirect_from redirects to the first host, but the site has none",
                'add host = "example.com"',
                at=("redirect_from",),
            )
        if self.redirect_from and self.host[0].startswith("*"):
            raise value_error(
                "redirect_from redirects to the first host, which must not be a wildcard",
                "list the target of the redirect first in host",
                at=("redirect_from",),
            )
        return self

    @model_validator(mode="after")
    def _check_tls(self) -> Site:
        if self.takes_any_host and self.tls == []:
            raise value_error(
                'a certificate for host = "*" cannot be obtained automatically',
                'add tls = { cert = "example.pem", key = "example.key" }, or tls = false',
                at=("host",),
            )
        if self.tls is None and self.https_redirect and "https_redirect" in self.model_fields_set:
            raise value_error(
                "https_redirect has no effect while tls is false", "remove it", at=("https_redirect",)
            )
        if self.tls is None and self.http3:
            raise value_error(
                "http3 requires tls, because HTTP/3 is always encrypted",
                "remove http3, or remove tls = false",
                at=("http3",),
            )
        if self.runtime_hosts is not None and self.runtime_hosts.points_to and self.tls != []:
            raise value_error(
                "points_to has no effect, because this site's tls orders no certificate per name",
                "remove points_to or tls",
                at=("runtime_hosts", "points_to"),
            )
        return self

    @model_validator(mode="after")
    def _check_own_backends(self) -> Site:
        if not self.has_own_backends:
            return self
        for key, is_set, hint in (
            ("host", bool(self.host), "give the fixed names a site of their own"),
            ("backends", self.backends is not None, "register each backend with the label host instead"),
            ("respond", self.respond is not None, "remove one of them"),
            ("upstream", isinstance(self.upstream, dict), "name one upstream"),
        ):
            if is_set:
                what = "a traffic split" if key == "upstream" else key
                raise value_error(
                    f"runtime_hosts.own_backends cannot be combined with {what}", hint, at=(key,)
                )
        return self

    @property
    def has_own_backends(self) -> bool:
        """Whether each of the site's runtime names has its own backends."""
        return self.runtime_hosts is not None and self.runtime_hosts.own_backends

    @property
    def creates_upstream(self) -> bool:
        return self.backends is not None or (self.has_own_backends and self.upstream is None)

    @property
    def takes_any_host(self) -> bool:
        """Whether this site takes all names that no other site or route has."""
        return ANY_HOST in self.host

    @property
    def names(self) -> list[str]:
        """All host names that this site owns."""
        return [*self.host, *self.redirect_from]
