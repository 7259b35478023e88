"""A JSON API with one endpoint: `python3 api.py PORT`."""

import json
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Api(BaseHTTPRequestHandler):
    """Serves /products. Accord has already removed the prefix /api."""

    def do_GET(self) -> None:
        """Return the list of products, or 404."""
        if self.path != "/products":
            self.send_error(404)
            return
        body = json.dumps(["chair", "table"]).encode() + b"\n"
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Api).serve_forever()
