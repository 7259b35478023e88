"""
The order process, which runs the controller's ACME requests (see `order_messages`).

The process imports the `acme` library once, and forks for each connection that the controller passes
through stdin. A fork runs one request after another, and keeps its session with the CA. Forks are used
instead of threads because only a signal can interrupt the library, at a time limit or a shutdown.
"""

import fcntl
import gc
import json
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from queue import Queue
from typing import Final, NoReturn

from acme import errors

from lb.certificates.order import order_messages as msg
from lb.certificates.order.dns_providers import COMMAND_TIMEOUT_S
from lb.certificates.order.order import ORDER_TIMEOUT_S, CaSession, run_order
from lb.ipc.message import Message, decode_message, encode_message
from lb.support.linux import create_memfd, set_parent_death_signal

CLEANUP_MAX_S: Final = COMMAND_TIMEOUT_S + 5  # How long a fork may outlive its connection.


def main() -> int:
    """Serve the connections that arrive on stdin, until the controller closes it."""
    control, registration_lock = socket.socket(fileno=sys.stdin.fileno()), create_memfd("registration")
    control.setblocking(True)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # The kernel then reaps the forks.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # Exiting would kill the forks before their cleanup.
    gc.freeze()  # Forks share these pages only until a collection writes to them.
    while fds := socket.recv_fds(control, 1, 1)[1]:
        with socket.socket(fileno=fds[0]) as connection:
            connection.set_inheritable(False)
            if os.fork() == 0:
                os.dup2(os.open(os.devnull, os.O_RDONLY), control.detach())
                _serve_and_exit(connection, CaSession(partial(_locked, registration_lock)))
    with suppress(ChildProcessError):
        os.wait()  # While SIGCHLD is ignored, this waits for all forks.
    return 0


def _serve_and_exit(connection: socket.socket, session: CaSession) -> NoReturn:
    try:
        set_parent_death_signal(signal.SIGKILL)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # A DNS provider's command has an exit status.
        signal.signal(signal.SIGALRM, _raise_timeout)
        signal.signal(signal.SIGTERM, _exit_after_cleanup)
        requests: Queue[bytes] = Queue(maxsize=1)
        threading.Thread(target=_read_requests, args=(connection, requests), daemon=True).start()
        while True:
            _run_request(connection, decode_message(json.loads(requests.get()), msg.Request), session)
    finally:
        os._exit(0)


def _run_request(connection: socket.socket, request: msg.Request, session: CaSession) -> None:
    def send(message: Message) -> None:
        if isinstance(message, msg.CacheWait):
            signal.alarm(signal.alarm(0) + int(message.wait_s) + 1)
        connection.sendall(encode_message(message) + b"\n")

    dns_time_s = request.dns_time_s if isinstance(request, msg.OrderRequest) else 0
    signal.alarm(ORDER_TIMEOUT_S + 10 + int(dns_time_s))  # Some CAs stall for hours.
    try:
        result = run_order(request, send, session)
    except Exception as error:  # The library does not expect every malformed response.
        result = msg.OrderFailed("error", f"the ACME client failed: {type(error).__name__}: {error}")
    signal.alarm(0)
    if isinstance(result, msg.OrderFailed):
        session.close()  # It may have been interrupted in the middle of a response.
    send(result)


def _read_requests(connection: socket.socket, requests: Queue[bytes]) -> None:
    """Pass the requests to the main thread, and stop it when the controller cancels one or exits."""
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGALRM, signal.SIGTERM})
    with suppress(OSError), connection.makefile("rb") as lines:
        for line in lines:
            requests.put(line)
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(CLEANUP_MAX_S)
    os._exit(1)


@contextmanager
def _locked(fd: int) -> Iterator[None]:
    fcntl.lockf(fd, fcntl.LOCK_EX)
    try:
        yield
    finally:
        fcntl.lockf(fd, fcntl.LOCK_UN)


def _raise_timeout(*_: object) -> None:
    raise errors.TimeoutError


def _exit_after_cleanup(*_: object) -> None:
    """Unwind the order, which removes its challenge record. Its certificate would be lost anyway."""
    signal.signal(signal.SIGTERM, lambda *_: None)  # A second signal must not interrupt the cleanup.
    sys.exit("terminated")


if __name__ == "__main__":
    sys.exit(main())
