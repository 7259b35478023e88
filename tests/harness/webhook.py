"""A webhook receiver that records Accord's notifications."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

SECRET_PATH = "hooks/s3cr3t-of-the-webhook"


class Receiver:
    """Responds with `status` while `responds` is set. `messages` holds the bodies that it has accepted."""

    def __init__(self) -> None:
        self.status = 200
        self.bytes_max = 1 << 30  # Like ntfy, it responds to a larger body with 400.
        self.attempts = 0
        self.authorization = ""
        self.messages: list[dict[str, Any]] = []
        self.responds = threading.Event()
        self.responds.set()
        receiver = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                receiver.attempts += 1
                receiver.authorization = self.headers.get("Authorization", "")
                if not receiver.responds.is_set():
                    receiver.responds.wait()
                    return
                status = 400 if int(self.headers["Content-Length"]) > receiver.bytes_max else receiver.status
                if status == 200:
                    receiver.messages.append(body)
                self.wfile.write(b"HTTP/1.0 %d -\r\nLocation: /elsewhere\r\n\r\n" % status)

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.1,))
        self.url = f"http://127.0.0.1:{self._server.server_port}/{SECRET_PATH}"
        self.config = f'\n[notify]\nurl = "{self.url}"\n'

    def __enter__(self) -> Receiver:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.responds.set()
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()

    def alarms(self, state: str) -> list[str]:
        """Return the sorted names of all received events with this state."""
        return sorted(
            each["alarm"] for body in self.messages for each in body["events"] if each["state"] == state
        )
