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
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any

import aiohttp
from aiohttp.client_proto import ResponseHandler
from yarl import URL

from lb import __version__
from lb.config.schema import Health
from lb.health import http2_probe
from lb.http1.parser import REPLY_HEAD_BYTES_MAX
from lb.model import HTTPS, endpoint_id, site_in
from lb.net.proxy_protocol import UNKNOWN, Ends, write_proxy_header
from lb.plugin.loader import FAILURES, PluginError, described, module_of, registered_in
from lb.support.linux import is_own_lack

BODY_BYTES_MAX = 64 * 1024  # How much of a response body is searched for `body`.
REASON_MAX = 300
UNCONNECTED = "no connection"  # Exception note: the probe was cancelled before it connected.
ELSEWHERE = ", to "  # Precedes the redirect target in a probe's reason.
USER_AGENT = f"accord-lb/{__version__} health"
ASKED_AS = {
    "User-Agent": USER_AGENT,
    "Accept": "*/*",
    "Accept-Encoding": "identity",  # `body` cannot be matched against compressed bytes.
}

TLS_ALERT = r"\\x15\\+x03"  # The start of a TLS alert sent in reply to plain HTTP, as a repr.
PLAIN_TO_TLS = rb"(?i)plain HTTP request was sent|speaking plain HTTP|HTTP request to an HTTPS"
OF_THE_HOST = frozenset({400, 403, 404, 421})  # Typical responses to an unknown Host.

# Hints, keyed by OpenSSL verification error code (certificates) or reason string (handshakes).
_CERTIFICATE_CURES = {
    **dict.fromkeys(
        (18, 19, 20, 21), "; set the upstream's tls.ca to the CA that signed the certificate"
    ),
    **dict.fromkeys((62, 64), "; set the upstream's tls.server_name to a name in the certificate"),
}
_NO_TLS_THERE = "; if that port uses plain HTTP, remove https:// or set health.tls = false"
_NAME_IT = "; if the backend requires a different SNI name, set the upstream's tls.server_name"
_TLS_CURES = {
    "WRONG_VERSION_NUMBER": _NO_TLS_THERE,
    "RECORD_LAYER_FAILURE": _NO_TLS_THERE,
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": (
        "; configure a client certificate with the upstream's tls.cert and tls.key"
    ),
    "TLSV1_UNRECOGNIZED_NAME": _NAME_IT,
    "TLSV1_ALERT_INTERNAL_ERROR": _NAME_IT,
}


@dataclass(frozen=True, slots=True)
class Subject:
    """
    An endpoint to probe, and how to probe it.

    Attributes:
        host: The Host header, unless the check sets its own.
        tls: The TLS context, or None for plain text.
        name: The expected TLS server name.
        found_by: The hostname that resolved to `address`, if any.
    """

    upstream: str
    address: str
    host: str
    check: Health
    tls: ssl.SSLContext | None = None
    name: str = ""
    greeting: bytes = b""  # The PROXY protocol header, sent before the TLS handshake.
    code: Mapping[str, str] | None = None  # The plugin code, for a plugin health check.
    found_by: str = ""
    http2: bool = False
    in_service: bool = field(default=True, compare=False)  # Active, with a weight above zero.

    @property
    def endpoint(self) -> str:
        """The `Endpoint.id` under which the health status is stored."""
        return endpoint_id(self.address, self.found_by)

    @property
    def target(self) -> list[object]:
        """The settings that identify the check. The health status is reset only if they change."""
        check = self.check
        digest = self.code["digest"] if self.code is not None else ""
        return [check.type, digest, check.path, check.port, check.host, check.expect, check.body,
                self.host, self.name, self.tls is not None, self.http2, check.service]  # fmt: skip


class _Stage:
    """Tracks whether a probe has connected."""

    __slots__ = ("connected",)

    def __init__(self) -> None:
        self.connected = False


@dataclass(frozen=True, slots=True)
class ProbeResult:
    """
    The result of a probe, with a human-readable `reason`.

    `lacking` means that the result is inconclusive, because this machine ran out of file
    descriptors, ports or memory.
    """

    ok: bool
    reason: str
    lacking: bool = False


