"""The daemon's own log: what happens to it, in text for people or in JSON, one line at a time.

Each process writes for itself, through `line_writer`, so that a reader of the log who has stopped
or gone never holds up a request. Nothing is logged per request; that is the access log's.
What came from outside cannot forge a line: control characters are escaped, and the lines of
a traceback are indented behind a bar.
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
from lb.printable import printable
from lb.telemetry.line_writer import LineWriter

LEVELS = {
    "debug": logging.DEBUG,
    "info": logging.INFO,
    "warning": logging.WARNING,
    "error": logging.ERROR,
}
codecs.lookup("unicode_escape")  # Python imports it at its first use: without descriptors too late.
FORMATS = ("text", "json")
FIELDS = ("upstream", "backend", "token", "revision")  # Of a line in JSON that is about them.
JOURNAL = {  # How a line's start tells systemd's journal its priority (sd-daemon(3)).
    logging.DEBUG: b"<7>",
    logging.INFO: b"<6>",
    logging.WARNING: b"<4>",
    logging.ERROR: b"<3>",
    logging.CRITICAL: b"<2>",
}
CUTS = (2_000, 500, 100)  # What is left of message and traceback where a line must be short.


class Lines(tuple[tuple[str, Mapping[str, object]], ...]):
    """Messages that are logged by one record, in one write, each a line with its `FIELDS`."""

    __slots__ = ()

    def __str__(self) -> str:
        return "\n".join(message for message, _ in self)


class DaemonLog(logging.Handler):
    """
    Writes the records of one process, named in each line, to one outlet.

    Until the configuration is known it writes text to the standard error, from `info` up.
    """

    def __init__(self, process: str, output: str = "stderr", style: str = "text") -> None:
        super().__init__()
        self._process = process
        self._style = style
        self._writer = LineWriter(output)
        self._lost_reported = 0

    def use(self, output: str, style: str) -> str:
        """Go on elsewhere, or in another form. Returns why it stays where it is, or nothing."""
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
        """Write one record; what was lost before is told first."""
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
        """Go on in a new file of the same name, after somebody moved the old one."""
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
        """Return why its path cannot be opened anew, if that is so."""
        return self._writer.stale and f"{self._writer.target}: {self._writer.stale}"

    def close(self) -> None:
        """Write what waits, and let go."""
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
            # The end of a traceback says what went wrong, the start of a message does.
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
        for name in FIELDS:  # Given as `extra` by whoever logs.
            if value := about.get(name):
                plain[name] = printable(value) if isinstance(value, str) else value
        if traceback:
            plain["traceback"] = "\n".join(map(printable, traceback.splitlines()))
        return orjson.dumps(plain, option=orjson.OPT_APPEND_NEWLINE)


def start(process: str) -> DaemonLog:
    """Make `process` log to the standard error, from `info` up, until `adopt` says otherwise."""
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
    Log as `[log]` of the configuration says: `level`, `output`, `format`.

    An output that cannot be opened is said where the log went before, and it stays there.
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
    """Open the log file anew, after somebody moved it."""
    for handler in _installed():
        handler.reopen()
    if why := stale():
        logging.getLogger(__name__).warning(
            "cannot reopen log %s; still writing to the rotated file, and retrying periodically",
            why,
        )


def stale_file() -> str:
    """Return the log whose new file cannot be opened, if that is so."""
    return next((each.target for each in _installed() if each.stale), "")


def stale() -> str:
    """Return why the log's new file cannot be opened, while the old one is written on."""
    return next((each.stale for each in _installed() if each.stale), "")


def _installed() -> list[DaemonLog]:
    return [each for each in logging.getLogger().handlers if isinstance(each, DaemonLog)]


def _message(record: logging.LogRecord) -> str:
    try:
        return record.getMessage()
    except (TypeError, ValueError):  # Words and values that do not fit together: our mistake.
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
