"""Access log output failures never affect requests and lose as few lines as possible."""

import fcntl
import json
import os
import pty
import resource
import socket
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from select import PIPE_BUF

import pytest
from hypothesis import given
from hypothesis import strategies as st

from harness.waiting import until
from lb.model import AccessLog
from lb.proxy.records import access_log
from lb.proxy.records.access_log import AccessLogWriter
from lb.telemetry import line_writer
from lb.telemetry.line_writer import LineWriter, batch_lines_for_pipe
from lb.telemetry.metrics import MetricsSnapshot, MetricsWriter, create_metrics_memory
from lb.telemetry.request_record import Record
from telemetry.records import record


@pytest.fixture
def meters() -> Iterator[MetricsWriter]:
    descriptor = create_metrics_memory()
    meters = MetricsWriter(descriptor)
    yield meters
    meters.close()
    os.close(descriptor)


def dropped(meters: MetricsWriter) -> int:
    return meters.view[meters.counter("lb_access_log_dropped_total", worker="1")]


def open_log(meters: MetricsWriter, output: str | Path, format_: str = "json") -> AccessLogWriter:
    return AccessLogWriter(AccessLog(output=str(output), format=format_), "a", 1, meters)


# Outputs.


def test_a_file_gets_the_lines_at_a_flush(tmp_path: Path, meters: MetricsWriter) -> None:
    path = tmp_path / "access.log"
    log = open_log(meters, path)
    log.tick(10.0)
    for _ in range(3):
        log.append(record())
    log.tick(10.1)
    assert path.read_bytes() == b"", "not yet"
    log.tick(10.25)
    assert len(path.read_text().splitlines()) == 3
    assert log.records == []
    for _ in range(access_log.FLUSH_LINES):
        assert not log.has_full_batch()
        log.append(record())
    assert log.has_full_batch()
    log.flush()
    log.close()
    assert len(path.read_text().splitlines()) == 3 + access_log.FLUSH_LINES
    assert path.stat().st_mode & 0o777 == 0o640 & ~_umask()
    assert dropped(meters) == 0


def _umask() -> int:
    mask = os.umask(0)
    os.umask(mask)
    return mask


def test_off_writes_nothing(meters: MetricsWriter) -> None:
    log = open_log(meters, "off")
    assert not log.enabled
    log.append(record())
    log.tick(1.0)
    assert log.records == []
    log.reopen()
    log.close()


@pytest.mark.parametrize("format_", ["json", "combined"])
def test_request_header_values_are_not_retained(meters: MetricsWriter, format_: str) -> None:
    log = open_log(meters, os.devnull, format_)
    log.append(record(raw_headers=b"Cookie: secret\r\n" if log.wants_head else b""))
    log.flush()
    [[retained]] = log.recent._batches
    assert b"secret" not in (retained if isinstance(retained, bytes) else retained.raw_headers)
    log.close()


def test_reopen_after_a_rotation(tmp_path: Path, meters: MetricsWriter) -> None:
    path = tmp_path / "access.log"
    log = open_log(meters, path)
    log.append(record(request_id=b"first"))
    path.rename(tmp_path / "access.log.1")
    log.append(record(request_id=b"second"))
    log.reopen()
    log.append(record(request_id=b"third"))
    log.close()
    rotated = (tmp_path / "access.log.1").read_text()
    assert [json.loads(line)["id"] for line in rotated.splitlines()] == ["first", "second"]
    assert json.loads(path.read_text())["id"] == "third"


