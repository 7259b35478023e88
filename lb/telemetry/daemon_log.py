"""
The daemon log, in text or JSON lines. It is the equivalent of nginx's error log.

Each process writes its own lines through `line_writer`, so a stalled or closed log reader never
delays a request. Per-request logging belongs in the access log. External input cannot forge a log
line: control characters are escaped, and traceback lines are indented behind a `|`.
"""

# Not compiled: it runs only for timer ticks and occasional events.

import codecs
import logging
import os
import time
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import TypedDict

import orjson

from lb.errors import OperatorError
from lb.support.json_bytes import dumps_to_keep
from lb.support.sanitize import sanitize
from lb.telemetry.credential_mask import mask_credentials_in_text
from lb.telemetry.line_writer import LineWriter

LEVELS = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}
codecs.lookup("unicode_escape")  # Load it now: a lazy import fails if descriptors run out.
FORMATS = ("text", "json")
FIELDS = ("upstream", "backend", "token", "revision")  # optional fields in JSON lines
JOURNAL = {  # journald priority prefixes (sd-daemon(3))
    logging.DEBUG: b"<7>",
    logging.INFO: b"<6>",
    logging.WARNING: b"<4>",
    logging.ERROR: b"<3>",
    logging.CRITICAL: b"<2>",
}
TRUNCATE_LENGTHS = (2_000, 500, 100)  # lengths for message and traceback, tried in turn until the line fits


class MultiLineMessage(tuple[tuple[str, Mapping[str, object]], ...]):
    """Several (message, `FIELDS` values) pairs, logged as separate lines in a single write."""

    __slots__ = ()

    def __str__(self) -> str:
        return "\n".join(message for message, _ in self)


class DaemonLogHandler(logging.Handler):
    """
    A logging handler that writes one process's records, tagged with the process name.

    Until the config is loaded, it writes text to stderr at level `info` and above.
    """

    def __init__(self, process: str, output: str = "stderr", style: str = "text") -> None:
        super().__init__()
        self._process = process
        self._style = style
        self._writer = LineWriter(output, is_daemon_log=True)
        self._lost_reported = 0

    def configure(self, output: str, style: str) -> str:
        """Switch the output and format. Return an error message if `output` cannot be opened."""
        if style not in FORMATS:
            raise OperatorError(f'log.format: "{style}" is not one of {", ".join(FORMATS)}')
        assert self.lock is not None
        with self.lock:
            self._style = style
            if output == self._writer.target:
                return ""
            writer = LineWriter(output, is_daemon_log=True)
            if writer.problem:
                return f"log {output}: {writer.problem}; still logging to {self._writer.target}"
            self._writer.close(wait=0.0)
            self._writer, self._lost_reported = writer, 0
            return ""

    def emit(self, record: logging.LogRecord) -> None:
        """Write one record, preceded by a notice if earlier lines were lost."""
        lines = self._format_lines(record)
        lost = self._writer.dropped - self._lost_reported
        if lost and not self._writer.problem:
            self._lost_reported += lost
            notice = logging.makeLogRecord(
                {"name": __name__, "levelno": logging.WARNING, "levelname": "WARNING"}
            )
            notice.msg = f"{lost} log lines were dropped because they could not be written"
            lines = [*self._format_lines(notice), *lines]
        self._writer.write(lines)

    def reopen(self) -> None:
        """Reopen the log file after rotation."""
        assert self.lock is not None
        with self.lock:
            self._lost_reported -= self._writer.dropped
            self._writer.reopen()
            self._lost_reported += self._writer.dropped

    @property
    def target(self) -> str:
        return self._writer.target

    @property
    def reopen_error(self) -> str:
        """The reason why the log file cannot be reopened, or "" if there is no problem."""
        return self._writer.reopen_error and f"{self._writer.target}: {self._writer.reopen_error}"

    def close(self) -> None:
        """Flush queued lines and close the output."""
        self._writer.close()
        super().close()

    def _format_lines(self, record: logging.LogRecord) -> list[bytes]:
        prefix = JOURNAL.get(record.levelno, JOURNAL[logging.INFO]) if self._writer.wants_severity else b""
        max_bytes = self._writer.line_max
        if max_bytes is not None:
            max_bytes -= len(prefix)
        return [prefix + line for line in self._format_without_journal_prefix(record, max_bytes)]

    def _format_without_journal_prefix(self, record: logging.LogRecord, max_bytes: int | None) -> list[bytes]:
        if self._style == "text":
            return [_truncate_line(line, max_bytes) for line in self._format_text(record)]
        if isinstance(record.msg, MultiLineMessage):
            return [
                self._format_truncated_json(record, message, "", extra, max_bytes)
                for message, extra in record.msg
            ]
        message, traceback = _format_message(record), _format_traceback(record)
        return [self._format_truncated_json(record, message, traceback, vars(record), max_bytes)]

    def _format_text(self, record: logging.LogRecord) -> Sequence[str]:
        level = record.levelname.lower()
        head = f"{_iso_timestamp(record.created)} {level} {self._process}[{os.getpid()}]: "
        if isinstance(record.msg, MultiLineMessage):
            return [head + sanitize(message) for message, _ in record.msg]
        more = _format_traceback(record).splitlines()
        return [head + sanitize(_format_message(record)), *(f"    | {sanitize(line)}" for line in more)]

    def _format_truncated_json(
        self,
        record: logging.LogRecord,
        message: str,
        traceback: str,
        extra: Mapping[str, object],
        max_bytes: int | None,
    ) -> bytes:
        line = self._format_json(record, message, traceback, extra)
        for cut in TRUNCATE_LENGTHS:
            if max_bytes is None or len(line) <= max_bytes:
                break
            # Keep the informative parts: the start of the message and the end of the traceback.
            line = self._format_json(record, message[:cut] + "...", traceback[-cut:], extra)
        return line

    def _format_json(
        self, record: logging.LogRecord, message: str, traceback: str, extra: Mapping[str, object]
    ) -> bytes:
        entry: dict[str, object] = {
            "ts": _iso_timestamp(record.created),
            "level": record.levelname.lower(),
            "process": self._process,
            "pid": os.getpid(),
            "logger": record.name,
            "message": sanitize(message),
        }
        for name in FIELDS:  # Callers pass these in `extra`.
            if value := extra.get(name):
                entry[name] = sanitize(value) if isinstance(value, str) else value
        if traceback:
            entry["traceback"] = "\n".join(map(sanitize, traceback.splitlines()))
        return dumps_to_keep(entry, option=orjson.OPT_APPEND_NEWLINE)


