"""
The settings of `ip_filter` and `redirect`, which the core must understand: they decide who reaches a route.

Settings may be complete, or as written. In the latter case a value may have any type.
"""

from collections.abc import Mapping
from typing import NamedTuple, Self


class AddressRules(NamedTuple):
    """The lists of an `ip_filter` entry. Each is None, one value, or a list of values."""

    allow: object
    deny: object
    allow_file: object
    deny_file: object


def address_rules(plugin: str, settings: Mapping[str, object]) -> AddressRules | None:
    """Return the lists of an entry, or None if it belongs to another plugin."""
    return AddressRules(*map(settings.get, AddressRules._fields)) if plugin == "ip_filter" else None


class RedirectRule(NamedTuple):
    """
    Which requests a `redirect` entry answers, and how.

    Attributes:
        to: The target, or "".
        match: The expression for the paths that it redirects, or "" for all.
        https: It redirects only unencrypted requests, to HTTPS.
    """

    to: str
    match: str
    https: bool

    @classmethod
    def of(cls, settings: Mapping[str, object]) -> Self:
        """Read the settings of an entry for which `is_redirect` is true."""
        return cls(
            str(settings.get("to") or ""), str(settings.get("match") or ""), bool(settings.get("https"))
        )

    @property
    def answers_everything(self) -> bool:
        """Whether it redirects every request that reaches it."""
        return not (self.https or self.match)


def is_redirect(plugin: str) -> bool:
    """Whether the settings of this plugin are a `RedirectRule`."""
    return plugin == "redirect"