class ProbeClient:
    """Sends probes. Create, use and `close` it within a running event loop."""

    def __init__(self) -> None:
        self._session = _session(aiohttp.TCPConnector(force_close=True, limit=0))

    async def ask(self, subject: Subject) -> ProbeResult:
        """
        Probe once. The caller is responsible for the timeout.

        If the probe is cancelled before it connects, the CancelledError has the note `UNCONNECTED`.
        """
        stage = _Stage()
        try:
            return await self._try(subject, stage)
        except asyncio.CancelledError as error:
            if not stage.connected:
                error.add_note(UNCONNECTED)
            raise

    async def _try(self, subject: Subject, stage: _Stage) -> ProbeResult:
        lacking = False
        try:
            return await self._ask(subject, stage)
        except aiohttp.ClientConnectorCertificateError as error:
            reason = _words(error.certificate_error)
        except aiohttp.ClientConnectorError as error:
            reason, lacking = _words(error.os_error), _is_own_lack(error.os_error, subject)
        except aiohttp.ServerDisconnectedError:
            reason = "the backend closed the connection without a response"
            if subject.tls is None:
                reason += "; if the backend uses TLS, prefix its address with https://"
        except (aiohttp.ClientResponseError, aiohttp.ClientPayloadError) as error:
            reason = f"invalid response: {error}"
            if re.search(TLS_ALERT, reason):
                reason = "the backend uses TLS: prefix its address with https://"
        except OSError as error:
            reason, lacking = _words(error), _is_own_lack(error, subject)
        except aiohttp.ClientError as error:
            reason = f"{type(error).__name__}: {error}"
        return ProbeResult(False, " ".join(reason.split())[:REASON_MAX], lacking)

    async def _ask(self, subject: Subject, stage: _Stage) -> ProbeResult:
        if subject.code is not None:
            stage.connected = True  # Only the plugin knows whether it connected.
            return await _ask_plugin(subject, subject.code)
        if subject.check.type == "tcp":
            return await _connect(subject)
        if subject.http2 or subject.check.type == "grpc":
            return await _ask_in_http2(subject, stage)
        return await self._get(subject, stage)

    async def close(self) -> None:
        await self._session.close()

    async def _get(self, subject: Subject, stage: _Stage) -> ProbeResult:
        scheme, path = "http" if subject.tls is None else "https", subject.check.path
        if subject.greeting or subject.address.startswith("unix:"):
            async with _session(_OneSubject(subject)) as session:
                url = URL(f"{scheme}://probed{path}", encoded=True)
                return await _judge(session, url, subject, stage)
        url = URL(f"{scheme}://{_probed_address(subject)}{path}", encoded=True)
        return await _judge(self._session, url, subject, stage)


async def _ask_plugin(subject: Subject, code: Mapping[str, str]) -> ProbeResult:
    """Run a plugin's health check. Any exception that it raises fails the check."""
    name = subject.check.type_plugin
    try:
        check = registered_in(module_of(code), "health_check").get(name)
        if check is None:
            return ProbeResult(False, f"plugin check {name} is not in {code['file']}")
        await check(_probed_address(subject), subject.check.timeout)
    except PluginError as error:
        return ProbeResult(False, f"plugin check {name}: {error.message}"[:REASON_MAX])
    except FAILURES as error:  # Plugins report failure by raising.
        return ProbeResult(False, described(error)[:REASON_MAX])
    return ProbeResult(True, f"{name} passed")


def _session(connector: aiohttp.BaseConnector) -> aiohttp.ClientSession:
    trace = aiohttp.TraceConfig()
    trace.on_connection_create_end.append(_note_connection)
    return aiohttp.ClientSession(
        trace_configs=[trace],
        connector=connector,
        cookie_jar=aiohttp.DummyCookieJar(),
        timeout=aiohttp.ClientTimeout(total=None, sock_connect=None),
        auto_decompress=False,
        # Use the proxy's limits, or a backend that serves requests correctly could fail its check.
        max_line_size=REPLY_HEAD_BYTES_MAX,
        max_field_size=REPLY_HEAD_BYTES_MAX,
    )


