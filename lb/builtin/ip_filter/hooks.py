"""The request hook of the `ip_filter` plugin, which remembers the plugin's decisions."""

from collections.abc import Callable
from typing import Final

from lb.http.reply import Reply
from lb.plugin.api import Request
from lb.plugin.message_state import RequestState, relayed_clients_of
from lb.support.memo import memoise

DECISIONS_MAX: Final = 8192  # Memoised decisions.


class Allowlist:
    """
    What an allowlist requires of a request besides an allowed address.

    Args:
        is_exempt_proxy: Whether a request is admitted although its client is unknown.
        refuse_strangers: Returns why a request that relays these clients is refused, or "".
    """

    def __init__(
        self,
        is_exempt_proxy: Callable[[Request], bool],
        refuse_strangers: Callable[[Request, list[str]], str],
    ) -> None:
        self._is_exempt_proxy = is_exempt_proxy
        self._refuse_strangers = refuse_strangers

    def admits(self, req: Request) -> bool:
        """Whether a request from an allowed address may pass."""
        state: RequestState = req  # The same object, typed for faster attribute access.
        is_exempt_proxy, refuse_strangers = self._is_exempt_proxy, self._refuse_strangers
        if not (state._origin.client_info.verified_address or is_exempt_proxy(req)):
            return False
        relayed = relayed_clients_of(state)
        return not relayed or not refuse_strangers(req, relayed)


class AddressGate:
    """Responds with `refusal` to the clients that `is_allowed` or `allowlist` rejects, and counts them."""

    def __init__(
        self,
        is_allowed: Callable[[str], bool],
        allowlist: Allowlist | None,
        refusal: Reply,
        count_denied: Callable[[], None],
    ) -> None:
        self._is_allowed = is_allowed
        self._allowlist = allowlist
        self._refusal = refusal
        self._count_denied = count_denied
        self._decisions: dict[str, bool] = {}

    def reset(self, refusal: Reply) -> None:
        """Forget all decisions, because a list has changed."""
        self._decisions.clear()
        self._refusal = refusal

    def on_request(self, req: Request) -> Reply | None:
        """Reject the request if its client is denied."""
        if self._allows_address(req) and (self._allowlist is None or self._allowlist.admits(req)):
            return None
        count_denied = self._count_denied
        count_denied()
        return self._refusal

    def _allows_address(self, req: RequestState) -> bool:
        client = req._origin.client_info.address
        allowed = self._decisions.get(client)
        if allowed is None:
            is_allowed = self._is_allowed
            allowed = is_allowed(client)
            memoise(self._decisions, client, allowed, DECISIONS_MAX)
        return allowed
