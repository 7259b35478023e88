"""
The two ways in which `forward_auth` reaches its service: by URL, or as an upstream.

Both describe a failure in the same terms, so that the plugin has one rule for `on_failure`.
"""

from __future__ import annotations

from enum import Enum
from typing import Final, NamedTuple, Protocol

from lb.http.client_info import ClientInfo
from lb.http.header_policy import AUTH_CHECK_VIA
from lb.http.paths import split_at_script
from lb.model import PHP_INDEX
from lb.net.ip import UNIX
from lb.plugin.api import Context, Request
from lb.plugin.external import AUTO_HEADERS, Web, as_utf8, body_of
from lb.plugin.subrequests import Fields, Subrequest, SubrequestSender

BODY_BYTES_MAX: Final = 64 * 1024  # For a response that is returned to the client.
PROBE_HOST: Final = "probe.invalid"
PROBE_CLIENT: Final = "192.0.2.1"
_VIA: Final = f"1.1 {AUTH_CHECK_VIA.decode()}"
# Outcomes as the access log names them. A TLS failure is not here, because a client may choose the SNI name.
_UNREACHABLE: Final = frozenset(
    {"backend_refused", "backend_connect_timeout", "backend_timeout", "no_backend"}
)
_DISCONNECTED: Final = frozenset({"backend_stale", "backend_reset", "backend_closed", "backend_reset_stream"})


class Cause(Enum):
    """Why a check has no usable response."""

    UNREACHABLE = "unreachable"  # A connection error or a timeout.
    DISCONNECTED = "disconnected"  # The service closed the connection, possibly because of the request.
    OTHER = "other"


class ServiceError(Exception):
    """A check has no usable response. The message quotes nothing from the request or the response."""

    def __init__(self, cause: Cause, message: str) -> None:
        super().__init__(message)
        self.cause = cause


class Check(NamedTuple):
    """A request to the service about `req`. Without `req`, it has no data from a client."""

    method: str
    headers: Fields  # Those other than `client_headers`.
    req: Request | None


class Answer(NamedTuple):
    """The service's response. The body of a 2xx response is ignored."""

    status: int
    headers: Fields
    body: bytes


class Service(Protocol):
    """An authentication service."""

    async def ask(self, check: Check) -> Answer:
        """Send a check. Raise ServiceError if there is no usable response."""
        ...

    def close(self) -> None:
        """Close the connections."""
        ...


def paths_to_check(req: Request) -> tuple[str, ...]:
    """
    Return each path for which the service's rules must allow a request.

    Those are the readings of its path, and the pages that a PHP framework would show for them: to a
    framework, `/index.php/admin` and `/index.phpadmin` are the page `/admin`. So is `/public/admin`,
    if the script is `public/index.php`.
    """
    readings = req.path_readings
    directory, _, name = req.front_controller.rpartition("/")
    scripts = dict.fromkeys((name or PHP_INDEX, PHP_INDEX))
    pages = [page for each in readings for script in scripts if (page := split_at_script(each, script)[1])]
    if directory:
        pages += [each.replace(f"/{directory}/", "/", 1) for each in (*readings, *pages)]
    return tuple(dict.fromkeys([*readings, *pages]))


def client_headers(req: Request | None) -> Fields:
    """Return the headers that describe a check's client. An upstream gets them like any backend."""
    address = PROBE_CLIENT if req is None else req.forwarded_client
    headers = [
        ("X-Forwarded-Proto", "https" if req is None else req.scheme),
        ("X-Forwarded-Host", PROBE_HOST if req is None else req.host),
        ("X-Forwarded-For", address),
        ("Via", _VIA),
    ]
    if address != UNIX:
        headers.append(("X-Real-IP", address))
    return headers if req is None else [*headers, ("X-Request-ID", req.request_id), *req.client_cert_headers]


