"""Sends the requests of a comparison to one proxy, and to no other address."""

import socket
import ssl
import time
from contextlib import ExitStack, suppress
from http.client import HTTPException, HTTPResponse
from types import SimpleNamespace
from typing import Final, NamedTuple, cast
from urllib.parse import urlsplit

from lb.compare.answers import DEFAULT_PORTS, Failure, ProxyAnswer
from lb.compare.headers import compared_headers
from lb.compare.requests import Request
from lb.config.values.addresses import is_http_url
from lb.errors import ExitCode, OperatorError
from lb.net.tls import client_context
from lb.support.host_port import join_host_port, split_host_port
from lb.support.user_agent import USER_AGENT

TIMEOUT_S: Final = 10.0  # For each step of a request, and for the whole body.
BODY_BYTES_MAX: Final = 8 * 1024 * 1024  # The rest of a body is not compared.
INTERIM_RESPONSES_MAX: Final = 10
DENIED: Final = "error=http_request_denied"  # In Proxy-Status (RFC 9209).


class UnreachableProxyError(OperatorError):
    """One of the two addresses accepts no connection."""

    exit_status = ExitCode.UNREACHABLE


class Origin(NamedTuple):
    """Where a proxy listens."""

    scheme: str
    host: str
    port: int

    def __str__(self) -> str:
        return f"{self.scheme}://{join_host_port(self.host, self.port)}"


def parse_origin(text: str) -> Origin:
    """Parse a URL such as `https://127.0.0.1:8443`. Raises ValueError."""
    url = urlsplit(text)
    if not is_http_url(text) or "@" in url.netloc or url.path.strip("/") or url.query:
        raise ValueError("give only a scheme, a host and a port, as in https://127.0.0.1:8443")
    return Origin(url.scheme, url.hostname or "", url.port or DEFAULT_PORTS[url.scheme])


class ProxyClient:
    """Sends requests to one proxy, each on a new connection, and at most `rate` per second."""

    def __init__(self, origin: Origin, rate: float, verifying: ssl.SSLContext) -> None:
        self.origin = origin
        self._interval_s = 1 / rate
        self._next_at = 0.0
        self._verifying = verifying
        # Requests hold no secret, and a trial may lack its real certificates. See `certificate_problem`.
        self._unverified = client_context(verify=False)

    def find_address(self) -> tuple[str, int]:
        """Return the IP address and the port that accept a connection. Raises UnreachableProxyError."""
        try:
            with self._connect() as sock:
                host, port, *_ = sock.getpeername()
                return host, port
        except OSError as error:
            raise UnreachableProxyError(
                f"cannot connect to {self.origin}, so nothing was compared: {error.strerror or error}",
                "start the proxy, or correct the address",
            ) from None

    def certificate_problem(self, host: str) -> str:
        """Return why a client would reject the certificate for `host`, or "" if it has no such reason."""
        if self.origin.scheme != "https":
            return ""
        try:
            with self._connect() as sock:
                self._verifying.wrap_socket(sock, server_hostname=_server_name(host)).close()
        except ssl.SSLCertVerificationError as error:
            return error.verify_message
        except OSError:
            return ""  # The requests fail too, and report that.
        return ""

    def ask(self, request: Request) -> ProxyAnswer:
        """Send a request, and return the response or the way in which it failed."""
        with ExitStack() as stack:
            failure = Failure.NO_CONNECTION
            try:
                sock = stack.enter_context(self._connect())
                if self.origin.scheme == "https":
                    failure, name = Failure.TLS, _server_name(request.host)
                    sock = stack.enter_context(self._unverified.wrap_socket(sock, server_hostname=name))
                failure = Failure.CLOSED
                sock.sendall(_encode(request))
                return _receive(sock, request.method, stack)
            except TimeoutError:
                return ProxyAnswer(Failure.TIMEOUT)
            except OSError:
                return ProxyAnswer(failure)
            except HTTPException:
                return ProxyAnswer(Failure.INVALID)

    def _connect(self) -> socket.socket:
        time.sleep(max(self._next_at - time.monotonic(), 0.0))
        self._next_at = time.monotonic() + self._interval_s
        return socket.create_connection((self.origin.host, self.origin.port), TIMEOUT_S)


def _server_name(host: str) -> str:
    return split_host_port(host)[0].removesuffix(".")


def _encode(request: Request) -> bytes:
    headers = {"user-agent": f"{USER_AGENT} (compare)", "accept": "*/*", **dict(request.headers)}
    headers |= {"accept-encoding": "identity", "connection": "close"}
    lines = [f"{request.method} {request.target} HTTP/1.1", f"Host: {request.host}"]
    lines += [f"{name.title()}: {value}" for name, value in headers.items()]
    return "\r\n".join([*lines, "", ""]).encode("ascii")


def _receive(sock: socket.socket, method: str, stack: ExitStack) -> ProxyAnswer:
    # `http.client` takes 103 for the final response, so the next one must be read from the same buffer.
    reader = stack.enter_context(sock.makefile("rb"))
    source = cast("socket.socket", SimpleNamespace(makefile=lambda _mode: reader))
    for _ in range(INTERIM_RESPONSES_MAX):
        response = HTTPResponse(source, method=method)
        stack.callback(_close, response)
        response.begin()
        if response.status >= 200:
            is_endless = response.headers.get_content_type() == "text/event-stream"
            return ProxyAnswer(
                response.status,
                response.getheader("Location", ""),
                b"" if is_endless else _read_body(response),
                compared_headers(response.getheaders()),
                is_denied=DENIED in response.getheader("Proxy-Status", ""),
            )
    return ProxyAnswer(Failure.INVALID)


def _close(response: HTTPResponse) -> None:
    with suppress(ValueError):  # A later response has closed the buffer that they share.
        response.close()


def _read_body(response: HTTPResponse) -> bytes:
    body, deadline = bytearray(), time.monotonic() + TIMEOUT_S
    with suppress(OSError, HTTPException):  # A body that breaks off differs from the complete one.
        while time.monotonic() < deadline and (part := response.read1(BODY_BYTES_MAX - len(body))):
            body += part
    return bytes(body)
