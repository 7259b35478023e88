"""
Runs a single active health check (a probe) against one endpoint.

Each probe makes a new connection, because a pooled connection does not show whether the backend
accepts new ones. Redirects are not followed, since their target is not this endpoint.
"""

import asyncio
import errno
import os
import re
import ssl
from collections.abc import Mapping
from dataclasses import field, replace
from typing import NamedTuple

from lb.config.sections.schema import Health
from lb.config.values.secrets import reveal
from lb.health import http1_probe, http2_probe, redis_probe
from lb.health.connection import ProbeConnection, ProbeError
from lb.health.redis_masters import Role
from lb.http.message import header_values
from lb.http2.grpc import HEALTH_CHECK
from lb.model import (
    ENABLE_TLS_HINT,
    FASTCGI_HINT,
    HTTPS,
    SOCKET_PERMISSION_HINT,
    FastCgi,
    endpoint_id,
    sni_from_host,
)
from lb.net.tls import alert_hint, alert_name_from_error
from lb.plugin.loader import (
    PLUGIN_FAILURES,
    PluginError,
    find_balancers_or_health_checks,
    format_error,
    load_module,
)
from lb.support import user_agent
from lb.support.fast_dataclass import dataclass
from lb.support.host_port import join_host_port, split_host_port
from lb.support.linux import is_local_resource_error

REASON_MAX = 300
UNCONNECTED = "no connection"  # Exception note: the probe was cancelled before it connected.
WRONG_REPLY = "wrong reply"  # Exception note: it was cancelled after a reply without the expected text.
REDIRECT_MARKER = ", to "  # Precedes the redirect target in a probe's reason.
USER_AGENT = f"{user_agent.USER_AGENT} health"
PROBE_HEADERS = {
    "User-Agent": USER_AGENT,
    "Accept": "*/*",
    "Accept-Encoding": "identity",  # `body` cannot be matched against compressed bytes.
}
METHODS_WITH_BODY = frozenset({"POST", "PUT", "PATCH"})  # Servers expect a Content-Length with these.
LOGIN_STATUSES = frozenset({401, 403})  # These responses say nothing about the server's role.
# How a closed port, a firewall's rejection over IPv4 or IPv6, and a missing Unix socket fail a connection.
REFUSALS = frozenset({errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.EACCES, errno.ENOENT})
UNREACHABLE = frozenset({errno.EHOSTUNREACH, errno.ENETUNREACH, errno.ETIMEDOUT})

PLAIN_TO_TLS = rb"(?i)plain HTTP request was sent|speaking plain HTTP|HTTP request to an HTTPS"
BAD_HOST_STATUSES = frozenset({400, 403, 404, 421})  # Typical responses to an unknown Host.

# Hints, keyed by OpenSSL verification error code (certificates) or reason string (handshakes).
_CERTIFICATE_HINTS = {
    **dict.fromkeys((18, 19, 20, 21), "; set the upstream's tls.ca to the CA that signed the certificate"),
    **dict.fromkeys((62, 64), "; set the upstream's tls.server_name to a name in the certificate"),
}
_NO_TLS_HINT = "; if that port uses plain HTTP, remove https:// or set health.tls = false"
_TLS_HINTS = {"WRONG_VERSION_NUMBER": _NO_TLS_HINT, "RECORD_LAYER_FAILURE": _NO_TLS_HINT}


class ScriptRoute(NamedTuple):
    """The route whose scripts the checks of a FastCGI upstream run. `files` is "" if it has none."""

    settings: FastCgi
    files: str = ""
    mount_path: str | None = None


