"""
Stateless resets, which tell a client that its QUIC connection no longer exists (RFC 9000 10.3).

A reset reveals the token with which anyone can end that connection. All processes of an instance share the
key, so none may reset a connection that another could hold (RFC 9000 21.11). See docs/design/decisions/0121.
"""

import hmac
import os
from typing import Final

from lb.net.quic_steering import socket_index

TOKEN_BYTES: Final = 16


class StatelessResets:
    """
    What a worker knows for its resets. The supervisor sets both attributes.

    Attributes:
        key: The instance's key.
        in_use: The socket indexes at which any worker may hold connections, or None if they are unknown.
    """

    def __init__(self) -> None:
        self.key = os.urandom(32)
        self.in_use: list[int] | None = None

    def may_reset(self, connection_id: bytes, own_index: int) -> bool:
        """Whether no other worker can hold a connection that the socket at `own_index` does not know."""
        index = socket_index(connection_id)
        return index == own_index or (
            index is not None and self.in_use is not None and index not in self.in_use
        )

    def token(self, connection_id: bytes, local: tuple[str, int]) -> bytes:
        """
        Return the token for a connection to the IP address and port `local`.

        Each address has its own tokens, because its socket does not know the connections of the others.
        """
        message = f"{local[0]} {local[1]} ".encode() + connection_id
        return hmac.digest(self.key, message, "sha256")[:TOKEN_BYTES]
