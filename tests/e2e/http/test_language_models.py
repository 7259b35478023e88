"""Language model APIs that take two minutes to respond, called through their official SDKs."""

import json
import os
import subprocess
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, ClassVar

import pytest

from e2e.conftest import Make
from harness.daemons.daemon import ROOT

CLIENTS = ROOT / "out" / "models" / "bin" / "python"
THINKS_S = 120.0  # Longer than every default timeout that is not meant for slow responses.
PARTS = "forty", "-two"
USAGE = {"input_tokens": 1, "output_tokens": 1}


class Model(BaseHTTPRequestHandler):
    """A slow model that mimics the API selected by the path, with whole or streamed responses."""

    protocol_version = "HTTP/1.1"
    thinks_s: ClassVar[float] = THINKS_S
    over: ClassVar[threading.Event] = threading.Event()

    def do_POST(self) -> None:
        asked = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        streams = asked.get("stream", "/api/" in self.path)
        path = self.path.partition("?")[0]
        if not streams:
            self.over.wait(self.thinks_s)
            data = json.dumps(whole(path, "".join(PARTS))).encode()
            self._head("application/json", f"Content-Length: {len(data)}")
            self.wfile.write(data)
            return
        by_line = "/api/" in path
        self._head("application/x-ndjson" if by_line else "text/event-stream", "Transfer-Encoding: chunked")
        for number, event in enumerate(events(path)):
            if number == 1:
                self.over.wait(self.thinks_s)
            name = f"event: {event['type']}\n" if "type" in event else ""
            text = json.dumps(event)
            self._chunk(f"{text}\n" if by_line else f"{name}data: {text}\n\n")
        self._chunk("" if by_line or "type" in event else "data: [DONE]\n\n")
        self.wfile.write(b"0\r\n\r\n")

    def _head(self, kind: str, framing: str) -> None:
        self.wfile.write(f"HTTP/1.1 200 OK\r\nContent-Type: {kind}\r\n{framing}\r\n\r\n".encode())

    def _chunk(self, text: str) -> None:
        if text:
            self.wfile.write(f"{len(text):x}\r\n{text}\r\n".encode())

    def log_message(self, *_: Any) -> None:
        """Suppress request logging."""


def whole(path: str, text: str) -> dict[str, Any]:
    """Return a non-streamed response."""
    if path.endswith("/responses"):
        part = {"type": "output_text", "text": text, "annotations": []}
        reported = {"type": "message", "id": "1", "role": "assistant", "status": "completed"}
        return {"id": "1", "object": "response", "output": [{**reported, "content": [part]}]}
    if path.endswith("/messages"):
        who = {"id": "1", "type": "message", "role": "assistant", "model": "m"}
        return {**who, "usage": USAGE, "content": [{"type": "text", "text": text}]}
    message: dict[str, Any] = {"role": "assistant", "content": text}
    if "/api/" in path:
        return {"model": "m", "message": message, "response": text, "done": True}
    choice = {"index": 0, "finish_reason": "stop", "message": message}
    return {"id": "1", "object": "chat.completion", "model": "m", "choices": [choice]}


def events(path: str) -> Iterator[dict[str, Any]]:
    """Return a streamed response."""
    if path.endswith("/messages"):
        yield {"type": "message_start", "message": {**whole(path, ""), "content": []}}
        block = {"type": "text", "text": ""}
        yield {"type": "content_block_start", "index": 0, "content_block": block}
    for part in PARTS:
        if path.endswith("/responses"):
            place = {"item_id": "1", "output_index": 0, "content_index": 0, "sequence_number": 1}
            yield {"type": "response.output_text.delta", "delta": part, "logprobs": [], **place}
        elif path.endswith("/messages"):
            delta = {"type": "text_delta", "text": part}
            yield {"type": "content_block_delta", "index": 0, "delta": delta}
        elif "/api/" in path:
            yield {**whole(path, part), "done": part == PARTS[-1]}
        else:
            choice = {"index": 0, "delta": {"content": part}}
            yield {"id": "1", "object": "chat.completion.chunk", "choices": [choice]}
    if path.endswith("/messages"):
        yield {"type": "content_block_stop", "index": 0}
        yield {"type": "message_stop"}


@pytest.mark.long("needs the client libraries of language models")
def test_sdk_clients_receive_slow_model_responses(daemon: Make) -> None:
    if not CLIENTS.exists():
        pytest.skip("openai, anthropic and ollama are not there: `packaging/install_packages.sh integration`")
    server = ThreadingHTTPServer(("127.0.0.1", 0), Model)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    instance = daemon(
        '[listener.web]\naddress = "127.0.0.1:{port}"\nupstream = "models"\n'
        f'[upstream.models]\nbackends = ["127.0.0.1:{server.server_port}"]\n'
    )
    try:
        instance.start()
        asked = subprocess.run(
            [CLIENTS, ROOT / "tests/e2e/http/ask_models.py", f"http://127.0.0.1:{instance.port}"],
            capture_output=True,
            check=False,
            timeout=2 * THINKS_S,
            env={**os.environ, "no_proxy": "*"},
        )
    finally:
        Model.over.set()
        server.shutdown()
        server.server_close()
    responses = json.loads(asked.stdout or json.dumps({"": asked.stderr.decode()}))
    assert {who: text for who, text in responses.items() if text != "".join(PARTS)} == {}
