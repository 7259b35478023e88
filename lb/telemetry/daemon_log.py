"""
The daemon log, in text or JSON lines. It is the equivalent of nginx's error log.

Each process writes its own lines through `line_writer`, so a stalled or closed log reader never
delays a request. Per-request logging belongs in the access log. External input cannot forge a log
line: control characters are escaped, and traceback lines are indented behind a `|`.
"""

from __future__ import annotations

import codecs
import logging
import os
import time
from collections.abc import Mapping, Sequence
from functools import lru_cache

import orjson

from lb.errors import OperatorError
from lb.support.sanitize import printable
from lb.telemetry.line_writer import LineWriter

LEVELS = {
    "debug": logging.DEBUG,
    "info": logging.INFO,
    "warning": logging.WARNING,
    "error": logging.ERROR,
}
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
CUTS = (2_000, 500, 100)  # lengths for message and traceback, tried in turn until the line fits


class Lines(tuple[tuple[str, Mapping[str, object]], ...]):
    """Several (message, `FIELDS` values) pairs, logged as separate lines in a single write."""

    __slots__ = ()

    def __str__(self) -> str:
        return "\n".join(message for message, _ in self)


class DaemonLog(logging.Handler):
    """
    A logging handler that writes one process's records, tagged with the process name.

    Until the config is loaded, it writes text to stderr at level `info` and above.
    """

    def __init__(self, process: str, output: str = "stderr", style: str = "text") -> None:
        super().__init__()
        self._process = process
        self._style = style
        self._writer = LineWriter(output)
        self._lost_reported = 0

    def use(self, output: str, style: str) -> str:
        """Switch the output and format. Return an error message if `output` cannot be opened."""
        if style not in FORMATS:
            raise OperatorError(f'log.format: "{style}" is not one of {", ".join(FORMATS)}')
        assert self.lock is not None
        with self.lock:
            self._style = style
            if output == self._writer.target:
                return ""
            fresh = LineWriter(output)
            if fresh.problem:
                return f"log {output}: {fresh.problem}; still logging to {self._writer.target}"
            self._writer.close(wait=0.0)
            self._writer, self._lost_reported = fresh, 0
            return ""

    def emit(self, record: logging.LogRecord) -> None:
        """Write one record, preceded by a notice if earlier lines were lost."""
        lines = self._lines(record)
        lost = self._writer.lost - self._lost_reported
        if lost and not self._writer.problem:
            self._lost_reported += lost
            notice = logging.makeLogRecord(
                {"name": __name__, "levelno": logging.WARNING, "levelname": "WARNING"}
            )
            notice.msg = f"{lost} log lines were dropped because they could not be written"
            lines = [*self._lines(notice), *lines]
        self._writer.write(lines)

    def reopen(self) -> None:
        """Reopen the log file after rotation."""
        assert self.lock is not None
        with self.lock:
            self._lost_reported -= self._writer.lost
            self._writer.reopen()
            self._lost_reported += self._writer.lost

    @property
    def target(self) -> str:
        return self._writer.target

    @property
    def stale(self) -> str:
        """The reason why the log file cannot be reopened, or "" if there is no problem."""
        return self._writer.stale and f"{self._writer.target}: {self._writer.stale}"

    def close(self) -> None:
        """Flush queued lines and close the output."""
        self._writer.close()
        super().close()

    def _lines(self, record: logging.LogRecord) -> list[bytes]:
        mark = JOURNAL.get(record.levelno, b"") if self._writer.to_journal else b""
        longest = self._writer.line_max
        if longest is not None:
            longest -= len(mark)
        return [mark + line for line in self._unmarked(record, longest)]

    def _unmarked(self, record: logging.LogRecord, longest: int | None) -> list[bytes]:
        if self._style == "text":
            return [_shortened(line, longest) for line in self._text(record)]
        if isinstance(record.msg, Lines):
            return [
                self._short_json(record, message, "", about, longest)
                for message, about in record.msg
            ]
        about = vars(record)
        return [self._short_json(record, _message(record), _traceback(record), about, longest)]

    def _text(self, record: logging.LogRecord) -> Sequence[str]:
        level = record.levelname.lower()
        head = f"{_iso(record.created)} {level} {self._process}[{os.getpid()}]: "
        if isinstance(record.msg, Lines):
            return [head + printable(message) for message, _ in record.msg]
        more = _traceback(record).splitlines()
        return [head + printable(_message(record)), *(f"    | {printable(line)}" for line in more)]

    def _short_json(
        self,
        record: logging.LogRecord,
        message: str,
        traceback: str,
        about: Mapping[str, object],
        longest: int | None,
    ) -> bytes:
        line = self._json(record, message, traceback, about)
        for cut in CUTS:
            if longest is None or len(line) <= longest:
                break
            # Keep the informative parts: the start of the message and the end of the traceback.
            line = self._json(record, message[:cut] + "...", traceback[-cut:], about)
        return line

    def _json(
        self,
        record: logging.LogRecord,
        message: str,
        traceback: str,
        about: Mapping[str, object],
    ) -> bytes:
        plain: dict[str, object] = {
            "ts": _iso(record.created),
            "level": record.levelname.lower(),
            "process": self._process,
            "pid": os.getpid(),
            "logger": record.name,
            "message": printable(message),
        }
        for name in FIELDS:  # Callers pass these in `extra`.
            if value := about.get(name):
                plain[name] = printable(value) if isinstance(value, str) else value
        if traceback:
            plain["traceback"] = "\n".join(map(printable, traceback.splitlines()))
        return orjson.dumps(plain, option=orjson.OPT_APPEND_NEWLINE)


