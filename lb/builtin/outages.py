"""The Retry-After of a plugin whose external service is failing."""

from lb.http.retry_after import outage_start, retry_after_s
from lb.plugin.api import Context


class OutageRecord:
    """
    Since when the service with the name `service` has answered no request.

    The workers share the record, because a client's next request may reach any of them.
    """

    def __init__(self, ctx: Context, service: str) -> None:
        self._ctx = ctx
        self._key = service.encode()
        self._since = ctx.table("outage_since")
        self._seen_at = ctx.table("outage_seen_at")

    def record_answered(self) -> None:
        """Note that the service has answered, which ends an outage."""
        if self._since.get(self._key):
            self._since.put(self._key, 0.0)

    def record_unanswered(self) -> int:
        """Note that the service has not answered, and return the Retry-After, in seconds."""
        key, now = self._key, self._ctx.now()
        started = outage_start(self._since.get(key), self._seen_at.get(key), now)
        self._since.put(key, started)
        self._seen_at.put(key, now)
        return retry_after_s(started, now)
