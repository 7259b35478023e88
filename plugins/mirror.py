"""
Mirrors requests to a second server and discards its responses.

The original request never waits for its copy and never fails because of it. A copy that exceeds the
size or concurrency limit is dropped and counted.
"""

from __future__ import annotations

import importlib
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from typing import Any, Final, Literal

from lb.http.header_lists import remove_cookies
from lb.http.headers import as_utf8
from lb.limits.client_slots import ClientSlots
from lb.plugin import Duration, HeaderName, Plugin, Request, Result, Share, Size, option
from lb.plugin.setting_checks import check_writable_header
from lb.plugin.web import AUTO_HEADERS, Web, check_url
from lb.support.log_throttle import LogThrottle
from lb.traits import PluginTraits

CONCURRENT_MAX: Final = 500
BUFFERED_BYTES_MAX: Final = 256 * 1024 * 1024  # All buffered bodies together, per worker.
RESPONSE_BYTES_MAX: Final = 256 * 1024  # The connection is closed if a response is larger.
LOG_INTERVAL_S: Final = 10.0  # Minimum interval between logged failures.


class MirrorStage(Enum):
    """The state of a mirrored request."""

    WAITING = auto()  # A later plugin may still refuse the request, so the copy has no slot yet.
    COLLECTING = auto()
    SENT = auto()
    DROPPED = auto()


@dataclass(slots=True)
class MirroredRequest:
    """A mirrored request."""

    client: str  # The address that holds its slot.
    method: str
    url: str
    headers: list[tuple[str, str]]
    body: bytearray = field(default_factory=bytearray)
    stage: MirrorStage = MirrorStage.WAITING


