"""
Where the first controller and the first workers come from: a fork of `lb run` that forks them.

A child that is started as a program pays for all that it imports, in time and in memory. These
share what this process has imported before it had a loop or a thread, for as long as nobody
writes to it. It ends once all of them are up: it would keep the old copy of each page that they
write to. Who is to replace one of them later is started as a program, from what is on disk then.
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
from lb.linux import adopt_orphans, keep_descriptors, limit_arenas, show_as
from lb.supervisor import bytecode
from lb.supervisor.children import RUNNING, Process, environment, program, signals_held_back

WORKER = "lb.proxy.worker"  # Most children are one, so what it imports is imported before.
SHARED = ("lb.ipc.edition", "lb.plugin.code")  # With most of what the controller needs as well.
PATIENCE = 30.0  # Seconds for one fork, and an import before it.
WORDS_BYTES_MAX = 64 * 1024
STDIN, STDOUT, STDERR = 0, 1, 2


class ForkServer:
    """The process that forks, as the supervisor sees it. To be made before any thread."""

    def __init__(self) -> None:
        self._way, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._way.settimeout(PATIENCE)
        self._pid = 0
        with signals_held_back(), theirs, suppress(OSError):  # Refused, all will be programs.
            adopt_orphans(True)
            gc.freeze()  # A collection, here or there, would write to all that is shared.
            self._pid = os.fork()
            if self._pid == 0:
                _run_and_end(lambda: _serve(theirs))
            RUNNING.add(self._pid)
        if not self._pid:
            self._way.close()

    def start(self, words: list[str], fd: int) -> Process:
        """Start a child that inherits `fd`: a fork, or a program where there can be none."""
        if self._pid:
            with suppress(OSError, ValueError):  # No answer is no number.
                socket.send_fds(self._way, [json.dumps([words, fd]).encode()], [fd])
                return Forked(int(self._way.recv(WORDS_BYTES_MAX)))
            self.close()
        return program(words, fd)

    def close(self) -> None:
        """End it: all are up."""
        if self._pid:
            self._way.close()
            os.kill(self._pid, signal.SIGKILL)
            os.waitpid(self._pid, 0)
            RUNNING.discard(self._pid)
            self._pid = 0
            adopt_orphans(False)


def _run_and_end(work: Callable[[], int]) -> NoReturn:
    """Be a fork that does this and nothing else: what `lb run` was about to do is not for it."""
    status = 1
    try:
        status = work()
    except SystemExit as end:
        status = end.code if isinstance(end.code, int) else 1
    except BaseException:
        traceback.print_exc()
    finally:
        # As at any program's end: what was said last, by a plugin's `print` too, may still wait.
        atexit._run_exitfuncs()
        logging.shutdown()
        for stream in (sys.stdout, sys.stderr):
            with suppress(AttributeError, OSError, ValueError):  # None, broken or closed.
                stream.flush()
        os._exit(status)


def _serve(way: socket.socket) -> int:
    """Fork until the supervisor has enough, or has ended."""
    atexit._clear()  # That is for `lb run` to do.
    keep_descriptors(STDIN, STDOUT, STDERR, way.fileno())
    os.dup2(os.open(os.devnull, os.O_RDONLY), STDIN)
    _take_environment()
    show_as([Path(sys.executable).name, "-m", __name__])
    gc.disable()  # Imports leave no garbage.
    for name in SHARED:
        import_module(name)
    while data := (received := socket.recv_fds(way, WORDS_BYTES_MAX, 1))[0]:
        words, number = json.loads(data)
        if words[0] == WORKER:
            import_module(WORKER)
        (fd,) = received[1]
        way.send(_fork_for_the_supervisor(partial(_become, words, fd, number)))
        os.close(fd)
        import_module(WORKER)  # Nobody waits for us now, and soon somebody will.
        if words[0] != WORKER:
            bytecode.write_missing()
    return 0


def _take_environment() -> None:
    """Heed what `program` says by the environment, which is read at a program's start."""
    os.environ.update(environment())
    limit_arenas(int(os.environ["MALLOC_ARENA_MAX"]))
    if not sys.flags.safe_path:
        del sys.path[0]  # The folder of the script, or the working folder.
    for folder in os.environ.get("PYTHONPATH", "").split(os.pathsep):
        if folder and folder not in sys.path:
            sys.path.insert(0, folder)


def _fork_for_the_supervisor(work: Callable[[], int]) -> bytes:
    """
    Make a child whose end the supervisor sees: its own parent has ended.

    Returns its number, or nothing where the machine refuses a process.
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
    """Be what `python -m` would make of these words, with `fd` under the number that they name."""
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
