"""Active health checks over FastCGI. A check's path names its script, which need not be a file."""

import asyncio
import os
from collections.abc import Iterable

from lb.errors import BackendError, ClientError
from lb.fastcgi.records import END_OF_STDIN, encode_request_start
from lb.fastcgi.responses import SCRIPT_UNKNOWN, ResponseDecoder
from lb.fastcgi.scripts import ScriptFinder
from lb.fastcgi.variables import header_variables, script_variables, set_variable, with_env
from lb.health.connection import ProbeConnection, ProbeError
from lb.health.http1_probe import BODY_BYTES_MAX
from lb.http.files.script_call import ScriptCall
from lb.http.files.static_mounts import Mount
from lb.http.message import ResponseHead
from lb.model import FastCgi, Files


async def find_script(settings: FastCgi, directory: str, mount_path: str | None, path: str) -> ScriptCall:
    """Return the script for a check's `path`, given a route's settings, `files` (or "") and `mount_path`."""
    root = settings.root or (directory and await asyncio.to_thread(os.path.realpath, directory))
    return ScriptFinder(settings, None, Mount(mount_path, Files(root))).find_unchecked(path.encode(), root)


async def send_request(
    connection: ProbeConnection,
    script: ScriptCall,
    method: str,
    path: str,
    headers: Iterable[tuple[str, str]],
    scheme: str,
) -> tuple[ResponseHead, bytes]:
    """Send a request without a body. Return the response's head and first bytes, or raise ProbeError."""
    lines = "\r\n".join(map(": ".join, headers)).encode()
    variables = header_variables(lines, 1, scheme.encode())
    set_variable(variables, b"REMOTE_ADDR", (connection.local_ip or "127.0.0.1").encode())
    encoded = with_env(variables, script) + script_variables(script, method.encode(), path.encode())
    response, body = ResponseDecoder(method.encode()), b""
    try:
        await connection.send(encode_request_start(encoded) + END_OF_STDIN)
        while not response.records.is_ended and len(body) < BODY_BYTES_MAX:
            if not (data := await connection.receive()):
                raise ProbeError("the backend closed the connection before the response was complete")
            body += response.feed(data)
            if response.records.take_errors().strip() == SCRIPT_UNKNOWN:
                file = script.file.decode(errors="replace")
                raise ProbeError(f"PHP-FPM cannot find the script {file}: check health.path and fastcgi.root")
    except BackendError as error:
        raise ProbeError(f"invalid response: {error}") from None
    except ClientError as error:
        raise ProbeError(error.message) from None
    assert response.head is not None, "internal error: a FastCGI response without headers"
    return response.head, body