@dataclass(frozen=True, slots=True)
class ProbeTarget:
    """
    An endpoint to probe, and how to probe it.

    Attributes:
        host: The Host header, unless the check sets its own.
        tls: The TLS context, or None for plain text.
        server_name: The expected TLS server name.
        hostname: The hostname that resolved to `address`, if any.
        has_primary: The upstream has `primary`, so a late result sends writes to the wrong server.
        site_scheme: If `host` is a site's name, the scheme of that site's requests, and otherwise "".
        is_new_version: A running deploy is adding this endpoint.
        scripts: Set if the upstream uses FastCGI.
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
    serves: str = ""  # See `Endpoint`.
    has_primary: bool = False
    site_scheme: str = ""
    is_new_version: bool = False
    scripts: ScriptRoute | None = None
    token: str | None = field(default=None, compare=False)  # See `BackendSettingsRow`.
    container: str = field(default="", compare=False)  # See `Endpoint`.

    @property
    def endpoint(self) -> str:
        """The `Endpoint.id` under which the health status is stored."""
        return endpoint_id(self.address, self.hostname, self.serves)

    @property
    def fingerprint(self) -> list[object]:
        """
        The settings that identify the check. The health status is reset only if they change.

        Secrets are left out, because the result is saved, and a new password asks the same question.
        """
        check = self.check
        digest = self.code["digest"] if self.code is not None else ""
        return [check.type, digest, check.path, check.port, check.host, check.expect, check.body,
                self.host, self.server_name, self.tls is not None, self.http2,
                check.service, check.method, check.send, bool(self.proxy_header),
                *(["fastcgi"] if self.scripts else [])]  # fmt: skip


class ProbeResult(NamedTuple):
    """
    The result of a probe, with a human-readable `reason`.

    Attributes:
        inconclusive: This machine ran out of file descriptors, ports or memory, or DNS did not confirm a
            container's address.
        denied: The probe failed although the server gave a valid answer, as a replica does when it is
            asked whether it is the primary. False if the server was unreachable or refused the login.
        role: What a Redis server reported about itself.
        unanswered: The probe timed out, or the machine was unreachable.
    """

    ok: bool
    reason: str
    inconclusive: bool = False
    denied: bool = False
    role: Role | None = None
    unanswered: bool = False


async def run_probe(target: ProbeTarget) -> ProbeResult:
    """
    Probe once. The caller is responsible for the timeout.

    If the probe is cancelled before it connects, the CancelledError has the note `UNCONNECTED`.
    If it is cancelled while it waits for the rest of an unexpected reply, the note is `WRONG_REPLY`.
    """
    if not target.has_primary or (target.check.port is None and target.code is None):
        return await _run_check(target)
    # The check may not touch the port that clients use, and these upstreams have no outlier detection.
    refusal = asyncio.create_task(_own_port_refusal(target))  # noqa: TID251  # It is cancelled below.
    try:
        result = await _run_check(target)
        return (await refusal or result) if result.ok else result
    finally:
        refusal.cancel()


async def _own_port_refusal(target: ProbeTarget) -> ProbeResult | None:
    """
    Return a failure if the endpoint's own port refuses a connection, which the server never sees.

    Clients must not be able to cause a failover. Their connections are therefore no evidence, and
    neither is a timeout, which they can cause by filling the server's backlog.
    """
    try:
        async with asyncio.timeout(target.check.timeout / 2):
            await _probe_port(target, target.address.removeprefix(HTTPS))
    except OSError as error:
        if error.errno in REFUSALS:
            cause = _format_connect_error(error)
            return ProbeResult(False, f"the check passes, but the backend's own port does not: {cause}")
    return None


async def _run_check(target: ProbeTarget) -> ProbeResult:
    inconclusive = unanswered = False
    try:
        if target.is_new_version and (target.check.port is not None or target.code is not None):
            await _probe_own_port(target)
        if target.code is not None:
            return await _probe_plugin(target, target.code)
        if target.check.type == "tcp":
            return await (_probe_port(target) if target.check.connects_only else _probe_tcp(target))
        if target.check.type == "redis":
            return await _probe_redis(target)
        return await _probe_with_request(target)
    except ProbeError as error:
        reason = f"{error}{_protocol_hint(error, target)}"
    except OSError as error:
        reason, inconclusive = _format_connect_error(error), _is_local_resource_error(error, target)
        unanswered = error.errno in UNREACHABLE
        if target.scripts is not None and error.errno == errno.EACCES and target.address.startswith("unix:"):
            reason = SOCKET_PERMISSION_HINT
    return ProbeResult(False, " ".join(reason.split())[:REASON_MAX], inconclusive, unanswered=unanswered)


def _protocol_hint(error: ProbeError, target: ProbeTarget) -> str:
    """Return advice to append to `error` if the check may be using the wrong protocol, or else ""."""
    check = target.check
    if isinstance(error, http1_probe.NoResponseError) and target.tls is None:
        return f"; if the backend uses TLS, {_enable_tls_hint(check)}; {FASTCGI_HINT}"
    if check.type == "http" and check.protocol is not None:
        return ": remove health.protocol" if isinstance(error, http2_probe.Http1BackendError) else ""
    if check.type == "http" and check.port is not None and (target.http2 or target.scripts is not None):
        return '; if that port uses HTTP/1.1, set health.protocol = "http/1.1"'
    if isinstance(error, http2_probe.Http1BackendError):
        return ": remove the upstream's `protocol` setting"
    return ""


async def _probe_with_request(target: ProbeTarget) -> ProbeResult:
    if target.scripts is not None:
        return await _probe_fastcgi(target, target.scripts)
    if target.http2 or target.check.type == "grpc":
        return await _probe_http2(target)
    return await _probe_http1(target)


async def _connect(connection: ProbeConnection, target: ProbeTarget, *, half_open: bool = False) -> None:
    """Connect, and unless `half_open` is set, send the target's PROXY header and start its TLS."""
    try:
        await connection.connect(half_open=half_open)
        if target.proxy_header and not half_open:
            await connection.send_proxy_header(target.proxy_header)
        if target.tls is not None and not half_open:
            await connection.start_tls(target.tls, target.server_name)
    except asyncio.CancelledError as error:
        error.add_note(UNCONNECTED)
        raise


