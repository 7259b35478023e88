"""
The traffic that locust and Django lack: HTTP/2, WebSockets, gRPC, and downloads that the client cuts.

This process runs the backends, and from SIGUSR1 until SIGTERM also the clients. Its environment variables
are those of the locustfile.
"""

import asyncio
import contextlib
import json
import os
import signal
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pycurl
from aiohttp import web
from websockets.asyncio.client import connect
from websockets.exceptions import WebSocketException

from soak.day.journal import SITE, Journal, Request

HTTP_PORT, GRPC_PORT = 7000, 7001
TIMEOUT_S = 30.0
PAUSE_S = 0.2
MESSAGE = b"0123456789" * 100
DOWNLOAD = MESSAGE * 64
CHANNEL_CALLS = 50  # A gRPC client then reconnects.


class Clients:
    """The clients of one instance. Each method makes one request, and raises an error if that fails."""

    def __init__(self, address: str, root: Path) -> None:
        self._address, self._root = address, root
        self._trust = ssl.create_default_context(cafile=root)
        self._curl = self._new_curl("/streams/download", pycurl.CURL_HTTP_VERSION_2TLS)
        self._channel = self._new_channel()
        self._calls = self._cuts = 0

    def http2(self) -> None:
        assert self._curl.perform_rb() == DOWNLOAD, self._curl.getinfo(pycurl.RESPONSE_CODE)
        assert self._curl.getinfo(pycurl.INFO_HTTP_VERSION) == pycurl.CURL_HTTP_VERSION_2_0

    def websocket(self) -> None:
        # The threaded client reads and writes one TLS connection concurrently, and sometimes loses a write.
        asyncio.run(asyncio.wait_for(self._exchange_messages(), TIMEOUT_S))

    async def _exchange_messages(self) -> None:
        url = f"wss://{SITE}/streams/echo"
        async with connect(url, host=self._address, ssl=self._trust, open_timeout=None) as peer:
            for _ in range(5):
                await peer.send(MESSAGE)
                assert await peer.recv() == MESSAGE

    def call(self) -> None:
        self._calls += 1
        if self._calls % CHANNEL_CALLS == 0:
            self._channel.close()
            self._channel = self._new_channel()
        replies = self._channel.stream_stream("/day.Echo/Echo")(iter([MESSAGE] * 5), timeout=TIMEOUT_S)
        assert list(replies) == [MESSAGE] * 5

    def cut(self) -> None:
        self._cuts += 1
        version = (pycurl.CURL_HTTP_VERSION_1_1, pycurl.CURL_HTTP_VERSION_2TLS)[self._cuts % 2]
        with contextlib.closing(self._new_curl("/streams/endless", version)) as curl:
            curl.setopt(pycurl.WRITEFUNCTION, lambda _: 0)  # This aborts the transfer at its first bytes.
            try:
                curl.perform()
            except pycurl.error as error:
                if error.args[0] != pycurl.E_WRITE_ERROR:
                    raise
            assert curl.getinfo(pycurl.RESPONSE_CODE) == 200, curl.getinfo(pycurl.RESPONSE_CODE)

    def _new_curl(self, path: str, version: int) -> pycurl.Curl:
        curl = pycurl.Curl()
        curl.setopt(pycurl.URL, f"https://{SITE}{path}")
        curl.setopt(pycurl.RESOLVE, [f"{SITE}:443:{self._address}"])
        curl.setopt(pycurl.CAINFO, str(self._root))
        curl.setopt(pycurl.HTTP_VERSION, version)
        curl.setopt(pycurl.TIMEOUT, int(TIMEOUT_S))
        return curl

    def _new_channel(self) -> grpc.Channel:
        credentials = grpc.ssl_channel_credentials(self._root.read_bytes())
        options = [("grpc.ssl_target_name_override", SITE), ("grpc.default_authority", SITE)]
        return grpc.secure_channel(f"{self._address}:443", credentials, options)


KINDS: dict[str, Callable[[Clients], None]] = {
    "http2": Clients.http2,
    "websocket": Clients.websocket,
    "grpc": Clients.call,
    "cut": Clients.cut,
}


def keep_sending(instance: str, address: str, output: Path, stop: threading.Event) -> None:
    clients, journal = Clients(address, output / "root.pem"), Journal(output / "requests.jsonl")
    while not stop.is_set():
        for kind, exchange in KINDS.items():
            began, error = time.monotonic(), ""
            try:
                exchange(clients)
            except (AssertionError, OSError, WebSocketException, grpc.RpcError, pycurl.error) as raised:
                error = repr(raised)
            journal.append(Request(kind, instance, began, time.monotonic(), error))
            stop.wait(PAUSE_S)


async def download(_: web.Request) -> web.Response:
    return web.Response(body=DOWNLOAD)


async def endless(request: web.Request) -> web.StreamResponse:
    """Send the start of a response, and wait until the proxy gives it up."""
    response = web.StreamResponse()
    await response.prepare(request)
    with contextlib.suppress(ConnectionError):
        await response.write(DOWNLOAD * 4)
        await asyncio.Event().wait()
    return response


async def echo(request: web.Request) -> web.WebSocketResponse:
    peer = web.WebSocketResponse()
    await peer.prepare(request)
    async for message in peer:
        await peer.send_bytes(message.data)
    return peer


def echo_calls(messages: Iterator[bytes], _: object) -> Iterator[bytes]:
    yield from messages


async def serve_and_send() -> None:
    output, start, stop = Path(os.environ["DAY_OUTPUT"]), asyncio.Event(), threading.Event()
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGUSR1, start.set)
    grpc_server = grpc.server(ThreadPoolExecutor(8))
    methods = {"Echo": grpc.stream_stream_rpc_method_handler(echo_calls)}
    grpc_server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("day.Echo", methods)])
    grpc_server.add_insecure_port(f"0.0.0.0:{GRPC_PORT}")
    grpc_server.start()
    application = web.Application()
    application.add_routes(web.get(f"/streams/{each.__name__}", each) for each in (download, endless, echo))
    runner = web.AppRunner(application, handler_cancellation=True)
    await runner.setup()
    await web.TCPSite(runner, "0.0.0.0", HTTP_PORT).start()

    await start.wait()
    loop.add_signal_handler(signal.SIGTERM, stop.set)
    instances: dict[str, str] = json.loads(os.environ["DAY_INSTANCES"])
    await asyncio.gather(
        *(asyncio.to_thread(keep_sending, *each, output, stop) for each in instances.items())
    )
    grpc_server.stop(0).wait()
    await runner.cleanup()


if __name__ == "__main__":
    asyncio.run(serve_and_send())
