"""A WSGI application that sleeps for its own entry in the request's `Demands` header."""

import os
import time
from wsgiref.types import StartResponse, WSGIEnvironment


def application(environ: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
    """Sleep, and respond as the model of a backend does."""
    if demands := environ.get("HTTP_DEMANDS"):
        time.sleep(float(demands.split(",")[int(os.environ["BACKEND"])]))
    start_response("200 OK", [("Content-Length", "5"), ("X-From", "bench-backend")])
    return [b"<end>"]
