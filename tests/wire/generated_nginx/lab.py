"""
The files, backends and client that both proxies work with.

A config names fixed directories and ports, so that it is easy to read. The lab replaces them with
temporary ones, and restores them in the responses.
"""

import re
import socket
import ssl
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from urllib.parse import urljoin

import bcrypt

from harness.wire.proxy import DEADLINE_S, Connection, Origin, response
from harness.wire.tls import CA, pem_of
from wire.generated_nginx.messages import DROPPED, Forwarded, Outcome, Request, parse_head

ROOTS = ("/srv/www", "/srv/other")
USERS = "/srv/users"
LOGIN = "Basic YW5uOnB3"
CERTIFICATE = "/srv/certificate.pem"
CERTIFIED_NAMES = ("a.test", "*.a.test", "b.test", "*.b.test", "unknown.test")
BACKENDS = ("127.0.0.1:9001", "127.0.0.1:9002")
DIRECTORIES = ("/", "/app/", "/app/admin/", "/media/", "/media/private/", "/docs/", "/api/", "/api/v1/")
FILE_NAMES = ("a.txt", "dump.sql", "logo.png", "page.html", "index.html")


class Lab:
    """Use `open_lab` to get one."""

    def __init__(self, directory: Path, backends: dict[str, Origin]) -> None:
        self.directory = directory
        self._backends = backends
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._tls.check_hostname, self._tls.verify_mode = False, ssl.CERT_NONE

    def localise(self, config: str) -> str:
        """Return a config with the real directories and backends."""
        for address, origin in self._backends.items():
            config = config.replace(address, origin.address)
        return config.replace("/srv/", f"{self.directory}/srv/")

    def send(self, request: Request, ports: dict[int, int]) -> Outcome:
        """Send a request to a proxy. `ports` has its real port for each port of the config."""
        for origin in self._backends.values():
            origin.requests.clear()
            origin.connections[:] = [each for each in origin.connections if each.sock.fileno() >= 0]
        received = self._exchange(request, ports[request.port]) if request.port in ports else b""
        if not received:
            return Outcome(DROPPED, {})
        (_, status, *_), headers, body = parse_head(self._restore(received, ports))
        location = _absolute_url(request, headers["location"]) if "location" in headers else ""
        return Outcome(int(status), headers, body, location, self._forwarded(ports))

    def _exchange(self, request: Request, port: int) -> bytes:
        sock = socket.create_connection(("127.0.0.1", port), DEADLINE_S, (request.client, 0))
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        received = b""
        with ExitStack() as stack, suppress(ConnectionError, ssl.SSLError):
            stack.enter_context(sock)
            if request.scheme == "https":
                sock = stack.enter_context(self._tls.wrap_socket(sock, server_hostname=request.host))
            with suppress(ConnectionError, ssl.SSLError):  # A refusal need not wait for the body.
                sock.sendall(request.encode())
            while more := sock.recv(65536):
                received += more
        return received

    def _forwarded(self, ports: dict[int, int]) -> Forwarded | None:
        for address, origin in self._backends.items():
            if origin.requests:
                (method, *target, _), headers, _ = parse_head(self._restore(origin.requests[-1], ports))
                return Forwarded(address, method, " ".join(target), headers)
        return None

    def _restore(self, message: bytes, ports: dict[int, int]) -> str:
        text = message.decode("latin-1")
        for address, origin in self._backends.items():
            text = text.replace(origin.address, address)
        for written, real in ports.items():
            text = text.replace(f".test:{real}", f".test:{written}")
        return text


@contextmanager
def open_lab(directory: Path) -> Iterator[Lab]:
    """Write the files into an empty directory, and run the backends."""
    _write_files(directory)
    with ExitStack() as stack:
        yield Lab(directory, {each: stack.enter_context(Origin(_reply)) for each in BACKENDS})


def _write_files(directory: Path) -> None:
    """Each file contains its own name. `/api/` has no files, and `/media/` has no index."""
    files = {
        USERS: b"ann:" + bcrypt.hashpw(b"pw", bcrypt.gensalt(4)) + b"\n",
        CERTIFICATE: pem_of(CA.issue_cert(*CERTIFIED_NAMES)),
    }
    for path in (root + each + name for root in ROOTS for each in DIRECTORIES for name in FILE_NAMES):
        if "/api/" not in path and not path.endswith("/media/index.html"):
            files[path] = f"file {path}".encode()
    for path, content in files.items():
        file = directory / path[1:]
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content)


def _reply(connection: Connection, _: int) -> None:
    """Return the status in `X-Reply`. Like a framework, build a redirect from the `Host` header."""
    while request := connection.request():
        (method, *_), headers, _ = parse_head(request.decode("latin-1"))
        status = headers.get("x-reply", "200")
        location = [f"Location: http://{headers['host']}/inner/login".encode()] if status == "302" else []
        connection.send(
            response(b"" if method == "HEAD" else b"backend", *location, status=f"{status} OK".encode())
        )


def _absolute_url(request: Request, location: str) -> str:
    """Return one spelling for all that lead a client to the same place."""
    if location.startswith("/") and not location.startswith("//"):
        location = f"{request.scheme}://{request.authority}{location}"
    elif "://" not in location:
        location = urljoin(request.url, location)
    return re.sub(r"^(http://[^/:]+):80\b|^(https://[^/:]+):443\b", r"\1\2", location).rstrip("?&")
