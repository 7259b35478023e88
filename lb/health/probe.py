"""
Runs a single active health check (a probe) against one endpoint.

HTTP/1.1 probes use aiohttp, with a new connection each time, because a pooled connection does not
show whether the backend accepts new ones. Redirects are not followed, since their target is not
this endpoint. The data path deliberately has a separate HTTP parser: `control` never imports
`proxy`, and health checks have different needs than proxying.
"""

from __future__ import annotations

import asyncio
import errno
import os
import re
import socket
import ssl
import struct
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from typing import Any

import aiohttp
from aiohttp.client_proto import ResponseHandler
from yarl import URL

from lb import __version__
from lb.config.schema import Health
from lb.health import http2_probe
from lb.http1.parser import RESPONSE_HEAD_BYTES_MAX
from lb.model import ENABLE_TLS_HINT, HTTPS, endpoint_id, sni_from_host
from lb.net.proxy_protocol import UNKNOWN, ProxyAddresses, encode_proxy_header
from lb.net.tls import alert_hint, alert_name_from_error
from lb.plugin.loader import (
    PLUGIN_FAILURES,
    PluginError,
    find_balancers_or_health_checks,
    format_error,
    load_module,
)
from lb.support.host_port import join_host_port, split_host_port
from lb.support.linux import is_local_resource_error

BODY_BYTES_MAX = 64 * 1024  # How much of a response body is searched for `body`.
REASON_MAX = 300
UNCONNECTED = "no connection"  # Exception note: the probe was cancelled before it connected.
REDIRECT_MARKER = ", to "  # Precedes the redirect target in a probe's reason.
USER_AGENT = f"accord-lb/{__version__} health"
PROBE_HEADERS = {
    "User-Agent": USER_AGENT,
    "Accept": "*/*",
    "Accept-Encoding": "identity",  # `body` cannot be matched against compressed bytes.
}

_LINGER_RST = struct.pack("ii", 1, 0)  # With this SO_LINGER value, closing a socket sends RST.

TLS_ALERT = r"\\x15\\+x03"  # The start of a TLS alert sent in reply to plain HTTP, as a repr.
PLAIN_TO_TLS = rb"(?i)plain HTTP request was sent|speaking plain HTTP|HTTP request to an HTTPS"
BAD_HOST_STATUSES = frozenset({400, 403, 404, 421})  # Typical responses to an unknown Host.

# Hints, keyed by OpenSSL verification error code (certificates) or reason string (handshakes).
_CERTIFICATE_HINTS = {
    **dict.fromkeys((18, 19, 20, 21), "; set the upstream's tls.ca to the CA that signed the certificate"),
    **dict.fromkeys((62, 64), "; set the upstream's tls.server_name to a name in the certificate"),
}
_NO_TLS_HINT = "; if that port uses plain HTTP, remove https:// or set health.tls = false"
_TLS_HINTS = {"WRONG_VERSION_NUMBER": _NO_TLS_HINT, "RECORD_LAYER_FAILURE": _NO_TLS_HINT}


@dataclass(frozen=True, slots=True)
class ProbeTarget:
    """
    An endpoint to probe, and how to probe it.

    Attributes:
        host: The Host header, unless the check sets its own.
        tls: The TLS context, or None for plain text.
        server_name: The expected TLS server name.
        hostname: The hostname that resolved to `address`, if any.
    """

    upstream: str
    address: str
    host: str
    check: Health
    tls: ssl.SSLContext | None = None
    server_name: str = ""
    proxy_header: bytes = b""  # The PROXY protocol header, sent before the TLS handshake.
    code: Mapping[str, str] | None = None  # The plugin code, for a plugin health check.
    hostname: str = ""
    http2: bool = False
    in_service: bool = field(default=True, compare=False)  # Active, with a weight above zero.

    @property
    def endpoint(self) -> str:
        """The `Endpoint.id` under which the health status is stored."""
        return endpoint_id(self.address, self.hostname)

    @property
    def fingerprint(self) -> list[object]:
        """The settings that identify the check. The health status is reset only if they change."""
        check = self.check
        digest = self.code["digest"] if self.code is not None else ""
        return [check.type, digest, check.path, check.port, check.host, check.expect, check.body,
                self.host, self.server_name, self.tls is not None, self.http2,
                check.service]  # fmt: skip


class _ProbeConnectedFlag:
    """Tracks whether a probe has connected."""

    __slots__ = ("connected",)

    def __init__(self) -> None:
        self.connected = False


@dataclass(frozen=True, slots=True)
class ProbeResult:
    """
    The result of a probe, with a human-readable `reason`.

    `inconclusive` means that the result is inconclusive, because this machine ran out of file
    descriptors, ports or memory.
    """

    ok: bool
    reason: str
    inconclusive: bool = False


