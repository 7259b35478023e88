"""
What plugins need of the world outside: an HTTP client, files, libraries that may not be there.

For authors as well; nothing of it is imported in workers that need nothing of it.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import importlib.util
import json
import os
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar
from urllib.parse import urlsplit

from lb.http1.headers import Headers, can_be_field
from lb.named_file import read_named
from lb.pem import client_context

if TYPE_CHECKING:
    from aiohttp import ClientResponse, ClientSession

    from lb.plugin.api import Plugin

KEEPALIVE_S: Final = 15.0
CLAIM_CHARS_MAX: Final = 4_096  # Of one that goes into a header.
LOOKED_EVERY_S: Final = 1.0  # At a file that may change.
AUTOMATIC: Final = ("User-Agent", "Accept", "Accept-Encoding", "Content-Type")
"""What the client would say by itself, for `skip_auto_headers`."""

T = TypeVar("T")


class Web:
    """
    A plugin's HTTP client: at most `max_concurrent` connections, `timeout` seconds per request.

    Made in `start`, closed in `stop`; connections come with the first exchange. One that is
    `abroad` heeds $HTTPS_PROXY, $HTTP_PROXY and $NO_PROXY: many a network lets nobody out without.
    """

    def __init__(self, max_concurrent: int, timeout: float, *, abroad: bool = False) -> None:
        self._max_concurrent = max_concurrent
        self._abroad = abroad
        self._timeout = timeout
        self._aiohttp: Any = None
        self._session: ClientSession | None = None

    async def session(self) -> ClientSession:
        """Return the session, with aiohttp's own interface."""
        if self._session is not None:
            return self._session
        # Importing it takes a quarter of a second, in which others want to be served.
        aiohttp = self._aiohttp = await asyncio.to_thread(importlib.import_module, "aiohttp")
        context = await asyncio.to_thread(client_context)
        if self._session is None:  # Nobody was quicker.
            made: ClientSession = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(
                    limit=self._max_concurrent, keepalive_timeout=KEEPALIVE_S, ssl=context
                ),
                # One client's cookies are nothing to the next.
                cookie_jar=aiohttp.DummyCookieJar(),
                timeout=aiohttp.ClientTimeout(total=self._timeout),
                auto_decompress=False,
                trust_env=self._abroad,
            )
            self._session = made
        return self._session

    @property
    def errors(self) -> tuple[type[Exception], ...]:
        """What an exchange may raise that is no failure of ours."""
        own = () if self._aiohttp is None else (self._aiohttp.ClientError,)
        return (TimeoutError, OSError, ValueError, *own)

    def close(self) -> None:
        """Close its connections now: where a worker ends, no loop is left to wait in."""
        if self._session is not None:
            closing = self._session.close()
            with contextlib.suppress(StopIteration):
                # Its first step closes the sockets; the others only wait for that.
                closing.send(None)
                closing.close()


class Shared(Generic[T]):
    """
    A question to another server that many requests wait for, asked once for all of them.

    It goes on when they leave: else whoever resets one request after the other would have that
    server asked without end.
    """

    def __init__(self, ask: Callable[[], Coroutine[Any, Any, T]]) -> None:
        self._ask = ask
        self._asking: asyncio.Task[T] | None = None

    async def answer(self) -> T:
        """Return, or raise, what comes of the one that is under way, or of a new one."""
        if self._asking is None:
            self._asking = asyncio.get_running_loop().create_task(self._ask())
            self._asking.add_done_callback(self._ended)
        return await asyncio.shield(self._asking)

    def close(self) -> None:
        """Ask no more, for `stop`."""
        if self._asking is not None:
            self._asking.cancel()

    def _ended(self, done: asyncio.Task[T]) -> None:
        self._asking = None
        if not done.cancelled():
            done.exception()  # Whoever still waits gets it; nobody may.