def test_the_old_file_is_written_until_the_new_one_can_be_opened(
    tmp_path: Path, meters: MetricsWriter, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, moved = tmp_path / "access.log", tmp_path / "access.log.1"
    log = open_log(meters, path)
    path.rename(moved)
    path.mkdir()  # Even root cannot open a directory as a file.
    log.reopen()
    log.append(record(request_id=b"first"))
    log.tick(1.0)
    stale = meters.gauge("lb_access_log_stale", worker="1")
    assert (json.loads(moved.read_text())["id"], meters.view[stale]) == ("first", 1)

    path.rmdir()
    monkeypatch.setattr("lb.telemetry.line_writer.REOPEN_RETRY_S", 0.0)
    log.reopen()
    log.append(record(request_id=b"second"))
    log.tick(2.0)
    assert (json.loads(path.read_text())["id"], meters.view[stale]) == ("second", 0)
    log.close()


def test_new_settings_apply_in_place(tmp_path: Path, meters: MetricsWriter) -> None:
    log = open_log(meters, tmp_path / "one")
    append, records = log.append, log.records
    append(record())
    log.configure(AccessLog(output=str(tmp_path / "two"), format="combined"), "b")
    assert log.records is records
    assert log.wants_head
    append(record())
    log.configure(AccessLog(output=str(tmp_path / "two"), format="{instance}"), "b")
    append(record())
    log.configure(AccessLog(output="off"), "b")
    assert not log.enabled
    log.close()
    assert json.loads((tmp_path / "one").read_text())["instance"] == "a"
    combined, template = (tmp_path / "two").read_text().splitlines()
    assert combined.startswith("192.0.2.7 - - ")
    assert template == "b"


def test_a_path_that_cannot_be_opened_is_tried_again(
    tmp_path: Path, meters: MetricsWriter, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "later" / "access.log"
    log = open_log(meters, path)
    log.append(record())
    log.tick(1.0)
    assert dropped(meters) == 1
    assert "No such file or directory; lines are being dropped" in caplog.text
    path.parent.mkdir()
    log.append(record())
    log.tick(2.0)
    log.tick(90.0)
    log.close()
    assert len(path.read_text().splitlines()) == 1
    assert dropped(meters) == 1
    assert "is writable again" in caplog.text


def test_full_device_only_drops_lines(meters: MetricsWriter, caplog: pytest.LogCaptureFixture) -> None:
    log = open_log(meters, "/dev/full")
    for now in range(1, 11):
        log.append(record())
        log.tick(float(now))
    log.close()
    assert dropped(meters) == 10
    assert caplog.text.count("No space left on device") == 1, "said once, not at each flush"


def test_a_disk_that_fills_up_tears_one_line_and_logging_resumes(
    tmp_path: Path, meters: MetricsWriter
) -> None:
    """A file size limit simulates a full disk: the kernel writes what fits, then fails."""
    path = tmp_path / "access.log"
    log = open_log(meters, path, "{id} {client} {status}")
    log.append(record(request_id=b"a" * 40))
    log.flush()
    full_line = path.stat().st_size
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (full_line * 2 + 10, before[1]))
    try:
        for letter in (b"b", b"c", b"d"):  # In one flush, b fits, c is truncated and d is lost.
            log.append(record(request_id=letter * 40))
        log.tick(1.0)
        log.append(record(request_id=b"e" * 40))
        log.tick(2.0)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
    assert dropped(meters) == 3
    log.append(record(request_id=b"f" * 40))
    log.append(record(request_id=b"g" * 40))
    log.tick(3.0)
    log.close()

    lines = path.read_text().splitlines()
    assert [line[0] for line in lines] == ["a", "b", "c", "f", "g"]
    assert lines[2] == "c" * 10
    assert all(line.endswith(" 200") for line in lines if line[0] != "c")
    assert dropped(meters) == 3


@pytest.mark.parametrize("opens_first", [True, False])
@pytest.mark.parametrize("is_stdout", [True, False])
def test_a_line_that_another_writer_has_torn_is_ended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, opens_first: bool, is_stdout: bool
) -> None:
    path = tmp_path / "access.log"
    with path.open("ab", buffering=0) as other, path.open("ab") as stdout:
        inherit(monkeypatch, stdout.fileno())
        target = "stdout" if is_stdout else str(path)
        early = LineWriter(target) if opens_first else None
        other.write(b"whole\nto")
        writer = early or LineWriter(target)
        writer.write([b"next\n"])
        writer.write([b"last\n"])
        writer.close()

    assert path.read_bytes() == b"whole\nto\nnext\nlast\n"


