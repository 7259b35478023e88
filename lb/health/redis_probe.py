"""The "redis" health check, which asks a Redis or Valkey server whether it is the master."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from lb.health.connection import ProbeConnection, ProbeError

REPLY_BYTES_MAX: Final = 4096  # The part of the reply that is needed has about 50 bytes.
# The reason for a server that refuses the check, but still serves its open connections.
SERVER_FULL: Final = "the server refuses new connections; raise its maxclients"
# The start of the reply to ROLE. A master continues with its offset and the list of its replicas.
_ROLE: Final = re.compile(
    rb"\*\d+\r\n\$\d\r\n(?:master\r\n:\d+\r\n\*(?P<replicas>\d{1,9})|slave|(?P<sentinel>sentinel))\r\n"
)
# ROLE also works while a server loads its data, but PING does not. The other errors here leave ROLE usable.
_PING: Final = re.compile(rb"(?:\+PONG|-(?:(?P<loading>LOADING)|NOPERM|MASTERDOWN|ERR unknown)[^\r]*)\r\n")
_FULL: Final = b"-ERR max number of clients"
# Only the code of an error is reported, because its text can repeat the password.
_ERROR: Final = re.compile(rb"-(?P<code>[A-Z]{2,16})[ \r]")
_ERROR_HINTS: Final = {
    "NOAUTH": "set health.password_file",
    "WRONGPASS": "check health.username and the password",
    "NOPERM": "allow the command for this user with +role",
    "DENIED": "the server is in protected mode, so give it a password",
    "ERR": "check that the server has this command, and has a password only if the check has one",
}


async def count_replicas(connection: ProbeConnection, username: str | None, password: str) -> int | None:
    """
    Log in if there is a password, and ask for the server's role.

    Returns:
        The number of replicas that are connected to a master, or None if the server is a replica.

    Raises:
        ProbeError: The server returned an error, is a master that is still loading its data, or is not a
            Redis data server.
    """
    if password:
        login = ["AUTH", username, password] if username else ["AUTH", password]
        await _call(connection, login, re.compile(rb"\+OK\r\n"))
    ping = await _call(connection, ["PING"], _PING)
    role = await _call(connection, ["ROLE"], _ROLE)
    if role["sentinel"]:
        raise ProbeError("the server is a Sentinel; list the Redis servers themselves as backends")
    if role["replicas"] is None:
        return None
    if ping["loading"]:
        raise ProbeError("the master is still loading its data (LOADING)")
    return int(role["replicas"])


async def _call(
    connection: ProbeConnection, command: list[str], expected: re.Pattern[bytes]
) -> re.Match[bytes]:
    """Send a command, and read until the reply starts with `expected`."""
    words = [word.encode() for word in command]
    strings = b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)
    await connection.send(b"*%d\r\n%b" % (len(words), strings))
    reply = b""
    while (found := expected.match(reply)) is None:
        if reply.startswith(_FULL):
            raise ProbeError(SERVER_FULL)
        if error := _ERROR.match(reply):
            code = error["code"].decode()
            hint = f"; {_ERROR_HINTS[code]}" if code in _ERROR_HINTS else ""
            raise ProbeError(f"{command[0]} failed with {code}{hint}")
        if reply[:1] not in b"*+-" or len(reply) > REPLY_BYTES_MAX:
            raise ProbeError(f"invalid response to {command[0]}: the server does not speak Redis's protocol")
        if not (data := await connection.receive()):
            raise ProbeError(f"the backend closed the connection before it answered {command[0]}")
        reply += data
    return found


class RedisMasters:
    """
    Tells the real master of one upstream from a former one, by the replicas that follow it.

    After a failover, Sentinel leaves the former master writable for about ten seconds, but it moves the
    other replicas within about two.
    """

    def __init__(self) -> None:
        self._endpoints: set[str] = set()
        self._unprobed: set[str] = set()
        self._followed: set[str] = set()  # The masters that had replicas at their last probe.

    def set_endpoints(self, endpoints: Iterable[str]) -> None:
        """Compare exactly these endpoints from now on."""
        wanted = set(endpoints)
        self._unprobed = (self._unprobed & wanted) | (wanted - self._endpoints)
        self._followed &= wanted
        self._endpoints = wanted

    def record(self, endpoint: str, replicas: int) -> None:
        """Record a probe. `replicas` is 0 for a server that is not a master or did not answer."""
        self._unprobed.discard(endpoint)
        if replicas:
            self._followed.add(endpoint)
        else:
            self._followed.discard(endpoint)

    @property
    def master_with_replicas(self) -> str | None:
        """An endpoint that is a master and has replicas, or None."""
        return min(self._followed, default=None)

    @property
    def is_complete(self) -> bool:
        """Whether every endpoint has been probed."""
        return not self._unprobed
