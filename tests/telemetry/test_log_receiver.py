"""Logs that go to syslog and journald."""

import logging
import re
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from harness.daemons.daemon import free_ports, until
from harness.needs import program
from lb.errors import OperatorError
from lb.telemetry import log_receiver
from lb.telemetry.daemon_log import DaemonLogHandler
from lb.telemetry.line_writer import QUEUE_CHUNKS_MAX, LineWriter
from lb.telemetry.log_receiver import Receiver, parse_receiver

WARNING = logging.makeLogRecord({"levelno": logging.WARNING, "levelname": "WARNING", "msg": "disk is full"})


@pytest.fixture
def directory() -> Iterator[Path]:
    """A directory whose path is short enough for a Unix socket."""
    with tempfile.TemporaryDirectory() as name:
        yield Path(name)


def bound_datagram_socket(path: Path) -> socket.socket:
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    sock.bind(str(path))
    sock.settimeout(30)
    return sock


@pytest.mark.parametrize(
    ("output", "receiver"),
    [
        ("syslog", Receiver("unix", "/dev/log")),
        ("/dev/log", Receiver("unix", "/dev/log")),
        ("syslog?tag=edge&facility=local7", Receiver("unix", "/dev/log", 0, 23, "edge")),
        ("syslog://logs", Receiver("udp", "logs", 514)),
        ("syslog+tcp://[::1]:601", Receiver("tcp", "::1", 601)),
        ("syslog+unix:///run/log", Receiver("unix", "/run/log")),
        ("journald", Receiver("journald", "/run/systemd/journal/socket")),
        ("syslog.log", None),
        ("./syslog", None),
        ("/var/log/syslog", None),
    ],
)
def test_output_names_a_receiver_or_a_file(output: str, receiver: Receiver | None) -> None:
    assert parse_receiver(output) == receiver


@pytest.mark.parametrize(
    "output",
    [
        *("syslog:server=10.0.0.1", "udp@10.0.0.1:514", "tcp://logs:514", "unix:/dev/log", "journal"),
        *("syslog://", "syslog://logs:0", "syslog://logs:x", "syslog://a..b", "syslog://logs/path"),
        *("syslog+tls://logs", "syslog+unix://log", "syslog?facility=kern", "syslog?tag=a b", "syslog?x"),
    ],
)
def test_other_spellings_of_a_receiver_are_not_file_names(output: str) -> None:
    with pytest.raises(OperatorError, match="log destination"):
        parse_receiver(output)


@pytest.mark.needs("rsyslogd")
def test_rsyslog_parses_the_messages_of_each_transport(directory: Path) -> None:
    [port], received = free_ports(1), directory / "received"
    (directory / "rsyslog.conf").write_text(
        'global(processInternalMessages="on")\n'
        f'module(load="imudp") input(type="imudp" address="127.0.0.1" port="{port}")\n'
        f'module(load="imtcp") input(type="imtcp" address="127.0.0.1" port="{port}")\n'
        f'module(load="imuxsock" SysSock.Use="off") input(type="imuxsock" Socket="{directory}/log")\n'
        'template(name="parts" type="string" string="%inputname% %pri-text% %programname% %msg%\\n")\n'
        f'*.* action(type="omfile" file="{received}" template="parts")\n'
    )
    command = [program("rsyslogd"), "-n", "-iNONE", "-f", str(directory / "rsyslog.conf")]

    def is_received(line: str) -> bool:
        return received.exists() and line in " ".join(received.read_text().split())

    with subprocess.Popen(command) as server:
        try:
            until(lambda: is_received("start"), "rsyslog has opened its inputs")
            for output, expected in {
                f"syslog://127.0.0.1:{port}": "imudp daemon.info lb-access",
                f"syslog+tcp://127.0.0.1:{port}?facility=local7&tag=edge": "imtcp local7.info edge",
                f"syslog+unix://{directory}/log": "imuxsock daemon.info lb-access",
            }.items():
                with closing(LineWriter(output)) as writer:
                    writer.write([b'{"a": 1}\n', b"<0>second\n"])
                    both = f'{expected} {{"a": 1}} {expected} <0>second'
                    until(lambda both=both: is_received(both), both)  # type: ignore[misc]
            with closing(DaemonLogHandler("controller", f"syslog+tcp://127.0.0.1:{port}")) as handler:
                handler.emit(WARNING)
                until(lambda: is_received("imtcp daemon.warning lb "), "the daemon log has its severity")
        finally:
            server.terminate()


def test_journald_gets_the_severity_as_a_field(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_receiver, "JOURNAL_SOCKET", str(directory / "journal"))
    with bound_datagram_socket(directory / "journal") as journal:
        with closing(DaemonLogHandler("controller", "journald")) as handler:
            handler.emit(WARNING)
        fields = dict(line.split("=", 1) for line in journal.recv(4096).decode().splitlines())

    assert (fields["PRIORITY"], fields["SYSLOG_IDENTIFIER"]) == ("4", "lb")
    assert fields["MESSAGE"].endswith("disk is full")


