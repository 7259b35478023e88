"""
Checks each request with an external authorization service.

The service receives the request's method, URL and selected headers, but never its body. A 2xx
response allows the request, and can supply headers for the backend. Any other response, such as a
401 or a redirect to a login page, is returned to the client.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Literal

from lb.plugin import Duration, HeaderName, Plugin, Reply, Request, option, reply
from lb.plugin.external import (
    AUTO_HEADERS,
    Web,
    as_utf8,
    body_of,
    check_readable_header,
    check_url,
    check_writable_header,
)
from lb.support.log_throttle import LogThrottle

if TYPE_CHECKING:
    from aiohttp import ClientResponse

BODY_BYTES_MAX: Final = 64 * 1024  # For a response that is returned to the client.
TIMEOUT_MAX_S = 25.0  # A hook may take 30 s. Not Final: tests patch it.
CONCURRENT_MAX: Final = 10_000
CALLS_MAX: Final = 8  # For one request, which needs a call for each reading of its path.
RETRY_AFTER_S: Final = 1
LOG_INTERVAL_S: Final = 10.0  # Minimum interval between logged failures.
NOT_FORWARDED: Final = frozenset(
    {
        "alt-svc",
        "alternate-protocol",
        "connection",
        "content-length",
        "date",
        "expect",
        "host",
        "keep-alive",
        "max-forwards",
        "proxy-connection",
        "server",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
        "via",
    }
)
"""Response headers that describe the service's connection or ports, or that the proxy generates."""


