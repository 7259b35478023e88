"""The config schema of a site's `runtime_hosts`."""

from contextlib import suppress
from ipaddress import ip_address
from typing import Annotated

from pydantic import model_validator

from lb.config.values.addresses import is_host_name
from lb.config.values.http_types import HostPattern
from lb.config.values.section import Bool, OneOrMany, Section, setting
from lb.config.values.value_errors import quote_value, value_error
from lb.http.routes.runtime_hosts import ANY_NAME


class AllowedHosts(HostPattern):
    """A pattern for the names that a site accepts at runtime."""

    description = 'host, such as "*", "*.example.com" or "example.com"'

    def parse(self, value: object) -> str:
        """Parse `*`, a wildcard or a DNS name, and lowercase it."""
        if value in ("_", ""):
            raise value_error(f"{quote_value(value)} is not a host", 'to allow all names, write "*"')
        if value == ANY_NAME:
            return ANY_NAME
        pattern = HostPattern.parse(self, value)
        if "." not in pattern or not is_host_name(pattern.removeprefix("*.")):
            raise value_error(
                f"{quote_value(pattern)} matches no name that can be added at runtime",
                'use a DNS name with a domain, or a wildcard such as "*.example.com"',
            )
        return pattern


class DnsTarget(HostPattern):
    """A name or an IP address that DNS records point to."""

    description = 'host name or IP address, such as "edge.example.com"'

    def parse(self, value: object) -> str:
        """Parse a DNS name or an IP address, and return its canonical form."""
        text = self.require_str(value)
        with suppress(ValueError):
            return str(ip_address(text.removeprefix("[").removesuffix("]")))
        name = "" if "*" in text or text in ("_", "") else HostPattern.parse(self, text)
        if not is_host_name(name):
            raise value_error(
                f"{quote_value(text)} is not a host name or an IP address",
                "use the target of your customers' DNS records",
            )
        return name


class RuntimeHosts(Section):
    """The host names that can be added to a site at runtime."""

    noun = "a site's runtime_hosts"

    allow: OneOrMany[Annotated[str, AllowedHosts()]] = setting(
        ...,
        'Host names that can be added at runtime. A name can start with the wildcard "*.". The entry "*"'
        " allows any name that no site, route or certificate in the config already covers.",
        "*",
        "*.apps.example.com",
    )
    points_to: OneOrMany[Annotated[str, DnsTarget()]] = setting(
        list,
        "Host names or IP addresses of this load balancer. Accord orders a certificate for an added name"
        " only once the name's DNS records point to one of them. The check avoids failed orders, which count"
        " towards the CA's rate limits. By default, DNS is not checked.",
        "edge.example.com",
    )
    own_backends: Bool = setting(
        False,
        "Give each added host name its own backends. Set a backend's `host` label to the name that it"
        " serves. Adding the backend also adds that name to the site. Add the backends to the site's"
        " upstream, which by default is named after the site.",
    )

    @model_validator(mode="after")
    def _require_pattern(self) -> RuntimeHosts:
        if not self.allow:
            raise value_error("allow must not be empty", 'write "*" or "*.example.com"', at=("allow",))
        return self


def describe_divided_upstream(site: str, upstream: str) -> str:
    """Return the error for a use of an upstream outside the site that has `own_backends` in it."""
    return f"site {site} divides upstream {upstream} among its names with own_backends"