async def body_of(answer: ClientResponse, bytes_max: int) -> bytes:
    """Return the body of an answer that `Web` got. ValueError if there is more of it."""
    body = b""
    while piece := await answer.content.readany():
        body += piece
        if len(body) > bytes_max:
            raise ValueError(f"the response from {answer.url} is larger than {bytes_max} bytes")
    return body


def check_url(url: str, *examples: str, query: bool = True) -> None:
    """Refuse what `Web` could not ask: for a Config's `__post_init__`. ValueError."""
    try:
        parts = urlsplit(url)
        odd = parts.scheme not in ("http", "https") or not parts.hostname or parts.port == 0
        odd = odd or bool(parts.username or parts.fragment or (parts.query and not query))
    except ValueError:
        odd = True
    if odd:
        raise ValueError(f"{url} is not a valid URL, such as {' or '.join(examples)}")
    if importlib.util.find_spec("aiohttp") is None:
        raise absent("aiohttp")


def as_utf8(value: str) -> str:
    """
    Return a field's octets as they are written in UTF-8; what is none of that is replaced.

    Ours are text by ISO 8859-1, one character an octet, and aiohttp sends text as UTF-8.
    """
    return value if value.isascii() else value.encode("latin-1").decode("utf-8", "replace")


def claim_as_field(value: object) -> str | None:
    """Return what a token claims as a header has it, None if that is nothing. ValueError."""
    if value is None:
        return None
    if isinstance(value, list) and all(isinstance(each, str) and "," not in each for each in value):
        text = ",".join(value)
    elif isinstance(value, str):
        text = value
    else:
        text = json.dumps(value, separators=(",", ":"))
    text = text.encode("utf-8", "replace").decode("latin-1")
    if not can_be_field("x", text) or len(text) > CLAIM_CHARS_MAX:
        raise ValueError("a claim cannot be passed to the backend in a header")
    return text


def set_or_remove(headers: Headers, name: str, value: str | None) -> None:
    """Say in a field what only we may say; for None, what the client wrote there goes as well."""
    if value is None:
        headers.remove(name)
    else:
        headers.set(name, value)


def library(module: str, package: str = "") -> Any:
    """Import what only plugins need. ValueError where it is not installed."""
    try:
        return importlib.import_module(module)
    except ImportError:
        raise absent(package or module) from None


def absent(package: str) -> ValueError:
    """Return the error for a missing optional library. `package` is its name on PyPI."""
    return ValueError(
        f"the Python package {package} is not installed, so the plugin cannot be loaded;"
        f" run `pip install {package}` in Accord's Python environment"
    )


def read_file(file: str, bytes_max: int) -> bytes:
    """Read a file, never waiting for one that is none. ValueError says what is wrong."""
    try:
        content = read_named(file, bytes_max)
    except OSError as error:
        raise ValueError(f"{file} cannot be read: {error.strerror}") from None
    if len(content) > bytes_max:
        raise ValueError(f"{file} is larger than {bytes_max} bytes")
    return content


def follow(plugin: Plugin[Any], file: str, read: Callable[[], None], kept: str) -> None:
    """
    Have a file read now, and again whenever it is another one: for `start`.

    A ValueError of `read` refuses the reload. Later on the log has it, and says that the plugin
    goes on with what was `kept`.
    """
    stamp = stamp_of(file)
    read()

    def look() -> None:
        nonlocal stamp
        before, stamp = stamp, stamp_of(file)
        if stamp == before:
            return
        try:
            read()
        except ValueError as error:
            plugin.ctx.log.error("%s: reload failed, still using %s: %s", plugin.name, kept, error)
        else:
            plugin.ctx.log.info("%s: reloaded %s", plugin.name, file)

    plugin.ctx.every(LOOKED_EVERY_S, look)


def stamp_of(file: str) -> object:
    """Return what changes when a file does; None while there is none."""
    try:
        found = os.stat(file)
    except OSError:
        return None
    # The last one changes with who may read it, too.
    return found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns
