"""A plugin can observe a body without modifying it."""

import asyncio

from lb.plugin import Plugin, Reply, Request
from lb.testing import FakeContext, call, call_async


class BodyRecorder:
    """Records the body chunks that it observes."""

    def __init__(self) -> None:
        self.received: list[bytes] = []
        self.ended = 0

    def chunk(self, data: bytes) -> None:
        self.received.append(data)

    def end(self) -> None:
        self.ended += 1


class Listens(Plugin[None]):
    name = "listens"

    def on_request(self, req: Request) -> None:
        self.ear = BodyRecorder()
        req.watch_body(self.ear)
        req.state["resized"] = req.resized


def test_watched_body_keeps_its_content_and_length() -> None:
    plugin = Listens(None, FakeContext())

    outcome = call(plugin, "POST /", body=[b"on", b"e"])

    assert outcome.sent is not None
    assert outcome.sent.body == b"one"
    assert plugin.ear.received == [b"on", b"e"]
    assert plugin.ear.ended == 1
    assert outcome.state["resized"] is False


def test_plugin_knows_its_location_in_the_config() -> None:
    assert Listens(None, FakeContext(config_path="listener.web#2")).ctx.config_path == "listener.web#2"


class Remembers(Plugin[None]):
    name = "remembers"
    loop: asyncio.AbstractEventLoop | None = None

    async def on_request(self, req: Request) -> Reply | None:
        assert self.loop in (None, asyncio.get_running_loop())
        self.loop = asyncio.get_running_loop()
        return None


async def test_calls_may_share_a_loop() -> None:
    plugin = Remembers(None, FakeContext())

    outcomes = [await call_async(plugin), await call_async(plugin)]

    assert plugin.loop is asyncio.get_running_loop()
    assert all(each.sent is not None for each in outcomes)
