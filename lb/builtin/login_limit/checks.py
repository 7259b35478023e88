"""Checks that each `login_limit` entry sees the failed logins."""

# Not compiled: only the config loader runs it.

from collections.abc import Iterator
from typing import Final

from lb.config.plugins.builtin_checks import PlaceInChain, PluginChecks
from lb.config.source.findings import ConfigFinding


def find_uncounted_failures(place: PlaceInChain) -> Iterator[ConfigFinding]:
    """Yield an error if the limit should count the passwords that a login before it rejects."""
    login = place.login
    if login and login.traits.checks_passwords and not (place.entry.values or {}).get("success"):
        yield ConfigFinding(
            (*place.path, "use"),
            f"{login.use} runs before login_limit in {place.where}, so the limit would not count its failed"
            " logins",
            f"list login_limit before {login.use}",
        )


CHECKS: Final = PluginChecks(order=find_uncounted_failures)
