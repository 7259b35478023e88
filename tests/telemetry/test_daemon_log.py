"""The daemon log: its formats, and protection against forged lines and blocking."""

import fcntl
import json
import logging
import os
import re
import time
from collections.abc import Iterator
from pathlib import Path
from select import PIPE_BUF

import pytest

from lb.errors import OperatorError
from lb.telemetry import daemon_log, line_writer
from lb.telemetry.daemon_log import DaemonLogHandler, MultiLineMessage

log = logging.getLogger("lb.test")


@pytest.fixture
def started(tmp_path: Path) -> Iterator[Path]:
    """Log to a file, and restore the root logger afterwards."""
    root = logging.getLogger()
    level = root.level
    handler = daemon_log.start("worker 1")
    path = tmp_path / "daemon.log"
    daemon_log.apply_settings({"level": "info", "output": str(path), "format": "text"})
    yield path
    root.removeHandler(handler)
    handler.close()
    root.setLevel(level)


def record(message: str, *values: object) -> logging.LogRecord:
    return logging.LogRecord("lb.test", logging.INFO, __file__, 1, message, values, None)


def as_json(path: Path) -> None:
    daemon_log.apply_settings({"level": "info", "output": str(path), "format": "json"})


def test_text_format(started: Path) -> None:
    log.warning("listener %s is closed", "web")
    log.debug("not shown")
    pattern = r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z warning worker 1\[%d\]: listener web is closed\n"
    assert re.fullmatch(pattern % os.getpid(), started.read_text())


def test_a_quoted_url_loses_its_credentials(started: Path) -> None:
    log.error("cannot fetch %s", "/a?token=hunter2&b=1", exc_info=ValueError("/c?api_key=hunter2"))

    assert "/a?token=***&b=1" in started.read_text()
    assert "hunter2" not in started.read_text()


def test_json_format(started: Path) -> None:
    as_json(started)
    log.error("no %s", "disk", extra={"upstream": "app", "backend": "", "revision": 7})
    line = json.loads(started.read_text())
    plain = ["ts", "level", "process", "pid", "logger", "message"]
    assert list(line) == [*plain, "upstream", "revision"]
    assert (line["upstream"], line["revision"]) == ("app", 7)
    assert (line["level"], line["process"], line["logger"]) == ("error", "worker 1", "lb.test")
    assert line["message"] == "no disk"


def test_multi_line_record_is_logged_as_separate_lines(started: Path) -> None:
    lines = MultiLineMessage([("first", {"revision": 7}), ("second\nforged", {"revision": 8})])
    log.info(lines)
    words = [line.partition(": ")[2] for line in started.read_text().splitlines()]
    assert words == ["first", "second\\nforged"]

    started.write_text("")
    as_json(started)
    log.info(lines)
    shown = [json.loads(line) for line in started.read_text().splitlines()]
    assert [(each["message"], each["revision"]) for each in shown] == [("first", 7), ("second\\nforged", 8)]


def test_the_level_follows_the_configuration(started: Path) -> None:
    daemon_log.apply_settings({"level": "debug", "output": str(started), "format": "text"})
    log.debug("now shown")
    daemon_log.apply_settings({"level": "error", "output": str(started), "format": "text"})
    log.warning("not shown")
    assert [line.split(": ")[1] for line in started.read_text().splitlines()] == ["now shown"]


def fail() -> None:
    log.info("before")
    try:
        raise ValueError("bad\n2025-01-01T00:00:00.000Z error forged")
    except ValueError:
        log.exception("it failed")


def test_text_traceback_lines_are_prefixed_with_a_bar(started: Path) -> None:
    fail()
    _, second, *trace = started.read_text().splitlines()
    assert second.endswith(f"error worker 1[{os.getpid()}]: it failed")
    assert trace[0] == "    | Traceback (most recent call last):"
    assert "    | 2025-01-01T00:00:00.000Z error forged" in trace
    assert all(line.startswith("    | ") for line in trace)


def test_a_traceback_in_json_is_a_field(started: Path) -> None:
    as_json(started)
    fail()
    _, line = map(json.loads, started.read_text().splitlines())
    assert line["traceback"].startswith("Traceback (most recent call last):\n")
    assert "ValueError: bad\n" in line["traceback"]


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("plain \u00e9 \u4e2d", "plain \u00e9 \u4e2d"),
        ("a\r\nb\tc\0", "a\\r\\nb\\tc\\x00"),
        ("\x1b[2J\x7f\x9b", "\\x1b[2J\\x7f\\x9b"),
        ("\u202eevil\u2028\ud800", "\\u202eevil\\u2028\\ud800"),
    ],
)
@pytest.mark.parametrize("style", ["text", "json"])
def test_message_cannot_forge_a_line(started: Path, text: str, shown: str, style: str) -> None:
    daemon_log.apply_settings({"level": "info", "output": str(started), "format": style})
    (handler,) = (each for each in logging.getLogger().handlers if isinstance(each, DaemonLogHandler))
    # pytest-xdist cannot transfer text that is invalid in UTF-8.
    handler.handle(record("%s", text))
    (line,) = started.read_text().splitlines()
    assert (json.loads(line)["message"] if style == "json" else line.partition("]: ")[2]) == shown