class ProbeClient:
    """Sends probes. Create, use and `close` it within a running event loop."""

    def __init__(self) -> None:
        self._session = _new_session(aiohttp.TCPConnector(force_close=True, limit=0))

    async def probe(self, target: ProbeTarget) -> ProbeResult:
        """
        Probe once. The caller is responsible for the timeout.

        If the probe is cancelled before it connects, the CancelledError has the note `UNCONNECTED`.
        """
        progress = _ProbeConnectedFlag()
        try:
            return await self._probe_catching_errors(target, progress)
        except asyncio.CancelledError as error:
            if not progress.connected:
                error.add_note(UNCONNECTED)
            raise

    async def _probe_catching_errors(self, target: ProbeTarget, progress: _ProbeConnectedFlag) -> ProbeResult:
        inconclusive = False
        try:
            return await self._probe_by_type(target, progress)
        except aiohttp.ClientConnectorCertificateError as error:
            reason = _format_connect_error(error.certificate_error)
        except aiohttp.ClientConnectorError as error:
            reason, inconclusive = (
                _format_connect_error(error.os_error),
                _is_local_resource_error(error.os_error, target),
            )
        except aiohttp.ServerDisconnectedError:
            reason = "the backend closed the connection without a response"
            if target.tls is None:
                reason += f"; if the backend uses TLS, {ENABLE_TLS_HINT}"
        except (aiohttp.ClientResponseError, aiohttp.ClientPayloadError) as error:
            reason = f"invalid response: {error}"
            if re.search(TLS_ALERT, reason):
                reason = f"the backend uses TLS: {ENABLE_TLS_HINT}"
        except OSError as error:
            reason, inconclusive = _format_connect_error(error), _is_local_resource_error(error, target)
        except aiohttp.ClientError as error:
            reason = f"{type(error).__name__}: {error}"
        return ProbeResult(False, " ".join(reason.split())[:REASON_MAX], inconclusive)

    async def _probe_by_type(self, target: ProbeTarget, progress: _ProbeConnectedFlag) -> ProbeResult:
        if target.code is not None:
            progress.connected = True  # Only the plugin knows whether it connected.
            return await _probe_plugin(target, target.code)
        if target.check.type == "tcp":
            return await _probe_tcp(target)
        if target.http2 or target.check.type == "grpc":
            return await _probe_http2(target, progress)
        return await self._probe_http1(target, progress)

    async def close(self) -> None:
        await self._session.close()

    async def _probe_http1(self, target: ProbeTarget, progress: _ProbeConnectedFlag) -> ProbeResult:
        scheme, path = "http" if target.tls is None else "https", target.check.path
        if target.proxy_header or target.address.startswith("unix:"):
            async with _new_session(_SingleTargetConnector(target)) as session:
                url = URL(f"{scheme}://probed{path}", encoded=True)
                return await _send_and_check_http_probe(session, url, target, progress)
        url = URL(f"{scheme}://{_probed_address(target)}{path}", encoded=True)
        return await _send_and_check_http_probe(self._session, url, target, progress)


async def _probe_plugin(target: ProbeTarget, code: Mapping[str, str]) -> ProbeResult:
    """Run a plugin's health check. Any exception that it raises fails the check."""
    name = target.check.plugin_check_type
    try:
        check = find_balancers_or_health_checks(load_module(code), "health_check").get(name)
        if check is None:
            return ProbeResult(False, f"plugin check {name} is not in {code['file']}")
        await check(_probed_address(target), target.check.timeout)
    except PluginError as error:
        return ProbeResult(False, f"plugin check {name}: {error.message}"[:REASON_MAX])
    except PLUGIN_FAILURES as error:  # Plugins report failure by raising.
        return ProbeResult(False, format_error(error)[:REASON_MAX])
    return ProbeResult(True, f"{name} passed")


def _new_session(connector: aiohttp.BaseConnector) -> aiohttp.ClientSession:
    trace = aiohttp.TraceConfig()
    trace.on_connection_create_end.append(_on_connected)
    return aiohttp.ClientSession(
        trace_configs=[trace],
        connector=connector,
        cookie_jar=aiohttp.DummyCookieJar(),
        timeout=aiohttp.ClientTimeout(total=None, sock_connect=None),
        auto_decompress=False,
        # Use the proxy's limits, or a backend that serves requests correctly could fail its check.
        max_line_size=RESPONSE_HEAD_BYTES_MAX,
        max_field_size=RESPONSE_HEAD_BYTES_MAX,
    )


