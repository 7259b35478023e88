"""
A network namespace for each member, joined by a bridge, with real interfaces and addresses.

A Linux namespace belongs to a thread and is inherited by the processes that it starts, so each
member has its own thread. One direction is cut with a neighbour entry for an unused MAC address,
which drops packets silently.
"""

import ctypes
import socket
import subprocess
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

NEW_MOUNTS, NEW_NETWORK = 0x00020000, 0x40000000  # CLONE_NEWNS and CLONE_NEWNET of sched.h
NEW_HOST_NAME = 0x04000000  # CLONE_NEWUTS
NETWORK = "10.77.0"
NOWHERE = "02:00:00:00:00:99"


def isolate_process() -> None:
    """Move this process into new network and mount namespaces. It must have only one thread."""
    assert threading.active_count() == 1
    _unshare(NEW_NETWORK | NEW_MOUNTS)
    run("mount", "--make-rprivate", "/")
    _make_switch()


def isolate_thread_network() -> None:
    """Move only this thread into a new network namespace."""
    _unshare(NEW_NETWORK)
    _make_switch()


def _make_switch() -> None:
    ip("link", "set", "lo", "up")
    ip("link", "add", "switch", "type", "bridge")
    ip("link", "set", "switch", "up")


def _unshare(what: int) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.unshare(what):
        raise OSError(ctypes.get_errno(), "creating a namespace requires root")


def run(*words: str) -> None:
    """Run a command in this thread's network namespace. It must succeed."""
    subprocess.run(words, check=True, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)


def ip(*words: str) -> None:
    run("ip", *words)


class MemberNamespace:
    """One member's network namespace, with an interface to the bridge."""

    def __init__(self, number: int) -> None:
        self.address = f"{NETWORK}.{number}"
        self._thread = ThreadPoolExecutor(1, thread_name_prefix=self.address)
        home = self.within(self._enter)
        port = f"port{number}"
        ip("link", "add", port, "type", "veth", "peer", "eth0", "netns", str(home))
        ip("link", "set", port, "master", "switch", "up")
        self.within(lambda: ip("address", "add", f"{self.address}/24", "dev", "eth0"))
        self.within(lambda: ip("link", "set", "eth0", "up"))

    def _enter(self) -> int:
        _unshare(NEW_NETWORK)
        ip("link", "set", "lo", "up")
        return threading.get_native_id()

    def set_host_name(self, name: str) -> None:
        """Give this member's processes a host name of their own."""
        self.within(lambda: _unshare(NEW_HOST_NAME))
        self.within(lambda: socket.sethostname(name))

    def within[T](self, work: Callable[[], T]) -> T:
        """Run `work` in this network namespace."""
        return self._thread.submit(work).result()

    def close(self) -> None:
        """Disconnect the namespace, which disappears when its last process exits."""
        # Lingering sockets keep the namespace alive, and the next cluster reuses its address and port.
        # If the bridge's namespace has already disappeared, so has the interface.
        with suppress(subprocess.CalledProcessError):
            self.within(lambda: ip("link", "delete", "eth0"))
        self._thread.shutdown()


class NamespaceNetwork:
    """The network of one cluster. It implements `PartitionableNetwork` and the harness's `Network`."""

    def __init__(self) -> None:
        self.places: dict[str, MemberNamespace] = {}
        self._cut: set[tuple[str, str]] = set()

    def expect(self, name: str, target: tuple[str, int]) -> str:
        """Create a member's namespace and return the address at which others reach it."""
        place = self.places[name] = MemberNamespace(len(self.places) + 1)
        return f"{place.address}:{target[1]}"

    def cut(self, frm: str, to: str) -> None:
        self._cut.add((frm, to))
        words = ("neighbour", "replace", self.places[to].address, "lladdr", NOWHERE)
        self.places[frm].within(lambda: ip(*words, "dev", "eth0", "nud", "permanent"))

    def isolate(self, name: str, others: Iterable[str]) -> None:
        for other in others:
            self.cut(name, other)
            self.cut(other, name)

    def heal(self) -> None:
        for frm, to in self._cut:
            words = ("neighbour", "delete", self.places[to].address, "dev", "eth0")
            self.places[frm].within(lambda words=words: ip(*words))  # type: ignore[misc]
        self._cut.clear()

    def close(self) -> None:
        for place in self.places.values():
            place.close()
