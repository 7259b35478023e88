"""
Session ticket keys that all workers of an instance share (RFC 8446 4.6.1, RFC 5077).

The controller gives every worker the same rotating secrets, and each listener derives its keys from
them. The ssl module cannot set ticket keys, so this module calls OpenSSL through ctypes. Where that
is not possible, each context keeps the random keys that OpenSSL has generated, and a session can be
resumed only on the worker that created it.

The secrets must never reach a disk, so the members of a cluster do not share them through the log.
"""

# Not compiled: it runs at most once for each connection.

import hmac
import logging
import ssl
from collections.abc import Callable
from functools import cache
from typing import Final

from lb.model import TICKET_LIFETIME_S, TicketSecrets
from lb.net.openssl import UNAVAILABLE, load_context_control

log = logging.getLogger(__name__)

KEY_NAME_BYTES: Final = 16  # A ticket starts with the name of its key, which is not secret.
KEY_BYTES: Final = 80  # The name, an HMAC key and an AES key.
_SET_TICKET_KEYS: Final = 59  # SSL_CTRL_SET_TLSEXT_TICKET_KEYS in <openssl/tls1.h>

KeySetter = Callable[[ssl.SSLContext, bytes], bool]  # Returns whether OpenSSL accepted the key.


def derive_ticket_key(secret: str, scope: str) -> bytes:
    """Derive a ticket key in OpenSSL's format. The keys of different scopes are unrelated."""
    blocks = (hmac.digest(secret.encode(), f"{number} {scope}".encode(), "sha512") for number in (1, 2))
    return b"".join(blocks)[:KEY_BYTES]


def missed_rotations(secrets: TicketSecrets | None, now: float) -> int:
    """Return how many rotations are more than one period late at the monotonic time `now`."""
    return 0 if secrets is None else max(0, int((now - secrets.created) / TICKET_LIFETIME_S) - 1)


class TicketKeys:
    """
    The current and the previous ticket key of one context.

    OpenSSL holds one key per context. It decrypts the client's ticket before the SNI callback, and
    issues the new ticket after it. The previous key is therefore installed only between those two
    points, and only for a ClientHello that names it.

    Args:
        context: The context that connections start with.
        secrets: The instance's secrets, or None to keep the context's random key.
        scope: Describes everything that a session was checked against. A ticket from another scope
            is ignored, and the client performs a full handshake.
    """

    def __init__(self, context: ssl.SSLContext, secrets: TicketSecrets | None, scope: str) -> None:
        self._context = context
        self._set_key = find_key_setter() if secrets is not None else None
        self._installed = self._current = self._previous = b""
        if secrets is not None:
            self._current = derive_ticket_key(secrets.current, scope)
            self._previous = derive_ticket_key(secrets.previous or secrets.current, scope)
            self.use_current()

    def use_key_named_in(self, data: bytes) -> None:
        """Install the key for the ticket in the handshake bytes `data`."""
        self._install(self._previous if self._previous[:KEY_NAME_BYTES] in data else self._current)

    def use_current(self) -> None:
        """Install the key for new tickets."""
        self._install(self._current)

    def _install(self, key: bytes) -> None:
        if key != self._installed and self._set_key is not None and self._set_key(self._context, key):
            self._installed = key


@cache
def find_key_setter() -> KeySetter | None:
    """Return a function that sets a context's ticket key. Log once and return None if there is none."""
    try:
        return _load_key_setter()
    except UNAVAILABLE as error:
        log.warning(
            "this Python cannot share TLS session tickets between workers (%s), so more returning clients"
            " perform a full handshake; to avoid that, use the standalone bundle or the Debian package",
            error,
        )
        return None


def _load_key_setter() -> KeySetter:
    """Find and test the OpenSSL function. Raise one of `UNAVAILABLE` if it cannot be used."""
    control = load_context_control()
    if not control(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), _SET_TICKET_KEYS, bytes(KEY_BYTES)):
        raise NotImplementedError("its TLS library did not accept a ticket key")
    return lambda context, key: control(context, _SET_TICKET_KEYS, key)
