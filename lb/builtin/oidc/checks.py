"""Checks that each `oidc` entry can finish a login, and admits only the intended accounts."""

# Not compiled: only the config loader runs it.

from collections.abc import Iterator
from typing import Final

from lb.builtin.oidc.callback_checks import find_unreachable_callbacks
from lb.config.plugins.builtin_checks import PlaceInChain, PluginChecks
from lb.config.source.findings import ConfigFinding


def check_login(place: PlaceInChain) -> Iterator[ConfigFinding]:
    """Yield the errors that the other plugins of a request, or a failure of this one, would cause."""
    where, path, entry = place.where, place.path, place.entry
    if any(each.traits.rewrites_path for each in place.before):
        yield ConfigFinding(
            (*path, "use"),
            f"rewrite runs before oidc in {where}, so oidc does not see the addresses that the browser"
            " uses, and a login cannot finish",
            "list oidc before rewrite",
        )
    elif not _says_who_may_enter(place):
        yield ConfigFinding(
            (*path, "use"),
            f"oidc has no rule in {where}, so every account of the provider could enter, which at a public"
            " provider is anyone",
            'add a rule such as allow.groups = "staff" or allow.email = "*@example.com"; if every account'
            " may enter, set allow_any_account = true",
        )
    if entry.settings.get("cookie_domain") and entry.on_error == "open":
        message = 'with on_error = "open", a failure of oidc would pass the shared session to the backend'
        yield ConfigFinding((*path, "on_error"), message, "remove on_error")
    elif entry.settings.get("allow") and entry.on_error == "open":
        message = 'with on_error = "open", a failure of oidc would allow every client despite allow'
        yield ConfigFinding((*path, "on_error"), message, "remove on_error")


def _says_who_may_enter(place: PlaceInChain) -> bool:
    if place.entry.settings.get("allow") or place.entry.settings.get("allow_any_account"):
        return True
    return any(each.traits.access == "rule" for each in (*place.before, *place.after))


CHECKS: Final = PluginChecks(
    order=check_login,
    # Only the discovery document names the token endpoint, which is usually next to it.
    provider_paths=("/.well-known/openid-configuration", "/token"),
    routing=find_unreachable_callbacks,
)