class UrlService:
    """A service at `url`. If `host` is not empty, it replaces the URL's host in the Host header."""

    def __init__(self, url: str, host: str, concurrent_max: int, timeout: float) -> None:
        self._url = url
        self._host = [("Host", host)] if host else []
        self._http = Web(concurrent_max, timeout)
        self._probe_http = Web(1, timeout)

    async def ask(self, check: Check) -> Answer:
        http = self._probe_http if check.req is None else self._http
        headers = [*self._host, *client_headers(check.req), *check.headers]
        if check.req is None:  # A reused connection may have been broken by an earlier request.
            headers.append(("Connection", "close"))
        session = await http.session()
        try:
            response = await session.request(
                check.method,
                self._url,
                headers=[(name, as_utf8(value)) for name, value in headers],
                skip_auto_headers=AUTO_HEADERS,
                allow_redirects=False,
            )
        except http.errors as error:
            cause = Cause.UNREACHABLE if http.is_unreachable(error) else Cause.OTHER
            cause = Cause.DISCONNECTED if http.is_disconnection(error) else cause
            raise ServiceError(cause, http.describe(error)) from None
        try:
            async with response:
                body = b"" if 200 <= response.status < 300 else await body_of(response, BODY_BYTES_MAX)
        except http.errors as error:
            raise _unusable(response.status, http.describe(error)) from None
        fields = [(name.decode("latin-1"), value.decode("latin-1")) for name, value in response.raw_headers]
        return Answer(response.status, fields, body)

    def close(self) -> None:
        self._probe_http.close()
        self._http.close()


class UpstreamService:
    """A service at `path` of an upstream. If `host` is empty, the Host header is the client's."""

    def __init__(self, ctx: Context, upstream: str, path: str, host: str, timeout: float) -> None:
        self._ctx = ctx
        self._upstream = upstream
        self._path = path
        self._host = host
        self._timeout = timeout
        self._listener = ""  # That of the latest check, because a probe has none of its own.

    async def ask(self, check: Check) -> Answer:
        if not isinstance(self._ctx, SubrequestSender):
            raise ServiceError(Cause.OTHER, "upstreams exist only in a worker")
        result = await self._ctx.send_subrequest(self._subrequest(check))
        if not result.status:
            raise ServiceError(_cause_of(set(result.outcomes)), result.detail)
        if result.body is None and not 200 <= result.status < 300:
            raise _unusable(result.status, result.detail)
        return Answer(result.status, result.headers, result.body or b"")

    def close(self) -> None:
        """Do nothing, because the connections belong to the upstream."""

    def _subrequest(self, check: Check) -> Subrequest:
        req = check.req
        if req is None:
            host, client = PROBE_HOST, ClientInfo(PROBE_CLIENT, PROBE_CLIENT.encode(), b"https", None, "")
        else:
            self._listener, host, info = req.listener, req.host, req._origin.client_info
            # X-Forwarded-For has only the verified address, because services read its first entry.
            client = ClientInfo(info.address, req.forwarded_client.encode(), info.proto, info.certificate, "")
            client.real_ip = info.real_ip
        client.host = host.encode("latin-1")
        return Subrequest(
            upstream=self._upstream,
            listener=self._listener,
            method=check.method,
            target=self._path,
            host=self._host or host or PROBE_HOST,  # An HTTP/1.0 request may have no host.
            headers=check.headers,
            via=_VIA,
            client=client,
            request_id="probe" if req is None else req.request_id,
            original=None if req is None else req._head,
            timeout=self._timeout,
            body_max=BODY_BYTES_MAX,
        )


def _cause_of(outcomes: set[str]) -> Cause:
    """Judge all attempts, or a request that one replica rejects could pass because another one is down."""
    if outcomes <= _UNREACHABLE:
        return Cause.UNREACHABLE
    return Cause.DISCONNECTED if outcomes <= _UNREACHABLE | _DISCONNECTED else Cause.OTHER


def _unusable(status: int, reason: str) -> ServiceError:
    return ServiceError(Cause.OTHER, f"its {status} response is unusable: {reason}")