async def _probe_own_port(target: ProbeTarget) -> None:
    """Raise ProbeError unless the port for requests is open. The old version may answer on another port."""
    try:
        await _probe_port(replace(target, check=target.check.model_copy(update={"port": None})))
    except OSError as error:
        if _is_local_resource_error(error, target):
            raise
        raise ProbeError(f"the backend's own port is not open: {_format_connect_error(error)}") from None


def _forwarded_headers(target: ProbeTarget, connection: ProbeConnection, *, over_tls: bool) -> dict[str, str]:
    """Return the X-Forwarded-* headers that a site's requests have, and without which it may redirect."""
    headers = {"X-Forwarded-Proto": "https"} if over_tls else {}
    if not target.site_scheme:
        return headers
    client = connection.local_ip
    site = {"X-Forwarded-Host": target.host, "X-Forwarded-Proto": target.site_scheme}
    return site | headers | ({"X-Forwarded-For": client, "X-Real-IP": client} if client else {})


async def _probe_plugin(target: ProbeTarget, code: Mapping[str, str]) -> ProbeResult:
    """Run a plugin's health check. It passes only by returning None or True."""
    name = target.check.plugin_check_type
    try:
        check = find_balancers_or_health_checks(load_module(code), "health_check").get(name)
        if check is None:
            return ProbeResult(False, f"plugin check {name} is not in {code['file']}")
        returned: object = await check(_probed_address(target), target.check.timeout)
    except PluginError as error:
        return ProbeResult(False, f"plugin check {name}: {error.message}"[:REASON_MAX])
    except PLUGIN_FAILURES as error:  # Plugins report failure by raising.
        return ProbeResult(False, format_error(error)[:REASON_MAX])
    if returned is None or returned is True:
        return ProbeResult(True, f"{name} passed")
    if returned is False:
        return ProbeResult(False, f"plugin check {name} returned False")
    # Other values are ambiguous: 0 is false, but it is also the exit code of a program that succeeded.
    reason = f"plugin check {name} returned a value of type {type(returned).__name__}, so the check fails"
    return ProbeResult(False, f"{reason}; return None or True to pass"[:REASON_MAX])


async def _probe_http1(target: ProbeTarget, *, over_tls: bool = False) -> ProbeResult:
    """Send an HTTP/1.1 probe. `over_tls` sets X-Forwarded-Proto: https."""
    check, path = target.check, target.check.path or "/"
    headers = [("Host", check.host or target.host), *PROBE_HEADERS.items()]
    if check.method in METHODS_WITH_BODY:
        headers.append(("Content-Length", "0"))
    with ProbeConnection(_probed_address(target)) as connection:
        await _connect(connection, target)
        headers += _forwarded_headers(target, connection, over_tls=over_tls).items()
        if check.headers:
            headers = [each for each in headers if each[0].lower() not in check.headers]
            headers += [(name, reveal(value)) for name, value in check.headers.items()]
        response = await http1_probe.send_request(connection, check.method, path, headers)
        is_redirect = _redirects_to_https(response.status, response.location, path)
        if over_tls or not (is_redirect and _expects_2xx(check)):
            return await _evaluate_http1_response(response, target)
    return await _probe_http1(target, over_tls=True)