def test_many_writers_to_one_file_never_mix_lines(tmp_path: Path) -> None:
    path = tmp_path / "access.log"

    def run(letter: bytes) -> None:
        target = LineWriter(str(path))
        for _ in range(50):
            target.write([letter * 900 + b"\n"] * 20)
        target.close()

    threads = [threading.Thread(target=run, args=(letter,)) for letter in (b"x", b"y", b"z")]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    lines = path.read_bytes().splitlines()
    assert len(lines) == 3_000
    assert all(len(line) == 900 and len(set(line)) == 1 for line in lines)


@pytest.fixture
def fifo(tmp_path: Path) -> Path:
    path = tmp_path / "fifo"
    os.mkfifo(path)
    return path


def read_available(descriptor: int) -> bytes:
    try:
        return os.read(descriptor, 1 << 20)
    except BlockingIOError:
        return b""


def test_a_pipe_gets_whole_lines_in_small_writes(fifo: Path, meters: MetricsWriter) -> None:
    reader = os.open(fifo, os.O_RDONLY | os.O_NONBLOCK)
    log = open_log(meters, fifo)
    for number in range(100):
        log.append(record(request_id=b"%d" % number))
    log.close()
    lines = read_available(reader).splitlines()
    os.close(reader)
    assert [json.loads(line)["id"] for line in lines] == [str(n) for n in range(100)]
    assert dropped(meters) == 0


MANY = [("k" * 250, 0.1, "x", "e" * 107)] * 30


def test_long_fields_are_truncated_for_a_pipe_but_not_for_a_file(
    tmp_path: Path, fifo: Path, meters: MetricsWriter
) -> None:
    reader = os.open(fifo, os.O_RDONLY | os.O_NONBLOCK)
    long = [
        record(target=b"/" + b"p" * 9_000 + b"?" + b"q" * 9_000, host=b"h" * 5_000),
        record(target=b"\x01" * 30_000, method=b"\xff" * 900, tries=MANY),
    ]
    for output in (fifo, tmp_path / "file"):
        log = open_log(meters, output)
        log.records.extend(long)
        log.close()
    lines = read_available(reader).splitlines(keepends=True)
    os.close(reader)
    assert len(lines) == 2
    assert all(len(line) <= PIPE_BUF for line in lines)
    first, second = map(json.loads, lines)
    assert first["path"] == "/" + "p" * 511 + "..."
    assert first["query"] == "q" * 512 + "..."
    assert second["path"].endswith("...")
    assert second["outcome"] == "ok"
    whole = [json.loads(line) for line in (tmp_path / "file").read_text().splitlines()]
    assert len(whole[0]["path"]) == 9_001
    assert len(whole[1]["tries"]) == 30
    assert dropped(meters) == 0


def test_long_template_line_is_truncated(fifo: Path, meters: MetricsWriter) -> None:
    reader = os.open(fifo, os.O_RDONLY | os.O_NONBLOCK)
    log = open_log(meters, fifo, "{method} {header:x-note} {status}")
    log.append(record(raw_headers=b"GET /\r\nX-Note: " + b"\x01c" * 8_000 + b"\r\n\r\n"))
    log.close()
    line = read_available(reader)
    os.close(reader)
    assert len(line) <= PIPE_BUF
    assert line.startswith(b"GET \\x01c")
    assert line.endswith(b"... 200\n")


