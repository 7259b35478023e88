"""The request hook of the `authorize` plugin, which the `allow` of `oidc` uses too."""

from collections.abc import Callable

from lb.http.reply import Reply
from lb.plugin.api import Request
from lb.plugin.claims import ClaimPath, first_unmet
from lb.plugin.identity import AccessRule
from lb.plugin.message_state import identity_of


class RuleCheck:
    """Allows the requests whose identity meets `rule`, and returns the result of `deny` for all others."""

    def __init__(self, rule: AccessRule, deny: Callable[[Request], Reply]) -> None:
        self._conditions: tuple[tuple[ClaimPath, tuple[str, ...]], ...] = rule.conditions
        self._deny = deny

    def on_request(self, req: Request) -> Reply | None:
        """Return the denial, or None if the request is allowed."""
        identity = identity_of(req)
        if identity is not None and first_unmet(identity.claims, self._conditions) < 0:
            return None
        deny = self._deny
        return deny(req)
