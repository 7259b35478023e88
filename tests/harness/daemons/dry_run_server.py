"""
A script that runs `python -m MODULE` repeatedly, each time in a fork. See `dry_runs`.

Each input and each output is a line with a byte count, followed by the bytes. The script imports nothing of
the harness, so that a fork has no module that a real start would lack.
"""

import gc
import io
import os
import runpy
import signal
import sys
from importlib import import_module
from typing import NoReturn

from lb.support.linux import create_memfd, set_parent_death_signal


def serve(module: str) -> None:
    """Run `module` for each input, until the end of stdin."""
    import_module(module)
    del sys.modules[module]  # A fork runs it as `__main__`, and needs only its imports.
    gc.freeze()
    while line := sys.stdin.buffer.readline():
        data, server = sys.stdin.buffer.read(int(line)), os.getpid()
        with open(create_memfd("output"), "w+b") as output:
            if (pid := os.fork()) == 0:
                run_and_exit(module, data, output.fileno(), server)
            os.waitpid(pid, 0)
            output.seek(0)
            data = output.read()
        sys.stdout.buffer.write(b"%d\n%s" % (len(data), data))
        sys.stdout.buffer.flush()


def run_and_exit(module: str, data: bytes, output: int, server: int) -> NoReturn:
    """Run `module` with `data` as its input. The caller judges it by its output alone."""
    try:
        set_parent_death_signal(signal.SIGKILL)  # A timeout kills the server.
        if os.getppid() == server:
            os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
            os.dup2(output, 1)
            sys.stdin = io.TextIOWrapper(io.BytesIO(data))
            runpy.run_module(module, run_name="__main__", alter_sys=True)
    finally:
        os._exit(0)


if __name__ == "__main__":
    serve(sys.argv[1])