async def _probe_fastcgi(target: ProbeTarget, route: ScriptRoute) -> ProbeResult:
    from lb.health import fastcgi_probe  # noqa: PLC0415  # `probe_targets` has imported it for this config.

    check, path = target.check, target.check.path or "/"
    script = await fastcgi_probe.find_script(*route, path)
    own = [("Host", check.host or target.host), *PROBE_HEADERS.items()]
    headers = [each for each in own if each[0].lower() not in check.headers]
    headers += [(name, reveal(value)) for name, value in check.headers.items()]
    with ProbeConnection(_probed_address(target)) as connection:
        await _connect(connection, target)
        scheme = target.site_scheme or "http"
        head, body = await fastcgi_probe.send_request(connection, script, check.method, path, headers, scheme)
    status = head.status
    if not _is_expected(check, status):
        reason = f"status {status}, expected {check.expect}"
        return _unexpected_response(reason + _host_header_mismatch_hint(target, status), status)
    if check.body is not None and check.body.encode() not in body:
        return _unexpected_response(f"status {status}, but the body does not contain {check.body!r}", status)
    for location in header_values(head.fields.forwarded, b"location"):
        where = location.partition(b"?")[0].decode(errors="replace")
        return ProbeResult(True, f"status {status}{REDIRECT_MARKER}{where}"[:REASON_MAX])
    return ProbeResult(True, f"status {status}")


async def _evaluate_http1_response(response: http1_probe.Http1Response, target: ProbeTarget) -> ProbeResult:
    check, status = target.check, response.status
    if not _is_expected(check, status):
        reason = f"status {status}, expected {check.expect}"
        if status == 400 and target.tls is None and await response.body_matches(PLAIN_TO_TLS):
            return ProbeResult(False, f"{reason}; the backend requires TLS: {_enable_tls_hint(check)}")
        return _unexpected_response(reason + _host_header_mismatch_hint(target, status), status)
    if check.body is not None and not await response.body_matches(re.escape(check.body.encode())):
        reason = f"status {status}, but the body does not contain {check.body!r}"
        return _unexpected_response(reason, status)
    if where := response.location.partition("?")[0]:  # The query string may vary.
        return ProbeResult(True, f"status {status}{REDIRECT_MARKER}{where}"[:REASON_MAX])
    return ProbeResult(True, f"status {status}")


def _unexpected_response(reason: str, status: int) -> ProbeResult:
    return ProbeResult(False, reason[:REASON_MAX], denied=status not in LOGIN_STATUSES)


def _enable_tls_hint(check: Health) -> str:
    return ENABLE_TLS_HINT if check.port is None and check.tls is None else "set health.tls = true"


def _is_expected(check: Health, status: int) -> bool:
    return any(first <= status <= last for first, last in check.expected)


def _expects_2xx(check: Health) -> bool:
    return any(first < 300 for first, _ in check.expected)


def _redirects_to_https(status: int, location: str, path: str) -> bool:
    """
    Return whether the response redirects to the same path over HTTPS.

    Django and Rails redirect every plain HTTP request in this way, before they touch the page or
    the database. Such a backend would otherwise pass its check however broken it is.
    """
    if not 300 <= status <= 399 or not location.lower().startswith("https://"):
        return False
    return "/" + location[len("https://") :].partition("/")[2] == path


def _host_header_mismatch_hint(target: ProbeTarget, status: int) -> str:
    host = target.check.host or target.host
    if status == 421 and target.tls is not None and sni_from_host(host.encode()) != target.server_name:
        names = f"the TLS server name was {target.server_name}, but the Host header was {host}"
        return f'; {names}: set the upstream\'s tls.server_name = "{{host}}" to make them match'
    if status not in BAD_HOST_STATUSES or target.check.host:
        return ""
    return f"; the Host header was {target.host}: if the backend expects another, set health.host"