async def _note_connection(_: aiohttp.ClientSession, context: Any, __: object) -> None:
    context.trace_request_ctx.connected = True


async def _judge(
    session: aiohttp.ClientSession,
    url: URL,
    subject: Subject,
    stage: _Stage,
    *,
    over_tls: bool = False,
) -> ProbeResult:
    """Send an HTTP probe and evaluate the response. `over_tls` sets X-Forwarded-Proto: https."""
    check = subject.check
    headers = {**ASKED_AS, "Host": check.host or subject.host}
    if over_tls:
        headers["X-Forwarded-Proto"] = "https"
    async with session.get(
        url,
        headers=headers,
        allow_redirects=False,
        ssl=subject.tls or True,
        server_hostname=subject.name or None,
        trace_request_ctx=stage,
    ) as response:
        status = response.status
        wants_more = any(first < 300 for first, _ in check.expected)  # Not just redirects.
        if wants_more and not over_tls and _sends_to_tls(response, url.raw_path_qs):
            return await _judge(session, url, subject, stage, over_tls=True)
        if not any(first <= status <= last for first, last in check.expected):
            reason = f"status {status}, expected {check.expect}"
            if status == 400 and subject.tls is None and await _holds(response, PLAIN_TO_TLS):
                reason += "; the backend requires TLS: prefix its address with https://"
            else:
                reason += _host_hint(subject, status)
            return ProbeResult(False, reason[:REASON_MAX])
        if check.body is not None and not await _holds(response, re.escape(check.body.encode())):
            return ProbeResult(
                False, f"status {status}, but the body does not contain {check.body!r}"[:REASON_MAX]
            )
        response.close()  # The rest of the body is not needed.
        return ProbeResult(True, f"status {status}{_way(response)}"[:REASON_MAX])


def _sends_to_tls(response: aiohttp.ClientResponse, path: str) -> bool:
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


def _way(response: aiohttp.ClientResponse) -> str:
    """Describe the redirect target, without the query string, which may vary."""
    where = response.headers.get("Location", "").partition("?")[0]
    return f"{ELSEWHERE}{where}" if where else ""


def _host_hint(subject: Subject, status: int) -> str:
    host = subject.check.host or subject.host
    if status == 421 and subject.tls is not None and site_in(host.encode()) != subject.name:
        names = f"the TLS server name was {subject.name}, but the Host header was {host}"
        return f'; {names}: set the upstream\'s tls.server_name = "host" to make them match'
    if status not in OF_THE_HOST or subject.check.host:
        return ""
    return f"; the Host header was {subject.host}: if the backend expects another, set health.host"


async def _holds(response: aiohttp.ClientResponse, wanted: bytes) -> bool:
    """Search the start of the body for the regex `wanted`, reading no more than needed."""
    body = b""
    while len(body) < BODY_BYTES_MAX:
        piece = await response.content.read(BODY_BYTES_MAX - len(body))
        if not piece:
            return False
        body += piece
        if re.search(wanted, body):
            return True
    return False


async def _ask_in_http2(subject: Subject, stage: _Stage) -> ProbeResult:
    check = subject.check
    reader, writer = await asyncio.open_connection(
        sock=await _open(subject),
        ssl=subject.tls,
        server_hostname=subject.name if subject.tls is not None else None,
    )
    stage.connected = True
    calls = check.type == "grpc"
    path = http2_probe.GRPC_CHECK if calls else (check.path or "/").encode()
    fields = [
        (b":method", b"POST" if calls else b"GET"),
        (b":scheme", b"http" if subject.tls is None else b"https"),
        (b":path", path),
        (b":authority", (check.host or subject.host).encode()),
        (b"user-agent", USER_AGENT.encode()),
    ]
    try:
        if calls:
            fields += [(b"content-type", b"application/grpc"), (b"te", b"trailers")]
            question = http2_probe.grpc_question(check.service or "")
            answer = await http2_probe.ask(reader, writer, fields, question)
            trouble = http2_probe.grpc_trouble(answer) + _host_hint(subject, answer.status)
            return ProbeResult(not trouble, trouble[:REASON_MAX] or "serving")
        answer = await http2_probe.ask(reader, writer, fields)
    except http2_probe.ProbeError as error:
        return ProbeResult(False, str(error)[:REASON_MAX])
    finally:
        writer.transport.abort()
    if not any(first <= answer.status <= last for first, last in check.expected):
        reason = f"status {answer.status}, expected {check.expect}"
        return ProbeResult(False, (reason + _host_hint(subject, answer.status))[:REASON_MAX])
    if check.body is not None and check.body.encode() not in answer.body:
        return ProbeResult(False, f"the body does not contain {check.body!r}"[:REASON_MAX])
    return ProbeResult(True, f"status {answer.status}")


