"""
The fork server: a fork of `lb run` that forks the first controller and the first workers.

A child started with exec spends time and memory on all its imports. Forked children instead share,
copy-on-write, what the fork server imported before it had an event loop or threads. The fork server
exits once all children are ready, because it would retain the old copy of every page that they
modify. Later replacements are started with exec, from the code that is then on disk.
"""

from __future__ import annotations

import atexit
import gc
import json
import logging
import os
import signal
import socket
import sys
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import NoReturn

from lb.ipc.forked import Forked
from lb.supervisor import bytecode
from lb.supervisor.children import RUNNING, Process, environment, program, signals_held_back
from lb.support.linux import adopt_orphans, keep_descriptors, limit_arenas, show_as

WORKER = "lb.proxy.worker"  # Most children are workers, so this is imported before forking.
SHARED = (
    "lb.ipc.config_snapshot",
    "lb.plugin.loader",
)  # These import most of the controller's needs too.
PATIENCE = 30.0  # seconds for one fork, including a preceding import
WORDS_BYTES_MAX = 64 * 1024
STDIN, STDOUT, STDERR = 0, 1, 2


class ForkServer:
    """The supervisor's handle on the fork server. Create it before starting any thread."""

    def __init__(self) -> None:
        self._way, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._way.settimeout(PATIENCE)
        self._pid = 0
        with signals_held_back(), theirs, suppress(OSError):  # If fork fails, children use exec.
            adopt_orphans(True)
            gc.freeze()  # A garbage collection in either process would dirty the shared pages.
            self._pid = os.fork()
            if self._pid == 0:
                _run_and_end(lambda: _serve(theirs))
            RUNNING.add(self._pid)
        if not self._pid:
            self._way.close()

    def start(self, words: list[str], fd: int) -> Process:
        """Start a child that inherits `fd`: by fork if possible, otherwise by exec."""
        if self._pid:
            with suppress(OSError, ValueError):  # An empty reply raises ValueError.
                socket.send_fds(self._way, [json.dumps([words, fd]).encode()], [fd])
                return Forked(int(self._way.recv(WORDS_BYTES_MAX)))
            self.close()
        return program(words, fd)

    def close(self) -> None:
        """Stop the fork server, once all children are ready."""
        if self._pid:
            self._way.close()
            os.kill(self._pid, signal.SIGKILL)
            os.waitpid(self._pid, 0)
            RUNNING.discard(self._pid)
            self._pid = 0
            adopt_orphans(False)


def _run_and_end(work: Callable[[], int]) -> NoReturn:
    """Run `work` in a forked process and exit, never returning into the parent's call stack."""
    status = 1
    try:
        status = work()
    except SystemExit as end:
        status = end.code if isinstance(end.code, int) else 1
    except BaseException:
        traceback.print_exc()
    finally:
        # Flush as a normal exit would: output may still be buffered, including a plugin's `print`.
        atexit._run_exitfuncs()
        logging.shutdown()
        for stream in (sys.stdout, sys.stderr):
            with suppress(AttributeError, OSError, ValueError):  # It is None, broken or closed.
                stream.flush()
        os._exit(status)


def _serve(way: socket.socket) -> int:
    """Serve fork requests until the supervisor closes the socket or exits."""
    atexit._clear()  # These handlers belong to `lb run`.
    keep_descriptors(STDIN, STDOUT, STDERR, way.fileno())
    os.dup2(os.open(os.devnull, os.O_RDONLY), STDIN)
    _take_environment()
    show_as([Path(sys.executable).name, "-m", __name__])
    gc.disable()  # Imports create no garbage.
    for name in SHARED:
        import_module(name)
    while data := (received := socket.recv_fds(way, WORDS_BYTES_MAX, 1))[0]:
        words, number = json.loads(data)
        if words[0] == WORKER:
            import_module(WORKER)
        (fd,) = received[1]
        way.send(_fork_for_the_supervisor(partial(_become, words, fd, number)))
        os.close(fd)
        import_module(WORKER)  # Import it while idle, because a worker will be requested soon.
        if words[0] != WORKER:
            bytecode.write_missing()
    return 0


def _take_environment() -> None:
    """Apply the settings from `environment` that would normally be read at process start."""
    os.environ.update(environment())
    limit_arenas(int(os.environ["MALLOC_ARENA_MAX"]))
    if not sys.flags.safe_path:
        del sys.path[0]  # the script's directory or the working directory
    for folder in os.environ.get("PYTHONPATH", "").split(os.pathsep):
        if folder and folder not in sys.path:
            sys.path.insert(0, folder)


def _fork_for_the_supervisor(work: Callable[[], int]) -> bytes:
    """
    Double-fork a child, so that it is reparented to the supervisor (a subreaper).

    Return its PID as ASCII digits, or b"" if a fork failed.
    """
    told, tell = os.pipe()
    with suppress(OSError):
        parent = os.fork()
        if parent == 0:
            with suppress(OSError):
                pid = os.fork()
                if pid == 0:
                    _run_and_end(work)
                os.write(tell, b"%d" % pid)
            os._exit(0)
        os.waitpid(parent, 0)
    os.close(tell)
    said = os.read(told, WORDS_BYTES_MAX)
    os.close(told)
    return said


def _become(words: list[str], fd: int, number: int) -> int:
    """Run `words` as `python -m` would, with `fd` moved to the descriptor `number`."""
    keep_descriptors(STDIN, STDOUT, STDERR, fd)
    if fd != number:
        os.dup2(fd, number)
        os.close(fd)
    sys.argv = words
    show_as([Path(sys.executable).name, "-m", *words])
    module = import_module(words[0])
    if hasattr(module, "__path__"):
        module = import_module(f"{words[0]}.__main__")
    gc.freeze()
    gc.enable()
    return int(module.main())