def start(process: str) -> DaemonLog:
    """Log to stderr at level `info` under the name `process`, until `adopt` is called."""
    root = logging.getLogger()
    for handler in _installed():
        root.removeHandler(handler)
        handler.close()
    handler = DaemonLog(process)
    root.addHandler(handler)
    root.setLevel(logging.INFO)
    return handler


def adopt(settings: Mapping[str, str]) -> None:
    """
    Apply the `[log]` settings: `level`, `output` and `format`.

    If the new output cannot be opened, the error is logged to the old output, which stays in use.
    """
    level = LEVELS.get(settings["level"])
    if level is None:
        raise OperatorError(f'log.level: "{settings["level"]}" is not one of {", ".join(LEVELS)}')
    logging.getLogger().setLevel(level)
    for handler in _installed():
        trouble = handler.use(settings["output"], settings["format"])
        if trouble:
            logging.getLogger(__name__).error("%s", trouble)


def reopen() -> None:
    """Reopen the log file after rotation."""
    for handler in _installed():
        handler.reopen()
    if why := stale():
        logging.getLogger(__name__).warning(
            "cannot reopen log %s; still writing to the rotated file, and retrying periodically",
            why,
        )


def stale_file() -> str:
    """Return the path of the log file if it cannot be reopened, or "" otherwise."""
    return next((each.target for each in _installed() if each.stale), "")


def stale() -> str:
    """Return why the log file cannot be reopened, so that the old file is still used, or ""."""
    return next((each.stale for each in _installed() if each.stale), "")


def _installed() -> list[DaemonLog]:
    return [each for each in logging.getLogger().handlers if isinstance(each, DaemonLog)]


def _message(record: logging.LogRecord) -> str:
    try:
        return record.getMessage()
    except (TypeError, ValueError):  # A bug: the arguments do not match the format string.
        return f"{record.msg} {record.args!r}"


def _traceback(record: logging.LogRecord) -> str:
    parts = []
    if record.exc_info:
        parts.append(_FORMATTER.formatException(record.exc_info))
    if record.stack_info:
        parts.append(_FORMATTER.formatStack(record.stack_info))
    return "\n".join(parts)


def _shortened(line: str, longest: int | None) -> bytes:
    data = line.encode("utf-8", "backslashreplace")
    if longest is not None and len(data) >= longest:
        data = data[: longest - 4].decode("utf-8", "ignore").encode() + b"..."
    return data + b"\n"


def _iso(created: float) -> str:
    second = int(created)
    return f"{_whole(second)}.{int((created - second) * 1e3):03}Z"


@lru_cache(maxsize=4)
def _whole(second: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(second))


_FORMATTER = logging.Formatter()