async def _on_connected(_: aiohttp.ClientSession, context: Any, __: object) -> None:
    context.trace_request_ctx.connected = True


async def _send_and_check_http_probe(
    session: aiohttp.ClientSession,
    url: URL,
    target: ProbeTarget,
    progress: _ProbeConnectedFlag,
    *,
    over_tls: bool = False,
) -> ProbeResult:
    """Send an HTTP probe and evaluate the response. `over_tls` sets X-Forwarded-Proto: https."""
    check = target.check
    headers = {**PROBE_HEADERS, "Host": check.host or target.host}
    if over_tls:
        headers["X-Forwarded-Proto"] = "https"
    async with session.get(
        url,
        headers=headers,
        allow_redirects=False,
        ssl=target.tls or True,
        server_hostname=target.server_name or None,
        trace_request_ctx=progress,
    ) as response:
        status = response.status
        expects_2xx = any(first < 300 for first, _ in check.expected)  # Not just redirects.
        if expects_2xx and not over_tls and _redirects_to_https(response, url.raw_path_qs):
            return await _send_and_check_http_probe(session, url, target, progress, over_tls=True)
        if not any(first <= status <= last for first, last in check.expected):
            reason = f"status {status}, expected {check.expect}"
            if status == 400 and target.tls is None and await _body_matches(response, PLAIN_TO_TLS):
                reason += f"; the backend requires TLS: {ENABLE_TLS_HINT}"
            else:
                reason += _host_header_mismatch_hint(target, status)
            return ProbeResult(False, reason[:REASON_MAX])
        if check.body is not None and not await _body_matches(response, re.escape(check.body.encode())):
            return ProbeResult(
                False, f"status {status}, but the body does not contain {check.body!r}"[:REASON_MAX]
            )
        response.close()  # The rest of the body is not needed.
        return ProbeResult(True, f"status {status}{_describe_redirect(response)}"[:REASON_MAX])


def _redirects_to_https(response: aiohttp.ClientResponse, path: str) -> bool:
    """
    Return whether the response redirects to the same path over HTTPS.

    Django and Rails redirect every plain HTTP request in this way, before they touch the page or
    the database. Such a backend would otherwise pass its check however broken it is.
    """
    location = response.headers.get("Location", "")
    return (
        300 <= response.status <= 399
        and location.lower().startswith("https://")
        and "/" + location[len("https://") :].partition("/")[2] == path
    )


def _describe_redirect(response: aiohttp.ClientResponse) -> str:
    """Describe the redirect target, without the query string, which may vary."""
    where = response.headers.get("Location", "").partition("?")[0]
    return f"{REDIRECT_MARKER}{where}" if where else ""


def _host_header_mismatch_hint(target: ProbeTarget, status: int) -> str:
    host = target.check.host or target.host
    if status == 421 and target.tls is not None and sni_from_host(host.encode()) != target.server_name:
        names = f"the TLS server name was {target.server_name}, but the Host header was {host}"
        return f'; {names}: set the upstream\'s tls.server_name = "host" to make them match'
    if status not in BAD_HOST_STATUSES or target.check.host:
        return ""
    return f"; the Host header was {target.host}: if the backend expects another, set health.host"


async def _body_matches(response: aiohttp.ClientResponse, pattern: bytes) -> bool:
    """Search the start of the body for the regex `pattern`, reading no more than needed."""
    body = b""
    while len(body) < BODY_BYTES_MAX:
        chunk = await response.content.read(BODY_BYTES_MAX - len(body))
        if not chunk:
            return False
        body += chunk
        if re.search(pattern, body):
            return True
    return False


async def _probe_http2(target: ProbeTarget, progress: _ProbeConnectedFlag) -> ProbeResult:
    check = target.check
    reader, writer = await asyncio.open_connection(
        sock=await _open_socket(target),
        ssl=target.tls,
        server_hostname=target.server_name if target.tls is not None else None,
    )
    progress.connected = True
    is_grpc = check.type == "grpc"
    path = http2_probe.GRPC_CHECK if is_grpc else (check.path or "/").encode()
    headers = [
        (b":method", b"POST" if is_grpc else b"GET"),
        (b":scheme", b"http" if target.tls is None else b"https"),
        (b":path", path),
        (b":authority", (check.host or target.host).encode()),
        (b"user-agent", USER_AGENT.encode()),
    ]
    try:
        if is_grpc:
            headers += [(b"content-type", b"application/grpc"), (b"te", b"trailers")]
            request = http2_probe.encode_grpc_check(check.service or "")
            response = await http2_probe.send_request(reader, writer, headers, request)
            problem = http2_probe.grpc_health_failure_reason(response) + _host_header_mismatch_hint(
                target, response.status
            )
            return ProbeResult(not problem, problem[:REASON_MAX] or "serving")
        response = await http2_probe.send_request(reader, writer, headers)
    except http2_probe.ProbeError as error:
        return ProbeResult(False, str(error)[:REASON_MAX])
    finally:
        writer.transport.abort()
    if not any(first <= response.status <= last for first, last in check.expected):
        reason = f"status {response.status}, expected {check.expect}"
        return ProbeResult(False, (reason + _host_header_mismatch_hint(target, response.status))[:REASON_MAX])
    if check.body is not None and check.body.encode() not in response.body:
        return ProbeResult(False, f"the body does not contain {check.body!r}"[:REASON_MAX])
    return ProbeResult(True, f"status {response.status}")


