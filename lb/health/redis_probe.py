"""The "redis" health check, which asks a Redis or Valkey server whether it is the master."""

import re
from contextlib import suppress
from typing import Final

from lb.health.connection import ProbeConnection, ProbeError
from lb.health.redis_masters import Role

REPLY_BYTES_MAX: Final = 4096  # The part of the reply that is needed has about 100 bytes.
# The reason for a server that refuses the check, but still serves its open connections.
SERVER_FULL: Final = "the server refuses new connections; raise its maxclients"
# The start of the reply to ROLE. A master's continues with the list of its replicas.
_ROLE: Final = re.compile(
    rb"\*\d+\r\n\$\d\r\n(?:master\r\n:(?P<offset>\d{1,20})\r\n\*(?P<replicas>\d{1,9})"
    rb"|slave(?:(?:\r\n[^\r]*){5}\r\n:(?P<replica_offset>\d{1,20}))?|(?P<sentinel>sentinel))\r\n"
)
# The connection's ID in the reply to HELLO, or an error. The rest of the reply to ROLE may precede it.
_HELLO: Final = re.compile(rb"\r\nid\r\n:(?P<id>\d{1,20})\r\n|(?:\A|\n)[-+]")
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


async def ask_role(connection: ProbeConnection, username: str | None, password: str) -> Role:
    """
    Log in if there is a password, and ask for the server's role.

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
    is_master = role["replicas"] is not None
    if is_master and ping["loading"]:
        raise ProbeError("the master is still loading its data (LOADING)")
    offset = int(role["offset"] or role["replica_offset"] or 0)
    return Role(is_master, int(role["replicas"] or 0), offset, await _ask_connection_id(connection))


async def _ask_connection_id(connection: ProbeConnection) -> int:
    """Return the connection's ID, or 0 before Redis 6. Unlike CLIENT ID, HELLO needs no permission."""
    reply = b""
    with suppress(OSError):
        await _send(connection, ["HELLO", "2"])
        while len(reply) <= REPLY_BYTES_MAX and (data := await connection.receive()):
            reply += data
            if found := _HELLO.search(reply):
                return int(found["id"] or 0)
    return 0


async def _send(connection: ProbeConnection, command: list[str]) -> None:
    words = [word.encode() for word in command]
    strings = b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)
    await connection.send(b"*%d\r\n%b" % (len(words), strings))


async def _call(
    connection: ProbeConnection, command: list[str], expected: re.Pattern[bytes]
) -> re.Match[bytes]:
    """Send a command, and read until the reply starts with `expected`."""
    await _send(connection, command)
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
