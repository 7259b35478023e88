"""The request hook of the `redirect_map` plugin."""

from collections.abc import Callable

from lb.http.paths import table_key
from lb.http.reply import Reply
from lb.plugin.message_state import RequestState, path_with_params_of, query_of


class Redirects:
    """Looks requests up in `targets`, by `table_key`. `redirect` returns the reply for a location."""

    def __init__(
        self, targets: dict[str, str], redirect: Callable[[str], Reply], *, keeps_query: bool
    ) -> None:
        self._targets = targets
        self._redirect = redirect
        self._keeps_query = keeps_query

    def on_request(self, req: RequestState) -> Reply | None:
        """Return a redirect if the table has the request's path."""
        target = self.target_for(req)
        if target is None:
            return None
        redirect = self._redirect
        return redirect(_with_query(target, query_of(req)) if self._keeps_query else target)

    def target_for(self, req: RequestState) -> str | None:
        """Return the target that the table has for a request."""
        target = self._targets.get(table_key(path_with_params_of(req)))
        return None if target is None or req._head.target == b"*" else target  # `OPTIONS *` has no URL.


def _with_query(target: str, query: str) -> str:
    if not query:
        return target
    url, mark, fragment = target.partition("#")
    return url + ("&" if "?" in url else "?") + query + mark + fragment
