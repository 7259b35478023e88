"""Injects delays and errors into a percentage of requests, to test clients."""

import asyncio
from collections.abc import Awaitable
from dataclasses import dataclass
from typing import Final

from lb.plugin import Duration, HeaderName, Plugin, Reply, Request, SettingError, Share, option, reply
from lb.plugin.setting_checks import check_readable_header
from lb.traits import PluginTraits

DELAY_MAX: Final = 25.0  # Seconds. This must be below the time limit of a hook.
DEFAULT_DELAY_S: Final = 1.0
DEFAULT_STATUS: Final = 503


class Fault(Plugin["Fault.Config"]):
    """Injects the configured delays and errors."""

    name = "fault"
    traits = PluginTraits(access="none", grants_by_path=False)

    @dataclass
    class Config:
        """The settings of this plugin."""

        abort: Share = option("Percentage of requests that get an error response.", 0.0)
        status: int = option(
            "Status code of the injected error response.",
            DEFAULT_STATUS,
            schema={"minimum": 400, "maximum": 599},
        )
        delay_share: Share = option("Percentage of requests that are delayed.", 0.0)
        delay: Duration = option("Length of the injected delay.", DEFAULT_DELAY_S)
        header: HeaderName | None = option(
            'Affect only requests with this header. The value "abort" or "delay" forces that fault.', None
        )

        def __post_init__(self) -> None:
            if not 400 <= self.status <= 599:
                raise SettingError("status", "status must be between 400 and 599")
            if self.delay > DELAY_MAX:
                raise SettingError("delay", f"delay must be at most {DELAY_MAX:g}s")
            if not self.abort and not self.delay_share and self.header is None:
                raise ValueError("no fault is configured; set abort, delay_share or header")
            if self.header is not None:
                check_readable_header(self.header)
            elif not self.delay_share and self.delay != DEFAULT_DELAY_S:
                raise SettingError(
                    ("delay", "delay_share"),
                    'delay has no effect without delay_share; add delay_share = "100%"',
                )
            elif not self.abort and self.status != DEFAULT_STATUS:
                raise SettingError(
                    ("status", "abort"), 'status has no effect without abort; add abort = "100%"'
                )

    def start(self) -> None:
        """Build the error response and the counters."""
        body = f"{self.config.status}: error injected by the fault plugin\n"
        self._reply = reply(self.config.status, body=body)
        self._random = self.ctx.rng.random
        self._aborted = self.ctx.count("aborted")
        self._delayed = self.ctx.count("delayed")

    def on_request(self, req: Request) -> Reply | Awaitable[Reply | None] | None:
        """Decide whether to inject a fault. Only a delayed request needs a task."""
        config = self.config
        forced = ""
        if config.header is not None:
            found = req.headers.get(config.header)
            if found is None:
                return None
            forced = found.lower()
        abort = forced == "abort" or (config.abort > 0 and self._random() < config.abort)
        if forced == "delay" or (config.delay_share > 0 and self._random() < config.delay_share):
            self._delayed()
            return self._inject_delay(abort=abort)
        if abort:
            self._aborted()
            return self._reply
        return None

    async def _inject_delay(self, *, abort: bool) -> Reply | None:
        await asyncio.sleep(self.config.delay)
        if abort:
            self._aborted()
            return self._reply
        return None
