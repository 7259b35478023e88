"""Runs a config in real nginx, which also reports the lines that each request passes."""

import os
import re
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import NamedTuple, TextIO

from harness.daemons.programs import TEMPORARY
from harness.needs import program
from wire.generated_nginx.lab import Lab
from wire.generated_nginx.messages import Outcome, Request

_LISTEN = re.compile(r"(?<=listen )[0-9]+")


class InvalidConfigError(Exception):
    """nginx refuses the config."""


class Trace(NamedTuple):
    """
    The way of a request through nginx.

    Attributes:
        lines: The lines of the `server`, `location`, `if` and `return` directives that it has entered.
        uri: Its last path, after rewrites and internal redirects.
        errors: What nginx has written to its error log.
    """

    lines: tuple[int, ...]
    uri: str
    errors: str


class Nginx:
    """Use `running_nginx` to get one."""

    def __init__(self, lab: Lab, ports: dict[int, int], traces: TextIO, errors: TextIO) -> None:
        self._lab = lab
        self._ports = ports
        self._traces = traces
        self._errors = errors

    def send(self, request: Request) -> tuple[Outcome, Trace]:
        """Raises InvalidConfigError."""
        try:
            outcome = self._lab.send(request, self._ports)
        except ConnectionError:
            raise InvalidConfigError(self._errors.read()) from None
        # nginx writes its logs before it closes the connection.
        lines, _, uri = self._traces.read().rstrip("\n").partition("|")
        errors = self._errors.read()
        if not lines:
            raise InvalidConfigError(errors)
        return outcome, Trace(tuple(map(int, lines.split())), uri, errors)


@contextmanager
def running_nginx(lab: Lab, config: str) -> Iterator[Nginx]:
    """Start nginx on sockets that already listen, so that there is no wait and no race for a port."""
    directory = lab.directory
    with ExitStack() as stack:
        traces, errors = (stack.enter_context(open(directory / each, "w+")) for each in ("traces", "errors"))
        with ExitStack() as sockets:
            listening = {
                port: sockets.enter_context(socket.create_server(("127.0.0.1", 0)))
                for port in set(map(int, _LISTEN.findall(config)))
            }
            ports = {port: each.getsockname()[1] for port, each in listening.items()}
            text = _LISTEN.sub(lambda port: f"127.0.0.1:{ports[int(port[0])]}", lab.localise(config))
            (directory / "nginx.conf").write_text(_with_traces(text))
            descriptors = [each.fileno() for each in listening.values()]
            process = subprocess.Popen(
                [program("nginx"), "-p", directory, "-c", "nginx.conf", "-e", "errors"],
                env={**os.environ, "NGINX": "".join(f"{each};" for each in descriptors)},
                pass_fds=descriptors,
                stderr=subprocess.DEVNULL,
            )
        stack.callback(process.wait)
        stack.callback(process.terminate)
        yield Nginx(lab, ports, traces, errors)


def _with_traces(config: str) -> str:
    """
    Return a whole nginx.conf, in which each block adds its line to a variable.

    A block also has its own log format, because nginx can choose a location without running its `set`.
    """
    formats, lines = [], []
    for number, line in enumerate(config.splitlines()[1:], 2):
        name, mark = line.split()[0], f'set $trace "$trace {number}";'
        if name in ("server", "location") and line.endswith("{"):
            formats.append(f'log_format at{number} escape=none "$trace {number}|$uri";')
            lines.append(f"{line} {mark} access_log traces at{number};")
        else:
            lines.append({"if": f"{line} {mark}", "return": f"{mark} {line}"}.get(name, line))
    return "\n".join(
        [
            "user root;" if os.geteuid() == 0 else "",
            "daemon off; pid nginx.pid; error_log errors; events { }",
            "http { uninitialized_variable_warn off; lingering_close off;",
            *(f"{kind}_temp_path {kind};" for kind in TEMPORARY),
            *formats,
            *lines,
        ]
    )
