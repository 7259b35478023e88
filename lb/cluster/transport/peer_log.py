"""Logs each problem with a peer once, although the attempts to connect go on."""

import logging
from typing import Final

from lb.cluster.transport.connection import PeerConnection
from lb.cluster.transport.handshake import Refusal

log = logging.getLogger(__name__)

LOGGED_MAX: Final = 1024  # Maximum entries in the table that deduplicates log messages.


class PeerLog:
    """
    Writes warnings, once for each cause and source. A source is a peer's name or address.

    Attributes:
        logged: The causes and sources of the warnings that are suppressed, oldest first.
    """

    def __init__(self) -> None:
        self.logged: dict[tuple[str, str], None] = {}

    def warn(self, cause: str, source: str, text: str) -> None:
        """Log `text`, unless a message with this cause and source has been logged."""
        if (cause, source) in self.logged:
            return
        if len(self.logged) >= LOGGED_MAX:
            del self.logged[next(iter(self.logged))]
        self.logged[cause, source] = None
        log.warning("%s", text)

    def warn_of_refusal(self, connection: PeerConnection, reason: Refusal) -> None:
        """Log why either side has refused a connection, unless one of them is still joining."""
        if reason.code == "not-joined":
            return
        # Never deduplicate by an unauthenticated name, because a client can invent any number.
        claimed = connection.peer.name if connection.is_peer_known else ""
        source = claimed if connection.authenticated else connection.address
        label = source if source == claimed or not claimed else f"{source}, which claims to be {claimed}"
        text = f"{label} {'rejects this instance' if reason.from_peer else 'is refused'}: {reason.message}"
        self.warn(reason.code, source, text + (f" ({reason.hint})" if reason.hint else ""))

    def forget(self, *sources: str) -> None:
        """Allow messages about `sources` to be logged again, once their connection is stable."""
        for key in [key for key in self.logged if key[1] in sources]:
            del self.logged[key]