class ForwardAuth(Plugin["ForwardAuth.Config"]):
    """Sends authorization requests over a pool of connections."""

    name = "forward_auth"

    @dataclass
    class Config:
        """The settings of this plugin."""

        url: str = option("URL of the authorization service, such as http://127.0.0.1:9091/verify.")
        method: Literal["GET", "HEAD", "POST", "same"] = option(
            'Method of the authorization request; "same" uses the method of the original request.', "GET"
        )
        headers: list[HeaderName] = option(
            "Request headers that are sent to the authorization service.",
            ["accept", "authorization", "cookie", "user-agent", "x-requested-with"],
        )
        backend_headers: list[HeaderName] = option(
            "Headers to copy from a 2xx authorization response to the request. Values"
            " sent by the client are removed.",
            [],
        )
        timeout: Duration = option("Maximum time to wait for the authorization service.", 2.0)
        on_failure: Literal["closed", "open"] = option(
            'Action if the service does not respond: "closed" returns 503, "open" allows the request.',
            "closed",
        )
        concurrent_max: int = option(
            "Maximum number of concurrent authorization requests per worker.",
            200,
            schema={"minimum": 1, "maximum": CONCURRENT_MAX},
        )

        def __post_init__(self) -> None:
            check_url(self.url, "http://127.0.0.1:9091/verify")
            if not 0 < self.timeout <= TIMEOUT_MAX_S:
                raise ValueError(f"timeout must be greater than 0 and at most {TIMEOUT_MAX_S:g}s")
            if not 1 <= self.concurrent_max <= CONCURRENT_MAX:
                raise ValueError(f"concurrent_max must be between 1 and {CONCURRENT_MAX:,}")
            for name in (*self.headers, *self.backend_headers):
                check_writable_header(name)
            for name in self.headers:
                check_readable_header(name)

    def start(self) -> None:
        """Create the HTTP client and the counters. Connections are opened on first use."""
        self._http = Web(self.config.concurrent_max, self.config.timeout)
        sent = set(self.config.headers)  # These come from the client, like Authorization.
        self.identity_headers = tuple(name for name in self.config.backend_headers if name not in sent)
        # Such as Remote-User or X-Auth-Request-User.
        user_headers = (name for name in self.config.backend_headers if name.endswith(("user", "username")))
        self._user_header = next(user_headers, "")
        self._running = 0
        self._log_throttle = LogThrottle(LOG_INTERVAL_S)
        self._denied = self.ctx.count("denied")
        self._failed = self.ctx.count("failed")
        self._duplicate_auth = reply(400, body="400 Bad Request: more than one Authorization header\n")
        self._ambiguous = reply(
            400, body=f"400 Bad Request: backends could read the path in more than {CALLS_MAX} ways\n"
        )
        self._unavailable = reply(503, {"Retry-After": str(RETRY_AFTER_S)})

    def stop(self) -> None:
        """Close the connections to the service."""
        self._http.close()

    async def on_request(self, req: Request) -> Reply | None:
        """Authorize a request. Each reading of an ambiguous path is checked, because any may be served."""
        if len(req.headers.all("authorization")) > 1:
            return self._duplicate_auth  # The service and the backend might read different ones.
        path, *others = req.path_readings
        if len(others) >= CALLS_MAX:
            return self._ambiguous  # Checking only some readings would let the others through.
        if self._running >= self.config.concurrent_max:
            return self._on_service_failure(
                req, f"{self._running} authorization requests are already in progress"
            )
        self._running += 1
        deadline = asyncio.get_running_loop().time() + TIMEOUT_MAX_S
        try:
            refused = await self._authorize(req, path)
            while refused is None and others:
                async with asyncio.timeout_at(deadline):
                    refused = await self._authorize(req, others.pop())
            return refused
        except TimeoutError:
            return self._on_service_failure(
                req,
                "the authorization checks of the possible interpretations of the path took "
                f"over {TIMEOUT_MAX_S:g} s",
            )
        finally:
            self._running -= 1

    async def _authorize(self, req: Request, path: str) -> Reply | None:
        config = self.config
        session = await self._http.session()
        try:
            async with session.request(
                req.method if config.method == "same" else config.method,
                config.url,
                headers=self._auth_request_headers(req, path),
                skip_auto_headers=AUTO_HEADERS,
                allow_redirects=False,
            ) as response:
                if 200 <= response.status < 300:
                    self._copy_backend_headers(req, response)
                    return None
                self._denied()
                return await _relay_response(response)
        except TimeoutError:
            return self._on_service_failure(req, f"timed out after {config.timeout:g} s")
        except self._http.errors as error:
            return self._on_service_failure(req, str(error) or type(error).__name__)

    def _auth_request_headers(self, req: Request, path: str) -> list[tuple[str, str]]:
        """Return the headers of the authorization request."""
        sent = [
            ("X-Forwarded-Method", req.method.upper()),  # Some servers ignore the method's case.
            ("X-Forwarded-Proto", req.scheme),
            ("X-Forwarded-Host", req.host),
            ("X-Forwarded-Uri", f"{path}?{req.query}" if req.query else path),
            ("X-Forwarded-For", req.client),
            ("X-Request-ID", req.request_id),
            *req.client_cert_headers,
        ]
        for name in self.config.headers:
            sent += [(name, value) for value in req.headers.all(name)]
        return [(name, as_utf8(value)) for name, value in sent]

    def _copy_backend_headers(self, req: Request, response: ClientResponse | None) -> None:
        """Copy `backend_headers` from the service's response, replacing the client's values."""
        for name in self.config.backend_headers:
            req.headers.remove(name)
            raw_name = name.encode()
            for key, value in response.raw_headers if response is not None else ():
                if key.lower() == raw_name:
                    req.headers.append(name, value.decode("latin-1"))
                    if name == self._user_header:
                        req.set_user(value.decode(errors="replace"))

    def _on_service_failure(self, req: Request, reason: str) -> Reply | None:
        self._failed()
        fail_open = self.config.on_failure == "open"
        if self._log_throttle.allow(self.ctx.now()):
            self.ctx.log.warning(
                "forward_auth: no response from %s, so request %s %s: %s",
                self.config.url,
                req.request_id,
                "is allowed" if fail_open else "gets 503",
                reason,
            )
        if not fail_open:
            return self._unavailable
        self._copy_backend_headers(req, None)
        return None


async def _relay_response(response: ClientResponse) -> Reply:
    """Convert the service's response for the client. Raise ValueError if that is impossible."""
    body = await body_of(response, BODY_BYTES_MAX)
    fields = [
        (name.decode("latin-1"), value.decode("latin-1"))
        for name, value in response.raw_headers
        if name.decode("latin-1").lower() not in NOT_FORWARDED
    ]
    return reply(response.status, fields, body)
