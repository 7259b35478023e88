"""Posts a message to the webhook. No result or exception contains any part of the URL."""

import asyncio
import os
import socket
from base64 import b64encode
from ipaddress import ip_address
from typing import Final
from urllib.parse import unquote_to_bytes, urlsplit

import aiohttp
import orjson

from lb.alarms.messages import WebhookBody, shorten
from lb.config.values.secrets import reveal
from lb.net.tls import client_context
from lb.support.user_agent import USER_AGENT

TIMEOUT_S: Final = 10.0
TOO_LARGE: Final = (400, 413, 422)  # Few receivers use 413 for this.
SHORTER_BYTES: Final = (4_000, 2_000, 1_000, 500)  # ntfy accepts less than 4,096 bytes.


async def post_message(url: str, body: WebhookBody) -> str:
    """
    Make one attempt, with shorter forms of the message if the receiver may have refused it for its size.

    Return why it failed, or "" if the receiver responded with a 2xx status.
    """
    result = await _post(url, body)
    sent = body
    for size in SHORTER_BYTES:
        if result in TOO_LARGE and (shorter := shorten(body, size)) != sent:
            result, sent = await _post(url, shorter), shorter
    if isinstance(result, str):
        return result
    return "" if 200 <= result < 300 else f"the receiver responded with status {result}"


async def _post(url: str, body: WebhookBody) -> int | str:
    """Return the status of the response, or why there was none."""
    parts = urlsplit(reveal(url))
    headers = {"User-Agent": USER_AGENT, "Content-Type": "application/json"}
    if parts.username or parts.password:
        # aiohttp would send these in Latin-1, but receivers expect UTF-8 (RFC 7617, section 2.1).
        credentials = unquote_to_bytes(f"{parts.username}:{parts.password or ''}")
        if not credentials.isascii():
            headers["Authorization"] = f"Basic {b64encode(credentials).decode()}"
            parts = parts._replace(netloc=parts.netloc.rpartition("@")[2])
    # A proxy would learn the secret URL, and could not reach a receiver on this machine.
    use_proxy = not _is_loopback(parts.hostname or "")
    try:
        # aiohttp's default context rejects many private CAs.
        context = await asyncio.to_thread(client_context) if parts.scheme == "https" else True
        async with (
            aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(TIMEOUT_S), trust_env=use_proxy) as session,
            session.post(
                parts.geturl(), data=orjson.dumps(body), headers=headers, allow_redirects=False, ssl=context
            ) as response,
        ):
            return response.status
    except TimeoutError:
        return f"the receiver did not respond within {TIMEOUT_S:g} s"
    except aiohttp.ClientSSLError:
        return "the TLS handshake failed, or the receiver's certificate is not trusted"
    except aiohttp.ClientConnectorError as error:
        if isinstance(error.os_error, socket.gaierror):
            return "the receiver's host name cannot be resolved"
        return "cannot connect to the receiver" + (f": {os.strerror(error.errno)}" if error.errno else "")
    except (aiohttp.ClientError, OSError, ValueError) as error:
        return f"the request to the receiver failed ({type(error).__name__})"


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
