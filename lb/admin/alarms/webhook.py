"""Posts a message to the webhook. No result or exception contains any part of the URL."""

from __future__ import annotations

import os
import socket
from base64 import b64encode
from ipaddress import ip_address
from typing import Final
from urllib.parse import unquote_to_bytes, urlsplit

import aiohttp

from lb import __version__
from lb.admin.alarms.messages import WebhookBody
from lb.config.values.secrets import reveal

TIMEOUT_S: Final = 10.0


async def post_message(url: str, body: WebhookBody) -> str:
    """Make one attempt. Return why it failed, or "" if the receiver responded with a 2xx status."""
    parts = urlsplit(reveal(url))
    headers = {"User-Agent": f"accord/{__version__}"}
    if parts.username or parts.password:
        # aiohttp would send these in Latin-1, but receivers expect UTF-8 (RFC 7617, section 2.1).
        credentials = unquote_to_bytes(f"{parts.username}:{parts.password or ''}")
        if not credentials.isascii():
            headers["Authorization"] = f"Basic {b64encode(credentials).decode()}"
            parts = parts._replace(netloc=parts.netloc.rpartition("@")[2])
    # A proxy would learn the secret URL, and could not reach a receiver on this machine.
    use_proxy = not _is_loopback(parts.hostname or "")
    try:
        async with (
            aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(TIMEOUT_S), trust_env=use_proxy) as session,
            session.post(parts.geturl(), json=body, headers=headers, allow_redirects=False) as response,
        ):
            return (
                ""
                if 200 <= response.status < 300
                else f"the receiver responded with status {response.status}"
            )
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