class _OneSubject(aiohttp.BaseConnector):
    """A connector for one endpoint that is a Unix socket or needs a PROXY protocol header."""

    def __init__(self, subject: Subject) -> None:
        super().__init__(force_close=True)
        self._subject = subject

    async def _create_connection(
        self,
        req: aiohttp.ClientRequest,
        traces: object,
        timeout: object,  # noqa: ASYNC109  # Inherited signature.
    ) -> ResponseHandler:
        subject = self._subject
        sock = await _open(subject)
        try:
            _, protocol = await self._loop.create_connection(
                self._factory,
                sock=sock,
                ssl=subject.tls,
                server_hostname=subject.name if subject.tls is not None else None,
            )
        except OSError:
            sock.close()
            raise
        return protocol


async def _connect(subject: Subject) -> ProbeResult:
    (await _open(subject)).close()
    return ProbeResult(True, "connected")


async def _open(subject: Subject) -> socket.socket:
    """Connect to the endpoint, and send the PROXY protocol header if there is one."""
    loop = asyncio.get_running_loop()
    where: str | tuple[str, int]
    if subject.address.startswith("unix:"):
        family, where = socket.AF_UNIX, subject.address.removeprefix("unix:")
    else:
        host, _, port = _probed_address(subject).rpartition(":")
        family = socket.AF_INET6 if host.startswith("[") else socket.AF_INET
        where = (host.strip("[]"), int(port))
    with ExitStack() as stack:
        sock = stack.enter_context(socket.socket(family, socket.SOCK_STREAM))
        sock.setblocking(False)
        await loop.sock_connect(sock, where)
        greeting = subject.greeting
        if greeting == UNKNOWN and family != socket.AF_UNIX:
            # Some servers, such as gunicorn, reject PROXY UNKNOWN, so send the real addresses.
            ends = Ends(sock.getsockname()[:2], sock.getpeername()[:2])
            greeting = write_proxy_header("v1", ends)
        await loop.sock_sendall(sock, greeting)
        stack.pop_all()  # The caller now owns the socket.
    return sock


def _probed_address(subject: Subject) -> str:
    address = subject.address.removeprefix(HTTPS)
    if subject.check.port is None:
        return address
    return f"{address.rpartition(':')[0]}:{subject.check.port}"


def _is_own_lack(error: OSError, subject: Subject) -> bool:
    return is_own_lack(error, _probed_address(subject).rpartition(":")[0].strip("[]"))


def _words(error: Exception) -> str:
    """Describe a connection error briefly, with a hint for TLS failures."""
    if isinstance(error, ssl.SSLCertVerificationError):
        words = f"certificate verification failed: {error.verify_message.rstrip('.')}"
        return words + _CERTIFICATE_CURES.get(error.verify_code, "")
    if isinstance(error, ssl.SSLError):
        reason = error.reason or str(error)
        return f"TLS handshake failed: {reason.replace('_', ' ').lower()}" + _TLS_CURES.get(
            reason, ""
        )
    if not isinstance(error, OSError) or error.errno is None:
        return str(error)
    if error.errno == errno.ENOENT:
        return "no such socket"
    return os.strerror(error.errno).lower()
