"""A proxy with the `sticky` plugin, whose backends hold each request until the test decides its fate."""

import json
import re
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from harness.wire.proxy import Connection, Origin, Proxy, read_response, response, until
from lb.model import Endpoint, Outlier, PluginCode, PluginUse, Upstream
from lb.plugin.loader import source_digest
from lb.proxy.backends.upstream import LiveUpstream

BACKUP = "z"
STICKY = Path(__file__).parents[3] / "plugins" / "sticky.py"


@dataclass(eq=False)
class HeldRequest:
    """A request. `backends` has a letter for each backend that it has reached."""

    sock: socket.socket
    backends: str = ""
    connection: Connection | None = field(default=None, repr=False)  # Set while a backend holds it.

    def response_head(self) -> str:
        """Wait for the response, and return its headers."""
        return read_response(self.sock)[0].decode()


def cookie_in(head: str) -> str:
    """Return the affinity cookie that a response sets, as a request header, or else ""."""
    found = re.search(r"lb_sticky=[^;]+", head)
    return f"Cookie: {found[0]}" if found else ""


class HeldSite:
    """
    Each backend is named by a letter, and `BACKUP` is a backup.

    Every action returns once all requests are held, queued or finished.
    """

    def __init__(self, names: str, policy: Upstream, stack: ExitStack) -> None:
        self._stack = stack
        self.requests: list[HeldRequest] = []
        self.origins = {name: stack.enter_context(Origin(partial(self._hold, name))) for name in names}
        self.endpoints = {
            name: Endpoint(name, origin.address, backup=name == BACKUP)
            for name, origin in self.origins.items()
        }
        policy = replace(policy, outlier=Outlier(errors=0), panic_threshold=0.0)
        self.proxy = stack.enter_context(Proxy(list(self.endpoints.values()), upstream=policy))
        self._install_sticky()
        self.cookies = {name: self._log_in(name) for name in names}
        self.proxy.install(endpoints=self.endpoints.values())

    @property
    def upstream(self) -> LiveUpstream:
        """The upstream. Use it on the proxy's loop."""
        return self.proxy.server.config.upstreams["app"]

    def send(self, *headers: str, target: str = "/", method: str = "GET") -> HeldRequest:
        """Send a request on a new connection."""
        request = HeldRequest(self._stack.enter_context(self.proxy.connect()))
        lines = [
            f"{method} {target} HTTP/1.1",
            "Host: a",
            f"Number: {len(self.requests)}",
            *filter(None, headers),
        ]
        self.requests.append(request)
        worker = self.proxy.server.worker
        before = worker._id_counter
        request.sock.sendall("\r\n".join([*lines, "", ""]).encode())
        until(lambda: worker._id_counter != before, "the proxy has the request")
        self.settle()
        return request

    def answer(self, request: HeldRequest, status: int = 200, *headers: bytes) -> None:
        """Let the backend respond. With status 0, it closes the connection instead."""
        connection = request.connection
        assert connection is not None, "no backend has the request"
        request.connection = None
        if status:
            connection.send(response(b"", b"Connection: close", *headers, status=b"%d X" % status))
        else:
            connection.sock.shutdown(socket.SHUT_WR)
        self.settle()

    def settle(self) -> None:
        """Wait until nothing more happens by itself."""

        def is_settled() -> bool:
            dispatcher = self.upstream.dispatcher
            held = sum(each.connection is not None for each in self.requests)
            return self.upstream.active == held + len(dispatcher.queue) and not dispatcher._is_dispatch_due

        until(lambda: self.proxy.call(is_settled), "every request is held or queued")

    def _hold(self, name: str, connection: Connection, number: int) -> None:
        found = re.search(rb"Number: (\d+)", connection.request() or b"")
        if found:
            request = self.requests[int(found[1])]
            request.backends += name
            request.connection = connection
            try:
                connection.request()  # This returns when either side closes.
            finally:
                if request.connection is connection:
                    request.connection = None

    def _install_sticky(self) -> None:
        source = STICKY.read_bytes()
        digest = source_digest(source)
        plans = replace(
            self.proxy._plans,
            plugins=(PluginUse("sticky", "plugins", "closed", json.dumps({"secret": ["s" * 32]})),),
            code=(PluginCode("sticky", digest, "sticky.py", "sticky"),),
        )
        self.proxy.call(
            lambda: self.proxy.server.config.install(plans, None, None, None, None, {digest: source})
        )

    def _log_in(self, name: str) -> str:
        self.proxy.install(endpoints=[self.endpoints[name]])
        request = self.send()
        self.answer(request)
        return cookie_in(request.response_head())


@contextmanager
def held_site(names: str, policy: Upstream) -> Iterator[HeldSite]:
    """Run a `HeldSite` for the duration of the block."""
    with ExitStack() as stack:
        yield HeldSite(names, policy, stack)