def test_a_fifo_without_a_reader_is_tried_again(fifo: Path, meters: MetricsWriter) -> None:
    log = open_log(meters, fifo)
    log.append(record())
    log.tick(1.0)
    assert dropped(meters) == 1
    reader = os.open(fifo, os.O_RDONLY | os.O_NONBLOCK)
    log.append(record())
    log.tick(2.0)
    log.close()
    assert read_available(reader).count(b"\n") == 1
    os.close(reader)
    assert dropped(meters) == 1


def test_stalled_reader_drops_lines_without_blocking(
    fifo: Path, meters: MetricsWriter, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(line_writer, "QUEUE_CHUNKS_MAX", 4)
    reader = os.open(fifo, os.O_RDONLY | os.O_NONBLOCK)
    log = open_log(meters, fifo)
    fcntl.fcntl(reader, fcntl.F_SETPIPE_SZ, 4_096)
    started = time.monotonic()
    for now in range(1, 101):
        log.records.extend([record()] * 100)
        log.tick(float(now))
    assert time.monotonic() - started < 5.0
    lost = dropped(meters)
    assert 9_000 < lost < 10_000

    # The reader resumes, and receives both queued and new lines intact.
    received = bytearray()

    def caught_up() -> bool:
        received.extend(read_available(reader))
        return received.count(b"\n") == 10_000 - lost

    until(caught_up, "what was queued arrives")
    log.append(record(request_id=b"resumed"))
    log.flush()
    log.close()
    received.extend(read_available(reader))
    assert b"resumed" in received
    os.close(reader)
    for line in received.splitlines():
        assert json.loads(line)["outcome"] == "ok"
    assert dropped(meters) == lost


def test_lines_are_dropped_until_a_new_reader_connects(fifo: Path, meters: MetricsWriter) -> None:
    reader = os.open(fifo, os.O_RDONLY | os.O_NONBLOCK)
    log = open_log(meters, fifo)
    log.append(record())
    log.tick(1.0)
    until(lambda: read_available(reader), "the line arrives")
    os.close(reader)
    log.append(record())
    log.tick(2.0)
    now = iter(range(3, 10_000))

    def counted() -> bool:
        log.tick(float(next(now)))
        return dropped(meters) == 1

    until(counted, "the line is counted as lost")
    reader = os.open(fifo, os.O_RDONLY | os.O_NONBLOCK)
    log.append(record())
    log.close()
    assert read_available(reader).count(b"\n") == 1
    os.close(reader)


def test_closing_does_not_wait_for_a_reader_that_stopped(
    fifo: Path, meters: MetricsWriter, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(line_writer, "CLOSE_TIMEOUT_S", 0.1)
    reader = os.open(fifo, os.O_RDONLY | os.O_NONBLOCK)
    target = LineWriter(str(fifo))
    fcntl.fcntl(reader, fcntl.F_SETPIPE_SZ, 4_096)
    target.write([b"x" * 1_000 + b"\n"] * 100)
    started = time.monotonic()
    target.close(wait=0.1)
    assert time.monotonic() - started < 1.0
    os.close(reader)  # The thread's write fails and the thread exits.


def inherit(monkeypatch: pytest.MonkeyPatch, descriptor: int) -> None:
    """Use `descriptor` as standard output."""
    monkeypatch.setitem(line_writer.INHERITED, "stdout", descriptor)


def test_stdout_that_is_a_socket_stays_blocking_and_open(
    meters: MetricsWriter, monkeypatch: pytest.MonkeyPatch
) -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        inherit(monkeypatch, ours.fileno())
        log = open_log(meters, "stdout")
        flags = fcntl.fcntl(ours.fileno(), fcntl.F_GETFL)
        log.append(record())
        log.reopen()
        log.append(record())
        log.close()
        assert not flags & os.O_NONBLOCK
        assert theirs.recv(1 << 16).count(b"\n") == 2
        ours.send(b"still open")


def test_non_blocking_stdout_is_waited_for(meters: MetricsWriter, monkeypatch: pytest.MonkeyPatch) -> None:
    reader, writer = os.pipe()
    fcntl.fcntl(writer, fcntl.F_SETPIPE_SZ, 4_096)
    os.set_blocking(writer, False)
    inherit(monkeypatch, writer)
    log = open_log(meters, "stdout")
    log.records.extend([record()] * 50)
    log.flush()
    received = bytearray()
    while received.count(b"\n") < 50:
        received += os.read(reader, 4_096)
    log.close()
    os.close(reader)
    os.close(writer)
    assert dropped(meters) == 0


def test_a_terminal_gets_lines_from_the_thread(
    meters: MetricsWriter, monkeypatch: pytest.MonkeyPatch
) -> None:
    master, slave = pty.openpty()
    inherit(monkeypatch, slave)
    log = open_log(meters, "stdout")
    log.append(record())
    log.close()
    assert b'"outcome":"ok"' in os.read(master, 1 << 16)
    os.close(master)
    os.close(slave)


def test_stdout_that_is_a_file_is_written_in_one_go(
    tmp_path: Path, meters: MetricsWriter, monkeypatch: pytest.MonkeyPatch
) -> None:
    with (tmp_path / "out").open("wb") as file:
        inherit(monkeypatch, file.fileno())
        log = open_log(meters, "stdout")
        log.append(record(target=b"/" + b"x" * 10_000))
        log.close()
    assert len((tmp_path / "out").read_bytes()) > 10_000


def test_truncated_stdout_file_has_no_hole(
    tmp_path: Path, meters: MetricsWriter, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This occurs with `lb run > out` and logrotate's copytruncate."""
    with (tmp_path / "out").open("wb") as file:
        inherit(monkeypatch, file.fileno())
        log = open_log(meters, "stdout")
        log.append(record())
        log.flush()
        os.truncate(tmp_path / "out", 0)
        log.append(record())
        log.close()
    assert (tmp_path / "out").read_bytes().startswith(b'{"ts"')


@given(st.lists(st.integers(1, 9_000), max_size=30))
def test_chunks_are_small_and_contain_whole_lines(sizes: list[int]) -> None:
    lines = [b"x" * (size - 1) + b"\n" for size in sizes]
    pieces = list(batch_lines_for_pipe(lines))
    assert b"".join(piece for piece, _ in pieces) == b"".join(lines)
    assert sum(count for _, count in pieces) == len(lines)
    for piece, count in pieces:
        assert piece.count(b"\n") == count
        assert len(piece) <= PIPE_BUF or count == 1


def test_lost_lines_show_in_the_metrics() -> None:
    descriptor = create_metrics_memory()
    log = open_log(MetricsWriter(descriptor), "/dev/full")
    log.append(record())
    log.close()
    total = MetricsSnapshot([descriptor]).total("lb_access_log_dropped_total", worker="1")
    os.close(descriptor)
    assert total == 1


def test_formatting_error_does_not_recur_at_every_flush(tmp_path: Path, meters: MetricsWriter) -> None:
    log = open_log(meters, tmp_path / "log")
    log.append(Record())  # A record with no attributes set.
    with pytest.raises(AttributeError):
        log.flush()
    log.append(record())
    log.close()
    assert (tmp_path / "log").read_text().count("\n") == 1


@pytest.mark.parametrize("entry", ["query", "query:email"])
def test_a_reload_that_redacts_queries_covers_earlier_requests(
    tmp_path: Path, meters: MetricsWriter, entry: str
) -> None:
    log = open_log(meters, tmp_path / "access.log")
    log.append(record(target=b"/a?email=hunter2"))
    assert b"hunter2" in log.recent_requests_json("5f1c9d")

    log.configure(AccessLog(output=str(tmp_path / "access.log"), redact=(entry,)), "a")

    assert b"hunter2" not in log.recent_requests_json("5f1c9d")
    assert b"hunter2" not in log.json_lines([record(target=b"/a?email=hunter2")])[0]
    log.close()