@pytest.mark.parametrize("scheme", ["syslog", "syslog+tcp"])
def test_lines_for_an_absent_receiver_are_counted(scheme: str) -> None:
    writer = LineWriter(f"{scheme}://127.0.0.1:{free_ports(1)[0]}")
    writer.write([b"one\n"])
    until(lambda: "refused" in writer.problem, "the problem is known")

    writer.close(wait=30)

    assert writer.dropped == 1


@pytest.mark.parametrize("transport", ["tcp", "unix"])
def test_lines_wait_for_an_absent_receiver_up_to_a_limit(
    transport: str, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_receiver, "RECONNECT_DELAY_S", 0.01)
    monkeypatch.setattr(log_receiver, "UNSENT_BYTES_MAX", 3500)
    [port] = free_ports(1)
    address = f"127.0.0.1:{port}" if transport == "tcp" else directory / "log"
    with ExitStack() as stack:
        writer = stack.enter_context(closing(LineWriter(f"syslog+{transport}://{address}")))
        writer.write([b"x" * 1000 + b"#%d\n" % number for number in range(5)])
        until(lambda: writer.dropped == 2 and writer.is_waiting, "three lines are waiting")

        if transport == "tcp":
            server = stack.enter_context(socket.create_server(("127.0.0.1", port)))
            receiver = stack.enter_context(server.accept()[0])
        else:
            receiver = stack.enter_context(bound_datagram_socket(directory / "log"))
        received = b""
        while b"#2" not in received:  # No new line is needed for this.
            received += receiver.recv(4096)

        assert re.findall(rb"#(\d)", received) == [b"0", b"1", b"2"]
        until(lambda: not writer.problem, "the problem is over")


def test_a_receiver_that_rejects_every_message_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_receiver, "REJECTION_WAIT_S", 30)
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(30)
        writer = LineWriter(f"syslog+tcp://127.0.0.1:{server.getsockname()[1]}")
        writer.write([b"line\n"] * 2)
        for _ in range(2):
            with server.accept()[0] as connection:
                connection.recv(4096)

        until(lambda: writer.dropped == 2, "both lines are counted")
        assert "closes each connection after the first message" in writer.problem
        writer.close()


def test_daemon_log_falls_back_to_stderr(directory: Path, capfd: pytest.CaptureFixture[str]) -> None:
    with closing(DaemonLogHandler("controller", f"syslog+unix://{directory}/absent")) as handler:
        handler.emit(WARNING)
        until(lambda: "disk is full" in capfd.readouterr().err, "the line is on stderr")


def test_a_stalled_receiver_does_not_block_the_caller(directory: Path) -> None:
    with bound_datagram_socket(directory / "log"):
        writer = LineWriter(f"syslog+unix://{directory}/log")
        writer.write([b"x" * 3000 + b"\n"] * 3 * QUEUE_CHUNKS_MAX)

        assert writer.dropped >= QUEUE_CHUNKS_MAX
        assert "not keeping up" in writer.problem
    writer.close()


@pytest.mark.parametrize("transport", ["tcp", "unix"])
def test_no_line_is_lost_while_a_receiver_pauses(
    transport: str, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    timeouts = 0

    class ImpatientSocket(socket.socket):
        """Has a small buffer, and counts the sends that time out."""

        def send(self, *args: Any) -> int:
            nonlocal timeouts
            self.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65_536)
            self.settimeout(0.01)
            try:
                return super().send(*args)
            except TimeoutError:
                timeouts += 1
                raise

    line, count = b"x" * 3000 + b"!\n", QUEUE_CHUNKS_MAX
    with ExitStack() as stack:
        server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        receiver = stack.enter_context(bound_datagram_socket(directory / "log"))
        address = f"127.0.0.1:{server.getsockname()[1]}" if transport == "tcp" else directory / "log"
        with monkeypatch.context() as patch:
            patch.setattr(socket, "socket", ImpatientSocket)
            writer = stack.enter_context(closing(LineWriter(f"syslog+{transport}://{address}")))
            writer.write([line] * count)
            until(lambda: timeouts >= 3 or writer.dropped, "several sends have timed out")
        if transport == "tcp":
            receiver = stack.enter_context(server.accept()[0])
            receiver.settimeout(30)
        while count and not writer.dropped:
            count -= receiver.recv(65_536).count(b"!")

        assert (count, writer.dropped) == (0, 0)


def test_no_line_is_lost_when_a_local_receiver_restarts(directory: Path) -> None:
    with closing(LineWriter(f"syslog+unix://{directory}/log")) as writer:
        for line in (b"before", b"after"):
            with bound_datagram_socket(directory / "log") as receiver:
                writer.write([line + b"\n"])
                assert receiver.recv(4096).endswith(line)
            (directory / "log").unlink()


def test_no_line_is_lost_after_a_tcp_receiver_closes_the_connection() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(30)
        with closing(LineWriter(f"syslog+tcp://127.0.0.1:{server.getsockname()[1]}")) as writer:
            for line in (b"before\n", b"after\n"):
                writer.write([line])
                with server.accept()[0] as connection:
                    assert connection.recv(4096).endswith(line)
