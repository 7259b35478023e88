"""Linux system calls that are made directly if this Python build lacks them."""

import ctypes
import errno
import mmap
import os
import select
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from lb.support import linux


@pytest.fixture(params=["as it is", "as uv has it"])
def python(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "as uv has it":
        monkeypatch.delattr(os, "memfd_create", raising=False)
        monkeypatch.delattr(os, "pidfd_open", raising=False)
        monkeypatch.delattr(os, "RWF_NOWAIT", raising=False)


@pytest.mark.usefixtures("python")
@pytest.mark.parametrize("offset", [0, 5 << 30])
def test_read_nowait_returns_only_complete_data(tmp_path: Path, offset: int) -> None:
    with (tmp_path / "sparse").open("w+b", buffering=0) as file:
        os.pwrite(file.fileno(), b"abcdef", offset)

        data = linux.read_nowait(file.fileno(), 4, offset + 1)

        assert data == (b"bcde" if supports_nowait(tmp_path) else None)
        assert linux.read_nowait(file.fileno(), 7, offset) is None
        assert linux.read_nowait(file.fileno(), 0, 0) == b"" or not supports_nowait(tmp_path)
    assert linux.read_nowait(-1, 1, 0) is None


def supports_nowait(directory: Path) -> bool:
    """Whether the file system of `directory` supports RWF_NOWAIT, which tmpfs and overlayfs may not."""
    with (directory / "probe").open("w+b", buffering=0) as file:
        buffer = ctypes.create_string_buffer(1)
        iovec = (ctypes.c_size_t * 2)(ctypes.addressof(buffer), 1)
        return bool(ctypes.CDLL(None).preadv64v2(file.fileno(), iovec, 1, ctypes.c_int64(0), 8) == 0)


@pytest.mark.usefixtures("python")
def test_sealed_memory_cannot_be_resized() -> None:
    with open(linux.create_memfd("mine"), "r+b", buffering=0) as file:
        file.write(b"12345678")
        linux.seal_memfd(file.fileno())
        with mmap.mmap(file.fileno(), 0) as shared:
            shared[0:1] = b"0"

        with pytest.raises(PermissionError):
            file.truncate(4)

        assert os.pread(file.fileno(), 9, 0) == b"02345678"
        assert not os.get_inheritable(file.fileno())


@pytest.mark.usefixtures("python")
def test_sealed_memory_cannot_be_modified() -> None:
    with open(linux.create_memfd("mine"), "r+b", buffering=0) as file:
        linux.seal_memfd(file.fileno(), content=True)

        with pytest.raises(PermissionError):
            file.write(b"1")


@pytest.mark.parametrize(
    ("quotas", "workers"),
    [
        ({}, 8),
        ({"": "max 100000\n"}, 8),
        ({"": "50000 100000\n"}, 1),  # A container that sees its own cgroup as the root.
        ({"pods/lb": "max 100000\n", "pods": "250000 100000\n"}, 3),
        ({"pods/lb": "150000 100000\n", "pods": "250000 100000\n"}, 2),
        ({"pods": "9900000 100000\n"}, 8),
        ({"cpu/old": "-1"}, 8),
        ({"cpu/old": "120000"}, 2),  # cgroup v1.
        ({"cpu": "50000"}, 1),
    ],
)
def test_core_count_is_limited_by_the_cpu_quota(
    quotas: dict[str, str], workers: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(8)))
    own = tmp_path / "own"
    own.write_text("5:cpuset:/x\n4:cpu,cpuacct:/old\n1:name=systemd:/x\n0::/pods/lb\n")
    for name, quota in quotas.items():
        directory = tmp_path / "groups" / name
        directory.mkdir(parents=True, exist_ok=True)
        if name.startswith("cpu"):
            (directory / "cpu.cfs_quota_us").write_text(f"{quota}\n")
            (directory / "cpu.cfs_period_us").write_text("100000\n")
        else:
            (directory / "cpu.max").write_text(quota)
    assert linux.available_cpus(tmp_path / "groups", own) == workers


@pytest.mark.usefixtures("python")
def test_process_exit_can_be_awaited() -> None:
    process = subprocess.Popen(["cat"], stdin=subprocess.PIPE)
    with process, open(linux.open_pidfd(process.pid)) as watched:
        assert select.select([watched], [], [], 0) == ([], [], [])
        process.kill()
        assert select.select([watched], [], [], 60)[0]


@pytest.mark.usefixtures("python")
def test_failed_system_call_raises_an_error() -> None:
    with pytest.raises(OSError, match="Invalid argument"):
        linux.open_pidfd(-1)


def test_freed_memory_is_reused() -> None:
    """Bodies are allocated constantly, and the kernel should not zero the same pages each time."""
    script = """
import resource
from lb.support import linux

def faults(rounds):
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    for _ in range(rounds):
        bodies = [bytes(64000) for _ in range(32)]
        del bodies
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

before = faults(100)
linux.set_trim_threshold(4 << 20)
faults(1)
print(before, faults(100))
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, check=True)
    before, after = map(int, done.stdout.split())
    assert after < before / 10


def test_memory_of_a_large_body_is_reused() -> None:
    """A cache hit copies its body, which takes 15 times as long if the kernel supplies new pages."""
    script = """
import resource
from lb.support import linux

linux.set_trim_threshold(4 << 20)
shared = bytearray(b"x") * (3 << 20)
bytes(shared)
before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
for _ in range(20):
    bytes(shared)
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, check=True)
    assert int(done.stdout) < (3 << 20) // mmap.PAGESIZE


def test_process_exit_is_detected_when_a_filter_blocks_the_system_call(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def refused(pid: int) -> int:
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(os, "pidfd_open", refused, raising=False)
    child = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE)
    end = linux.open_pidfd(child.pid)
    try:
        assert select.select([end], [], [], 0) == ([], [], [])
        child.communicate(b"\n")
        assert select.select([end], [], [], 30)[0] == [end]
        assert child.returncode == 0
    finally:
        os.close(end)


@pytest.mark.parametrize(
    ("number", "otherwise", "ours"),
    [
        (errno.EMFILE, 0, True),
        (errno.ECONNREFUSED, 0, False),
        (errno.EADDRNOTAVAIL, 0, True),  # All local ports for that destination are in use.
        (errno.EADDRNOTAVAIL, errno.EADDRNOTAVAIL, False),  # A container without IPv6.
        (errno.EADDRNOTAVAIL, errno.EMFILE, True),
    ],
)
def test_local_errors_are_not_blamed_on_the_backend(
    number: int, otherwise: int, ours: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Datagrams(socket.socket):
        def connect(self, address: object) -> None:
            if otherwise:
                raise OSError(otherwise, os.strerror(otherwise))

    monkeypatch.setattr(socket, "socket", Datagrams)

    assert linux.is_local_resource_error(OSError(number, os.strerror(number)), "127.0.0.1") is ours
