"""
Mirrors requests to a second server and discards its responses.

The original request never waits for its copy and never fails because of it. A copy that exceeds the
size or concurrency limit is dropped and counted.
"""

from dataclasses import dataclass
from typing import Final, Literal

from lb.builtin.http_client.connections import ServicePool
from lb.builtin.mirror.copies import CopySender
from lb.builtin.mirror.hooks import RequestCopier
from lb.plugin import Duration, HeaderName, Plugin, SettingError, Share, Size, option
from lb.plugin.setting_checks import check_writable_header
from lb.plugin.web import check_url
from lb.support.log_throttle import LogThrottle
from lb.traits import PluginTraits

CONCURRENT_MAX: Final = 500
BUFFERED_BYTES_MAX: Final = 256 * 1024 * 1024  # All buffered bodies together, per worker.
LOG_INTERVAL_S: Final = 10.0  # Minimum interval between logged failures.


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
                raise SettingError("concurrent_max", f"concurrent_max must be between 1 and {CONCURRENT_MAX}")
            if self.concurrent_max * self.body_max > BUFFERED_BYTES_MAX:
                raise SettingError(
                    ("concurrent_max", "body_max"),
                    f"concurrent_max multiplied by body_max must be at most {BUFFERED_BYTES_MAX >> 20}MiB",
                )
            if not 0 < self.timeout <= 60:
                raise SettingError("timeout", "timeout must be greater than 0 and at most 60s")
            for name in (self.marker_header, *self.strip_headers):
                check_writable_header(name)

    def start(self) -> None:
        """Create the HTTP client and the counters. Connections are opened on first use."""
        config = self.config
        self._log_throttle = LogThrottle(LOG_INTERVAL_S)
        pool = ServicePool(config.url, idle_max=config.concurrent_max)
        self._sender = CopySender(
            pool,
            self.ctx,
            self._log_failure,
            concurrent_max=config.concurrent_max,
            body_max=int(config.body_max),
            timeout=float(config.timeout),
        )
        self.on_request = RequestCopier(self._sender, config, self.ctx, pool.authority).on_request

    def stop(self) -> None:
        """Close the connections to the mirror, and break the reference cycles."""
        self._sender.close()
        del self.on_request, self._sender

    def _log_failure(self, reason: str) -> None:
        if self._log_throttle.allow(self.ctx.now()):
            self.ctx.log.warning("mirror: cannot send a request to %s: %s", self.config.url, reason)