async def _probe_http2(target: ProbeTarget, *, over_tls: bool = False) -> ProbeResult:
    check = target.check
    is_grpc = check.type == "grpc"
    path = HEALTH_CHECK if is_grpc else (check.path or "/").encode()
    headers = [
        (b":method", b"POST" if is_grpc else check.method.encode()),
        (b":scheme", b"http" if target.tls is None else b"https"),
        (b":path", path),
        (b":authority", (check.host or target.host).encode()),
    ]
    fields = {"user-agent": USER_AGENT, **check.headers}
    if is_grpc:
        fields |= {"content-type": "application/grpc", "te": "trailers"}
    with ProbeConnection(_probed_address(target)) as connection:
        await _connect(connection, target)
        for name, value in _forwarded_headers(target, connection, over_tls=over_tls).items():
            fields.setdefault(name.lower(), value)
        headers += [(name.encode(), value.encode()) for name, value in fields.items()]
        if is_grpc:
            request = http2_probe.encode_grpc_check(check.service or "")
            response = await http2_probe.send_request(connection, headers, request)
            problem = http2_probe.grpc_health_failure_reason(response)
            problem += _host_header_mismatch_hint(target, response.status)
            return _unexpected_response(problem, response.status) if problem else ProbeResult(True, "serving")
        response = await http2_probe.send_request(connection, headers)
    is_redirect = _redirects_to_https(response.status, response.headers.get("location", ""), path.decode())
    if is_redirect and target.site_scheme and not over_tls and _expects_2xx(check):
        return await _probe_http2(target, over_tls=True)
    if not _is_expected(check, response.status):
        reason = f"status {response.status}, expected {check.expect}"
        reason += _host_header_mismatch_hint(target, response.status)
        return _unexpected_response(reason, response.status)
    if check.body is not None and check.body.encode() not in response.body:
        return _unexpected_response(f"the body does not contain {check.body!r}", response.status)
    return ProbeResult(True, f"status {response.status}")


async def _probe_redis(target: ProbeTarget) -> ProbeResult:
    with ProbeConnection(_probed_address(target)) as connection:
        await _connect(connection, target)
        role = await redis_probe.ask_role(connection, target.check.username, target.check.password)
    if not role.is_master:
        return ProbeResult(False, "the server is a replica", denied=True, role=role)
    return ProbeResult(True, f"master with {role.replicas} replica{'s' * (role.replicas != 1)}", role=role)


async def _probe_tcp(target: ProbeTarget) -> ProbeResult:
    """Complete a connection, send the check's `send`, and read until the reply contains its `body`."""
    check, reply = target.check, b""
    with ProbeConnection(_probed_address(target)) as connection:
        await _connect(connection, target)
        await connection.send((check.send or "").encode())
        if check.body is None:
            return ProbeResult(True, "connected")
        expected = check.body.encode()
        try:
            while len(reply) < http1_probe.BODY_BYTES_MAX and (data := await connection.receive()):
                reply += data
                if expected in reply[-len(data) - len(expected) :]:
                    return ProbeResult(True, "received the expected reply")
        except asyncio.CancelledError as error:
            if reply:
                error.add_note(WRONG_REPLY)
            raise
        except ConnectionResetError:
            if not reply:
                raise
    if not reply:
        raise ProbeError("the backend closed the connection without a reply")
    return wrong_reply(check)


def wrong_reply(check: Health) -> ProbeResult:
    """Return the result of a "tcp" check whose reply lacks the expected text."""
    return ProbeResult(False, f"the reply does not contain {check.body!r}"[:REASON_MAX], denied=True)


async def _probe_port(target: ProbeTarget, address: str = "") -> ProbeResult:
    """
    Check that the check's port, or `address`, is open, without making the server accept a connection.

    MySQL, MariaDB and OpenSSH lock out an address that keeps connecting without logging in. The probe
    therefore answers the server's SYN-ACK with RST instead of ACK, and so needs no PROXY header either.
    """
    with ProbeConnection(address or _probed_address(target)) as connection:
        await _connect(connection, target, half_open=True)
        if target.proxy_header and target.address.startswith("unix:"):  # This server does accept.
            await connection.send_proxy_header(target.proxy_header)
    return ProbeResult(True, "connected")


def _probed_address(target: ProbeTarget) -> str:
    address = target.address.removeprefix(HTTPS)
    if target.check.port is None:
        return address
    return join_host_port(split_host_port(address)[0], target.check.port)


def _is_local_resource_error(error: OSError, target: ProbeTarget) -> bool:
    return is_local_resource_error(error, split_host_port(_probed_address(target))[0])


def _format_connect_error(error: OSError) -> str:
    """Describe a connection error briefly, with a hint for TLS failures."""
    if isinstance(error, ssl.SSLCertVerificationError):
        message = f"certificate verification failed: {error.verify_message.rstrip('.')}"
        return message + _CERTIFICATE_HINTS.get(error.verify_code, "")
    if alert := alert_name_from_error(error):
        return f"the backend sent the TLS alert {alert}{alert_hint(alert)}"
    if isinstance(error, ssl.SSLError):
        reason = getattr(error, "reason", None) or str(error)
        return f"TLS handshake failed: {reason.replace('_', ' ').lower()}" + _TLS_HINTS.get(reason, "")
    if error.errno is None:
        return str(error)
    if error.errno == errno.ENOENT:
        return "no such socket"
    return os.strerror(error.errno).lower()
