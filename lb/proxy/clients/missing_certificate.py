"""The response to a request that lacks the client certificate that its route requires."""

from typing import Final

from lb.http.reply import Reply
from lb.model import DENIED
from lb.proxy.clients.client import Client

_NO_CLIENT_CERT: Final = Reply(403, DENIED, "a client certificate is required")
_NOT_ASKED: Final = Reply(
    421, DENIED, "this host requires a client certificate, so it needs its own connection"
)


def refuse_without_certificate(client: Client, host: str) -> Reply:
    """Return 403, or 421 if the client could present a certificate on a new connection (RFC 9110 15.5.20)."""
    server_name = client.info.unasked_name
    if server_name == host.removesuffix("."):  # A reload has protected the host since the handshake.
        client.drain_connection()
    return _NO_CLIENT_CERT if server_name is None else _NOT_ASKED