class Mirror(Plugin["Mirror.Config"]):
    """Sends copies of requests, with limited concurrency."""

    name = "mirror"
    traits = PluginTraits(access="none", grants_by_path=False, service_url_keys=("url",))

    @dataclass
    class Config:
        """The settings of this plugin."""

        url: str = option("Destination of mirrored requests: http://HOST:PORT, with an optional path prefix.")
        sample: Share = option("Percentage of requests to mirror.", 1.0)
        body_max: Size = option(
            "Maximum body size of a request to mirror. Larger requests are not mirrored.", 64 * 1024
        )
        concurrent_max: int = option(
            "Maximum number of concurrent mirrored requests per worker. One client gets at most half.",
            100,
            schema={"minimum": 1, "maximum": CONCURRENT_MAX},
        )
        timeout: Duration = option("Maximum duration of a mirrored request.", 5.0)
        host: Literal["keep", "url"] = option(
            "Whether a mirrored request uses the Host header of the original request or of `url`.", "keep"
        )
        strip_headers: list[HeaderName] = option(
            'Headers to remove from mirrored requests, such as "authorization" and "cookie".', []
        )
        marker_header: HeaderName = option('Header that is set to "1" in mirrored requests.', "x-mirrored")

        def __post_init__(self) -> None:
            check_url(self.url, "http://127.0.0.1:9009", "http://shadow/base", query=False)
            if not 1 <= self.concurrent_max <= CONCURRENT_MAX:
                raise ValueError(f"concurrent_max must be between 1 and {CONCURRENT_MAX}")
            if self.concurrent_max * self.body_max > BUFFERED_BYTES_MAX:
                raise ValueError(
                    f"concurrent_max multiplied by body_max must be at most {BUFFERED_BYTES_MAX >> 20}MiB"
                )
            if not 0 < self.timeout <= 60:
                raise ValueError("timeout must be greater than 0 and at most 60s")
            for name in (self.marker_header, *self.strip_headers):
                check_writable_header(name)

    def start(self) -> None:
        """Create the HTTP client and the counters. Connections are opened on first use."""
        config = self.config
        self._http = Web(config.concurrent_max, config.timeout)
        self._slots = ClientSlots(config.concurrent_max)
        self._log_throttle = LogThrottle(LOG_INTERVAL_S)
        self._base = config.url.rstrip("/")
        self._stripped = {*config.strip_headers, config.marker_header}
        self._state = f"mirror/{self.ctx.config_path}"
        self._sent, self._failed = self.ctx.count("sent"), self.ctx.count("failed")
        self._dropped = self.ctx.count("dropped")
        self._too_large = self.ctx.count("too_large")

    def stop(self) -> None:
        """Close the connections to the mirror."""
        self._http.close()

    def on_request(self, req: Request) -> None:
        """Copy the request headers, and hold the copy until all plugins have admitted the request."""
        config = self.config
        if config.sample < 1.0 and self.ctx.rng.random() >= config.sample:
            return
        if req.wants_upgrade or config.marker_header in req.headers or not req.target.startswith("/"):
            return
        if (req.content_length or 0) > config.body_max:
            self._too_large()
            return
        copy = MirroredRequest(req.client, req.method, self._base + req.target, self._build_headers(req))
        if req.has_body:
            req.state[self._state] = copy
            req.watch_body(BodyCollector(self, copy))
        req.admission_hooks += (partial(self._on_admitted, copy, has_body=req.has_body),)
        req.touched = True

    def _on_admitted(self, copy: MirroredRequest, *, has_body: bool) -> None:
        if not self._slots.take(copy.client):
            copy.stage = MirrorStage.DROPPED
            self._dropped()
            return
        copy.stage = MirrorStage.COLLECTING
        if not has_body:
            self.send_in_background(copy)

    def on_finish(self, req: Request, result: Result) -> None:
        """Drop a copy whose body was never completed."""
        copy = req.state.get(self._state)
        if copy is not None:
            self.drop(copy)

    def send_in_background(self, copy: MirroredRequest) -> None:
        """Send a complete copy in the background."""
        if copy.stage is MirrorStage.COLLECTING:
            copy.stage = MirrorStage.SENT
            self.ctx.spawn(self._send(copy))

    def drop(self, copy: MirroredRequest, *, too_large: bool = False) -> None:
        """Discard a copy, unless it has already been sent or dropped."""
        if copy.stage is MirrorStage.COLLECTING:
            copy.stage = MirrorStage.DROPPED
            copy.body.clear()
            self._slots.release(copy.client)
            (self._too_large if too_large else self._dropped)()

    def _build_headers(self, req: Request) -> list[tuple[str, str]]:
        headers = [
            (name, as_utf8(value)) for name, value in req.headers if name.lower() not in self._stripped
        ]
        if (private := self.ctx.private_cookies) and "cookie" not in self._stripped:
            # A login plugin that runs after this one has not removed its cookies yet.
            headers = [(name, value) for name, value in headers if name.lower() != "cookie"]
            if cookies := remove_cookies(req.headers.all("cookie"), private):
                headers.append(("Cookie", as_utf8(cookies)))
        if self.config.host == "keep" and req.host:
            headers.append(("Host", req.host))
        headers += [
            ("X-Forwarded-For", req.forwarded_client),
            ("X-Forwarded-Host", req.public_host),
            ("X-Forwarded-Proto", req.scheme),
            ("X-Request-ID", req.request_id),
            (self.config.marker_header, "1"),
        ]
        return headers

    async def _send(self, copy: MirroredRequest) -> None:
        try:
            session = await self._http.session()
            yarl: Any = importlib.import_module("yarl")  # A dependency of aiohttp.
            async with session.request(
                copy.method,
                yarl.URL(copy.url, encoded=True),  # Do not normalise or re-encode the path.
                headers=copy.headers,
                data=bytes(copy.body) if copy.body else None,
                skip_auto_headers=AUTO_HEADERS,
                allow_redirects=False,
            ) as response:
                remaining = RESPONSE_BYTES_MAX
                while remaining > 0 and (piece := await response.content.readany()):
                    remaining -= len(piece)
            self._sent()
        except self._http.errors as error:
            self._failed()
            self._log_failure(error)
        finally:
            self._slots.release(copy.client)

    def _log_failure(self, error: Exception) -> None:
        if self._log_throttle.allow(self.ctx.now()):
            reason = self._http.describe(error)
            self.ctx.log.warning("mirror: cannot send a request to %s: %s", self.config.url, reason)


class BodyCollector:
    """A `Watcher` that buffers a request body, up to `body_max`."""

    def __init__(self, mirror: Mirror, copy: MirroredRequest) -> None:
        self._mirror = mirror
        self._copy = copy
        self._bytes_max = mirror.config.body_max

    def chunk(self, data: bytes) -> None:
        """Buffer a chunk, or drop the copy if it becomes too large."""
        copy = self._copy
        if copy.stage is not MirrorStage.COLLECTING:
            return
        if len(copy.body) + len(data) > self._bytes_max:
            self._mirror.drop(copy, too_large=True)
        else:
            copy.body += data

    def end(self) -> None:
        """Send the completed copy."""
        self._mirror.send_in_background(self._copy)
