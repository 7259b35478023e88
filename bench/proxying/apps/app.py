"""
The application for the servers of app_servers.py. Each response identifies its request.

`/read/NAME` returns `NAME` and the size of the request body. `/unread/NAME` does not read the body.
app.js and app.lua do the same. This file imports nothing from the project, because uWSGI runs it
with the system's Python.
"""

from typing import Any


def wsgi(environ: dict[str, Any], start_response: Any) -> list[bytes]:
    """The WSGI application (PEP 3333). Like many real ones, it also sends a body for HEAD."""
    _, kind, name = environ["PATH_INFO"].split("/")
    body = environ["wsgi.input"].read() if kind == "read" else b""
    text = f"{name} {len(body)}".encode()
    start_response("200 OK", [("Content-Type", "text/plain"), ("Content-Length", str(len(text)))])
    return [text]


async def asgi(scope: dict[str, Any], receive: Any, send: Any) -> None:
    """The ASGI 3 application."""
    _, kind, name = scope["path"].split("/")
    length, more = 0, kind == "read"
    while more:
        event = await receive()
        length += len(event.get("body", b""))
        more = event.get("more_body", False)
    text = f"{name} {length}".encode()
    headers = [(b"content-type", b"text/plain"), (b"content-length", b"%d" % len(text))]
    await send({"type": "http.response.start", "status": 200, "headers": headers})
    await send({"type": "http.response.body", "body": text})
