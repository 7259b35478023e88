"""
The record of every client request, which the clients append to and the test reads.

locust has its own environment, so this module imports only the standard library.
"""

import json
from dataclasses import asdict, dataclass
from pathlib import Path

SITE = "shop.example.com"
DATABASE_ERROR = "database error"  # The site's own report that a query failed.
TRUNCATED = "truncated"  # The connection ended after the response had begun.


@dataclass(frozen=True, slots=True)
class Request:
    """
    One request and its outcome. Times are from `time.monotonic`, which all processes share.

    Attributes:
        kind: What the client did, such as "order".
        error: Empty for a success. Otherwise a status, `DATABASE_ERROR`, `TRUNCATED` or an exception.
        id: Names the request in the access log, and the order in the database.
        release: The release of the site that produced the response, if any.
        certificate: The serial number of the certificate that the instance presented for `domain`.
    """

    kind: str
    instance: str
    began: float
    ended: float
    error: str = ""
    id: str = ""
    release: str = ""
    domain: str = SITE
    certificate: str = ""


class Journal:
    """A file with one request per line. Several processes may append to it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._requests: list[Request] = []
        self._offset = 0

    def append(self, request: Request) -> None:
        with self.path.open("ab", buffering=0) as file:
            file.write(json.dumps(asdict(request)).encode() + b"\n")

    def read(self) -> list[Request]:
        """Return all requests so far."""
        with self.path.open("rb") as file:
            file.seek(self._offset)
            data = file.read()
        data = data[: data.rfind(b"\n") + 1]
        self._offset += len(data)
        self._requests += (Request(**json.loads(line)) for line in data.splitlines())
        return self._requests
