"""Translates how a location forwards requests to a backend: limits, timeouts, buffering and retries."""

import re
from typing import Final

from lb.config.sections.upstreams import FASTCGI_BUFFER, UpstreamTimeouts
from lb.http1.parser import RESPONSE_HEAD_BYTES_MAX
from lb.nginx_import.semantics.report import ImportReport, UntranslatableError
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.drafts import PoolDraft, Table, without_empty
from lb.nginx_import.translation.plans import Backend
from lb.nginx_import.translation.quantities import bytes_of, count_of, duration_text, seconds_of, size_text

DEFAULT_TIMEOUT_S: Final = 60  # In both programs.
ATTEMPTS_MAX: Final = 10  # The limit of retries.attempts.
_DISK_BYTES: Final = 1 << 30  # nginx's default for a response, and Accord's for FastCGI.
_STATUS_CONDITION: Final = re.compile(r"http_([45][0-9][0-9])")


class Forwarding:
    """The settings for `target`, such as `proxy_pass`, which all begin with the name of its module."""

    def __init__(self, scope: Directive, target: Directive, report: ImportReport) -> None:
        self.module = target.name.removesuffix("_pass")
        self.report = report
        self._scope = scope

    def take(self, name: str) -> Directive | None:
        """Return the module's directive that applies, such as that for `read_timeout`, if it has a value."""
        return next((x for x in self.report.take(self._scope, f"{self.module}_{name}")[-1:] if x.args), None)

    def setting(self, name: str, default: str = "") -> str:
        """Return the value of the module's directive that applies."""
        return self.report.setting(self._scope, f"{self.module}_{name}", default)

    def backend(self, pool: PoolDraft) -> Backend:
        """Return how the location uses an upstream. Raises UntranslatableError."""
        body_max, read_s = self._body_max(), self._seconds("read_timeout") or DEFAULT_TIMEOUT_S
        limits = {
            "body_max": size_text(body_max) if body_max else None,
            "response_timeout": duration_text(read_s) if read_s != DEFAULT_TIMEOUT_S else None,
        }
        own = {"timeouts": self._timeouts(read_s), "buffer": self._buffer(body_max), **self._retries(pool)}
        size = self.take("buffer_size")
        if size and (bytes_of(size.args[0]) or 0) > RESPONSE_HEAD_BYTES_MAX:
            self.report.changed(size, f"response headers can have {size_text(RESPONSE_HEAD_BYTES_MAX)}")
        return Backend(PoolDraft(pool.name, pool.settings | without_empty(own)), without_empty(limits))

    def _body_max(self) -> int:
        size = bytes_of(self.report.setting(self._scope, "client_max_body_size", "1m"))
        if size is None:
            raise UntranslatableError(self._scope.inherited("client_max_body_size")[-1], "this is not a size")
        return size

    def _seconds(self, name: str) -> float | None:
        directive = self.take(name)
        seconds = seconds_of(directive.args[0]) if directive else None
        if directive and not seconds:
            self.report.lost(directive, "this is not a positive duration")
        return seconds

    def _timeouts(self, read_s: float) -> Table:
        connect_s = self._seconds("connect_timeout")
        if (self._seconds("send_timeout") or 0) > read_s and (send := self.take("send_timeout")):
            self.report.changed(send, "response_timeout also limits the wait for a backend to read")
        # nginx's read timeout also ends idle WebSockets and event streams.
        has_long_tunnels = self.module != "grpc" and read_s > UpstreamTimeouts().tunnel
        timeouts = {"connect": connect_s, "tunnel": read_s if has_long_tunnels else None}
        return {key: duration_text(seconds) for key, seconds in timeouts.items() if seconds}

    def _buffer(self, body_max: int) -> Table:
        """By default, nginx reads the whole body first, so that even a chunked one has a Content-Length."""
        if self.module == "grpc":
            return {}
        disk = {"disk": size_text(max(body_max, _DISK_BYTES))}
        if self.module == "fastcgi":
            if not body_max:
                limit = self._scope.inherited("client_max_body_size")[-1]
                self.report.changed(limit, "a script's request body must fit the upstream's buffer.disk")
            return disk if body_max > _DISK_BYTES else {}
        switches = {"request": self.setting("request_buffering"), "response": self.setting("buffering")}
        memory = {key: FASTCGI_BUFFER[key] for key, switch in switches.items() if switch != "off"}
        return memory | disk if memory else {}

    def _retries(self, pool: PoolDraft) -> Table:
        conditions, tries = self.take("next_upstream"), self.take("next_upstream_tries")
        attempts = count_of(tries.args[0]) if tries else None
        if attempts == 1 or (conditions and "off" in conditions.args):
            # Accord would still repeat a request on a reused connection that the backend closes.
            return {"retries": {"attempts": 1}, "keepalive": {"idle_max": 0}}
        if tries and (not attempts or attempts > ATTEMPTS_MAX):
            attempts = ATTEMPTS_MAX
            if len(pool.settings["backends"]) > ATTEMPTS_MAX:
                self.report.changed(tries, f"Accord makes at most {ATTEMPTS_MAX} attempts")
        retries = self._conditions(conditions) if conditions else {}
        return {"retries": retries | without_empty({"attempts": attempts})}

    def _conditions(self, directive: Directive) -> Table:
        statuses = [x for each in directive.args if (x := _STATUS_CONDITION.fullmatch(each))]
        flags = {"timeout": "timed_out"}
        if self.module != "fastcgi":
            flags["non_idempotent"] = "non_idempotent"
        if set(directive.args) - {*flags, *(each[0] for each in statuses)} != {"error"}:
            self.report.changed(
                directive,
                "Accord always retries failed connections, but no invalid response or script's POST",
            )
        return {
            **without_empty({"statuses": sorted({int(each[1]) for each in statuses})}),
            **{key: True for word, key in flags.items() if word in directive.args},
            "failing_backend": False,
        }