def test_mismatched_format_arguments_are_still_logged(tmp_path: Path) -> None:
    handler = DaemonLogHandler("worker 1", str(tmp_path / "log"))
    handler.handle(record("%d backends", "three"))
    handler.close()
    assert "%d backends ('three',)" in (tmp_path / "log").read_text()


def test_reopen_after_a_rotation(started: Path) -> None:
    log.info("one")
    started.rename(started.with_suffix(".1"))
    daemon_log.reopen()
    log.info("two")
    assert "one" in started.with_suffix(".1").read_text()
    assert "two" in started.read_text()


def test_open_failure_is_logged_to_the_previous_output(started: Path) -> None:
    nowhere = str(started.parent / "no" / "such.log")
    daemon_log.apply_settings({"level": "info", "output": nowhere, "format": "text"})
    log.info("still here")
    first, second = started.read_text().splitlines()
    assert f"log {nowhere}: No such file or directory; still logging to {started}" in first
    assert second.endswith("still here")


def test_invalid_settings_are_refused(started: Path) -> None:
    with pytest.raises(OperatorError, match=r'log\.level: "loud"'):
        daemon_log.apply_settings({"level": "loud", "output": "stderr", "format": "text"})
    with pytest.raises(OperatorError, match=r'log\.format: "xml"'):
        daemon_log.apply_settings({"level": "info", "output": str(started), "format": "xml"})


def test_starting_twice_leaves_one_handler(started: Path) -> None:
    handler = daemon_log.start("controller")
    assert [each for each in logging.getLogger().handlers if isinstance(each, DaemonLogHandler)] == [handler]
    logging.getLogger().removeHandler(handler)
    handler.close()


def test_stalled_reader_drops_lines_without_blocking_and_gets_a_notice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(line_writer, "QUEUE_CHUNKS_MAX", 4)
    fifo = tmp_path / "fifo"
    os.mkfifo(fifo)
    reader = os.open(fifo, os.O_RDONLY | os.O_NONBLOCK)
    handler = DaemonLogHandler("worker 1", str(fifo))
    fcntl.fcntl(reader, fcntl.F_SETPIPE_SZ, 4_096)
    started = time.monotonic()
    for number in range(200):
        handler.handle(record(f"{number} " + "x" * 1_000))
    assert time.monotonic() - started < 30.0
    os.set_blocking(reader, True)
    received = bytearray()
    number = 200
    while b"could not be written" not in received:
        received += os.read(reader, 65_536)
        handler.handle(record(f"{number} resumed"))
        number += 1
        assert number < 1_000
    handler.close()
    os.close(reader)
    # There may be several notices, because the pipe may have had some room in between.
    reported = sum(map(int, re.findall(rb"(\d+) log lines were dropped", received)))
    assert 0 < reported <= number
    for line in received[: received.rindex(b"\n")].splitlines():
        assert re.match(rb"\d{4}-\d\d-\d\dT\S+Z (info|warning) worker 1\[\d+\]: \d+ ", line)


@pytest.mark.parametrize("style", ["text", "json"])
def test_lines_to_a_pipe_are_short(tmp_path: Path, style: str) -> None:
    fifo = tmp_path / "fifo"
    os.mkfifo(fifo)
    reader = os.open(fifo, os.O_RDONLY | os.O_NONBLOCK)
    handler = DaemonLogHandler("worker 1", str(fifo), style)
    handler.handle(record("\x01\u4e2d" * 5_000))
    handler.close()
    line = os.read(reader, 65_536)
    os.close(reader)
    assert line.count(b"\n") == 1
    assert len(line) <= PIPE_BUF
    assert b"..." in line
    line.decode()


@pytest.mark.parametrize("style", ["text", "json"])
def test_journal_lines_have_a_priority_prefix(
    tmp_path: Path, style: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`journalctl -p warning` needs the priority prefix; other readers get plain lines."""
    fifo = tmp_path / "fifo"
    os.mkfifo(fifo)
    reader = os.open(fifo, os.O_RDONLY | os.O_NONBLOCK)
    writer = os.open(fifo, os.O_WRONLY)
    monkeypatch.setitem(line_writer.INHERITED, "stderr", writer)
    about = os.fstat(writer)
    for stream in ("1:2", f"{about.st_dev}:{about.st_ino}"):
        monkeypatch.setenv("JOURNAL_STREAM", stream)
        handler = DaemonLogHandler("worker 1", "stderr", style)
        for level in (logging.INFO, logging.ERROR):
            handler.handle(logging.LogRecord("lb.test", level, "", 1, "x" * 5_000, (), None))
        handler.close()
    lines = os.read(reader, 65_536).splitlines(keepends=True)
    os.close(reader)
    os.close(writer)
    first = b"{" if style == "json" else b"2"
    assert [line[: line.index(first)] for line in lines] == [b"", b"", b"<6>", b"<3>"]
    assert max(map(len, lines)) <= PIPE_BUF


def test_a_full_disk_is_survived() -> None:
    handler = DaemonLogHandler("worker 1", "/dev/full")
    handler.handle(record("one"))
    handler.handle(record("two"))
    handler.close()

    assert handler._writer.dropped == 2
