"""
The worker's access log: one line per finished request, written in batches.

The request path only calls `records.append(record)`. Records are formatted and written every 200
ms, or as soon as `FLUSH_LINES` have accumulated. If the log cannot be written, lines are dropped
and counted, and requests are unaffected. See `line_writer` for the I/O and `access_log_format` for
the formats.
"""

import logging
from collections.abc import Iterable
from typing import Final

from lb.model import AccessLog
from lb.proxy.records.recent_requests import RecentRequests
from lb.proxy.records.site_logs import SiteLogs
from lb.support.log_throttle import LogThrottle
from lb.telemetry.access_log_format import JsonFormat, Redaction, make_log_formatter
from lb.telemetry.line_writer import LineWriter
from lb.telemetry.metrics import MetricsWriter
from lb.telemetry.request_record import Record

FLUSH_LINES: Final = 256
FLUSH_INTERVAL_S = 0.2
WARN_INTERVAL_S = 60.0  # Minimum interval between a worker's warnings about the same log.

_log = logging.getLogger("lb.accesslog")


class AccessLogWriter:
    """
    The access log of one worker.

    On the hot path, call `append(record)` if `enabled` is set, and then `flush()` if `has_full_batch()`.
    Call `tick` from the worker's timer at least every 200 ms. `records` and `append` are never
    rebound, so callers may cache them. `configure` may change `enabled`, `wants_head` and
    `wants_response_head`.
    """

    def __init__(self, settings: AccessLog, instance: str, worker: int, meters: MetricsWriter) -> None:
        self.records: list[Record] = []
        self.append = self.records.append
        self.recent = RecentRequests()
        self.enabled = False
        self.wants_head = self.wants_response_head = False
        self._worker = worker
        self._meters = meters
        self._dropped = meters.counter("lb_access_log_dropped_total", worker=str(worker))
        self._stale = meters.gauge("lb_access_log_stale", worker=str(worker))
        self._writer: LineWriter | None = None
        self._sites: SiteLogs | None = None
        self._site_throttle = LogThrottle(WARN_INTERVAL_S)
        self._flushed_at = 0.0
        self._lost = 0  # Lines lost by the current writer that the metrics already include.
        self._log_throttle = LogThrottle(WARN_INTERVAL_S)  # For warnings about lost lines.
        self._apply_settings(settings, instance)

    def configure(self, settings: AccessLog, instance: str) -> None:
        """Apply new settings. Pending records are first written with the old settings."""
        if (settings, instance) == self._settings:
            return
        self.flush()
        new, old = (Redaction(each.redact, each.reveal).query for each in (settings, self._settings[0]))
        if new.hides_more_than(old):
            self.recent.forget_batches()  # Their lines have the query strings.
        writer = self._writer
        if writer is not None and writer.target != settings.output:
            writer.close(wait=0.0)
            self._count_lost_lines(writer)
            self._writer = None
        self._apply_settings(settings, instance)

    def has_full_batch(self) -> bool:
        """Whether enough records are pending to flush before the next tick."""
        return len(self.records) >= FLUSH_LINES

    def tick(self, now: float) -> None:
        """Flush if a flush is due, and report lost lines. `now` is monotonic time in seconds."""
        if now - self._flushed_at >= FLUSH_INTERVAL_S or self.has_full_batch():
            self._flushed_at = now
            self.flush()
            if self._writer is not None:
                self._warn_about_losses(self._writer, self._count_lost_lines(self._writer), now)
            if self._sites is not None:
                self._sites.tick(now)
                self._report_site_losses(self._sites, now)

    def flush(self) -> None:
        records = self.records.copy()
        self.records.clear()
        if not records:
            return
        if self._writer is not None:
            lines = self._format.lines(records)
            if self._sites is None:
                self._write(self._writer, records, lines)
            else:
                self._sites.write(records, lines)
                if rest := [index for index, record in enumerate(records) if not record.site_name]:
                    self._write(self._writer, [records[at] for at in rest], [lines[at] for at in rest])
            for record in records if self.wants_head or self.wants_response_head else ():
                # Do not retain headers: they are large and may hold secrets.
                record.raw_headers = record.response_headers = b""
            self.recent.add_batch(lines if isinstance(self._format, JsonFormat) else records)

    def _write(self, writer: LineWriter, records: list[Record], lines: list[bytes]) -> None:
        line_max = writer.line_max
        if line_max is not None:
            for index, line in enumerate(lines):
                if len(line) > line_max:
                    lines[index] = self._format.truncated_line(records[index], line_max)
        writer.write(lines)

    def recent_requests_json(self, request_id: str) -> bytes:
        """Return a JSON list of the recent requests with this ID."""
        self.flush()
        return self.recent.by_id_json(request_id.encode(), self._json_format)

    def json_lines(self, records: list[Record]) -> list[bytes]:
        """Format records for the admin API, with the redaction that the log uses."""
        return self._json_format.lines(records)

    def top_clients_json(self, now: float, connected: Iterable[str]) -> bytes:
        """Return the top clients as JSON. See `RecentRequests.top_clients_json`."""
        self.flush()
        return self.recent.top_clients_json(now, connected)

    def reopen(self) -> None:
        """Flush to the old file, then reopen the log by name, for log rotation."""
        self.flush()
        self._close_site_logs()
        if self._writer is not None:
            self._writer.reopen()
            if (reason := self._writer.reopen_error) and self._worker == 0:
                _log.warning(
                    "cannot reopen access log %s: %s; still writing to the renamed file",
                    self._writer.target,
                    reason,
                )

    def close(self) -> None:
        """Flush and close the log, waiting up to one second for a stalled reader."""
        self.flush()
        self._close_site_logs()
        if self._writer is not None:
            self._writer.close()
            self._count_lost_lines(self._writer)
            self._writer = None
        self.enabled = False

    def _apply_settings(self, settings: AccessLog, instance: str) -> None:
        self._settings = settings, instance
        self._close_site_logs()
        self._sites = SiteLogs(settings.site_output) if settings.site_output else None
        self._format = make_log_formatter(settings, instance, self._worker)
        self._json_format = JsonFormat(Redaction(settings.redact, settings.reveal), instance, self._worker)
        self.enabled = settings.output != "off"
        self.wants_head = self.enabled and self._format.needs_headers
        self.wants_response_head = self.enabled and self._format.needs_response_headers
        if self.enabled and self._writer is None:
            self._writer = LineWriter(settings.output)
            self._lost = 0
            self._log_throttle.reset()
            if self._writer.problem and self._worker == 0:  # Warn once, and before any request.
                _log.warning("access log %s: %s", settings.output, self._writer.problem)

    def _close_site_logs(self) -> None:
        if self._sites is not None:
            self._sites.close()
            self._report_site_losses(self._sites, self._flushed_at)

    def _report_site_losses(self, sites: SiteLogs, now: float) -> None:
        lost = sites.take_dropped()
        self._meters.view[self._dropped] += lost
        if lost and self._site_throttle.allow(now):
            _log.warning(
                "access log %s; lines are being dropped and counted in lb_access_log_dropped_total",
                sites.problem,
            )

    def _count_lost_lines(self, writer: LineWriter) -> int:
        lost = writer.dropped - self._lost
        self._lost += lost
        self._meters.view[self._dropped] += lost
        self._meters.view[self._stale] = bool(writer.reopen_error)
        return lost

    def _warn_about_losses(self, writer: LineWriter, lost: int, now: float) -> None:
        if lost or writer.is_waiting:
            if self._log_throttle.allow(now):
                _log.warning(
                    "access log %s: %s; lines are %s and counted in %s",
                    writer.target,
                    writer.problem or "writing failed temporarily",
                    "being dropped" if lost else "queued until the queue is full, and then dropped",
                    "lb_access_log_dropped_total",
                )
        elif self._log_throttle.would_allow(now) and self._log_throttle.reset():
            _log.warning("access log %s is writable again", writer.target)