def start(process: str) -> DaemonLogHandler:
    """Log to stderr at level `info` under the name `process`, until `apply_settings` is called."""
    root = logging.getLogger()
    for handler in _installed_handlers():
        root.removeHandler(handler)
        handler.close()
    handler = DaemonLogHandler(process)
    root.addHandler(handler)
    root.setLevel(logging.INFO)
    return handler


class LogSettings(TypedDict):
    """The `[log]` section of the config."""

    level: str
    output: str
    format: str


def apply_settings(settings: LogSettings) -> None:
    """
    Apply the `[log]` settings.

    If the new output cannot be opened, the error is logged to the old output, which stays in use.
    """
    level = LEVELS.get(settings["level"])
    if level is None:
        raise OperatorError(f'log.level: "{settings["level"]}" is not one of {", ".join(LEVELS)}')
    logging.getLogger().setLevel(level)
    for handler in _installed_handlers():
        error = handler.configure(settings["output"], settings["format"])
        if error:
            logging.getLogger(__name__).error("%s", error)


def reopen() -> None:
    """Reopen the log file after rotation."""
    for handler in _installed_handlers():
        handler.reopen()
    if reason := reopen_error():
        logging.getLogger(__name__).warning(
            "cannot reopen log %s; still writing to the rotated file, and retrying periodically", reason
        )


def unreopenable_path() -> str:
    """Return the path of the log file if it cannot be reopened, or "" otherwise."""
    return next((each.target for each in _installed_handlers() if each.reopen_error), "")


def reopen_error() -> str:
    """Return why the log file cannot be reopened, so that the old file is still used, or ""."""
    return next((each.reopen_error for each in _installed_handlers() if each.reopen_error), "")


def _installed_handlers() -> list[DaemonLogHandler]:
    return [each for each in logging.getLogger().handlers if isinstance(each, DaemonLogHandler)]


def _format_message(record: logging.LogRecord) -> str:
    try:
        return mask_credentials_in_text(record.getMessage())
    except TypeError, ValueError:  # A bug: the arguments do not match the format string.
        return f"{record.msg} {record.args!r}"


def _format_traceback(record: logging.LogRecord) -> str:
    parts = []
    if record.exc_info:
        parts.append(_FORMATTER.formatException(record.exc_info))
    if record.stack_info:
        parts.append(_FORMATTER.formatStack(record.stack_info))
    return mask_credentials_in_text("\n".join(parts))


def _truncate_line(line: str, max_bytes: int | None) -> bytes:
    data = line.encode("utf-8", "backslashreplace")
    if max_bytes is not None and len(data) >= max_bytes:
        data = data[: max_bytes - 4].decode("utf-8", "ignore").encode() + b"..."
    return data + b"\n"


def _iso_timestamp(created: float) -> str:
    second = int(created)
    return f"{_iso_second(second)}.{int((created - second) * 1e3):03}Z"


@lru_cache(maxsize=4)
def _iso_second(second: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(second))


_FORMATTER = logging.Formatter()