class _SingleTargetConnector(aiohttp.BaseConnector):
    """A connector for one endpoint that is a Unix socket or needs a PROXY protocol header."""

    def __init__(self, target: ProbeTarget) -> None:
        super().__init__(force_close=True)
        self._target = target

    async def _create_connection(
        self,
        req: aiohttp.ClientRequest,
        traces: object,
        timeout: object,  # noqa: ASYNC109  # Inherited signature.
    ) -> ResponseHandler:
        target = self._target
        sock = await _open_socket(target)
        try:
            _, protocol = await self._loop.create_connection(
                self._factory,
                sock=sock,
                ssl=target.tls,
                server_hostname=target.server_name if target.tls is not None else None,
            )
        except OSError:
            sock.close()
            raise
        return protocol


async def _probe_tcp(target: ProbeTarget) -> ProbeResult:
    """
    Check that the port is open, without making the server accept a connection.

    MySQL, MariaDB and OpenSSH lock out an address that keeps connecting without logging in. The probe
    therefore answers the server's SYN-ACK with RST instead of ACK, and so needs no PROXY header either.
    """
    (await _open_socket(target, half_open=not target.address.startswith("unix:"))).close()
    return ProbeResult(True, "connected")


async def _open_socket(target: ProbeTarget, *, half_open: bool = False) -> socket.socket:
    """
    Connect to the endpoint, and send the PROXY protocol header if there is one.

    With `half_open`, nothing is sent, and Linux delays the last ACK of the handshake by up to 200 ms.
    """
    loop = asyncio.get_running_loop()
    where: str | tuple[str, int]
    if target.address.startswith("unix:"):
        family, where = socket.AF_UNIX, target.address.removeprefix("unix:")
    else:
        host, port = split_host_port(_probed_address(target))
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        where = (host, int(port))
    with ExitStack() as stack:
        sock = stack.enter_context(socket.socket(family, socket.SOCK_STREAM))
        sock.setblocking(False)
        if half_open:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _LINGER_RST)
            with suppress(OSError):  # MPTCP sockets lack this option.
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)
        await loop.sock_connect(sock, where)
        proxy_header = b"" if half_open else target.proxy_header
        if proxy_header == UNKNOWN and family != socket.AF_UNIX:
            # Some servers, such as gunicorn, reject PROXY UNKNOWN, so send the real addresses.
            ends = ProxyAddresses(sock.getsockname()[:2], sock.getpeername()[:2])
            proxy_header = encode_proxy_header("v1", ends)
        await loop.sock_sendall(sock, proxy_header)
        stack.pop_all()  # The caller now owns the socket.
    return sock


def _probed_address(target: ProbeTarget) -> str:
    address = target.address.removeprefix(HTTPS)
    if target.check.port is None:
        return address
    return join_host_port(split_host_port(address)[0], target.check.port)


def _is_local_resource_error(error: OSError, target: ProbeTarget) -> bool:
    return is_local_resource_error(error, split_host_port(_probed_address(target))[0])


def _format_connect_error(error: Exception) -> str:
    """Describe a connection error briefly, with a hint for TLS failures."""
    if isinstance(error, ssl.SSLCertVerificationError):
        message = f"certificate verification failed: {error.verify_message.rstrip('.')}"
        return message + _CERTIFICATE_HINTS.get(error.verify_code, "")
    if alert := alert_name_from_error(error):
        return f"the backend sent the TLS alert {alert}{alert_hint(alert)}"
    if isinstance(error, ssl.SSLError):
        reason = error.reason or str(error)
        return f"TLS handshake failed: {reason.replace('_', ' ').lower()}" + _TLS_HINTS.get(reason, "")
    if not isinstance(error, OSError) or error.errno is None:
        return str(error)
    if error.errno == errno.ENOENT:
        return "no such socket"
    return os.strerror(error.errno).lower()
