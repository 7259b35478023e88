"""The parts of a response that are compared, without what only the addresses of the trial cause."""

from collections.abc import Collection
from enum import StrEnum
from typing import NamedTuple
from urllib.parse import urljoin, urlsplit

from lb.compare.headers import Headers, of_error, of_redirect
from lb.compare.requests import Request
from lb.support.host_port import split_host_port

DEFAULT_PORTS = {"http": 80, "https": 443}


class Failure(StrEnum):
    """Why there is no response. It takes the place of the status."""

    CLOSED = "closed"  # nginx's `return 444` and HAProxy's `reject` refuse requests in this way.
    NO_CONNECTION = "no connection"
    TLS = "TLS error"
    TIMEOUT = "timeout"
    INVALID = "invalid response"


class ProxyAnswer(NamedTuple):
    """A response. `is_denied` is true if the proxy reports that it has refused the request itself."""

    status: int | Failure
    location: str = ""
    body: bytes = b""
    headers: Headers = ()
    is_denied: bool = False

    @property
    def is_served(self) -> bool:
        """Whether the request has succeeded."""
        return isinstance(self.status, int) and 200 <= self.status < 300

    @property
    def is_redirect(self) -> bool:
        """Whether the client is sent elsewhere."""
        return isinstance(self.status, int) and 300 <= self.status < 400

    @property
    def is_refusal(self) -> bool:
        """Whether a rule may have caused the response."""
        is_client_error = isinstance(self.status, int) and 400 <= self.status < 500
        return is_client_error or self.status in (503, Failure.CLOSED, Failure.TLS)


class Trial(NamedTuple):
    """The old proxy's scheme, the ports of both proxies, and the host names that are compared."""

    scheme: str
    ports: Collection[int]
    hosts: Collection[str]


def normalise(answer: ProxyAnswer, request: Request, trial: Trial) -> ProxyAnswer:
    """
    Return the response as it would be if both proxies listened on the default port.

    Only a success keeps its `body`, because every proxy has its own pages for redirects and errors.
    """
    if not (answer.is_served or answer.is_redirect):
        return ProxyAnswer(answer.status, headers=of_error(answer.headers), is_denied=answer.is_denied)
    kept = answer.headers
    if answer.is_redirect:
        kept = of_redirect(kept, is_https=trial.scheme == "https")
    elif not answer.body and request.method == "GET":
        kept = tuple(each for each in kept if each[0] != "Content-Type")
    headers = tuple((name, _without_ports(value.encode(), request, trial).decode()) for name, value in kept)
    if answer.is_redirect:
        location = answer.location and _absolute(answer.location, request, trial)
        return ProxyAnswer(answer.status, location, headers=headers)
    return ProxyAnswer(answer.status, body=_without_ports(answer.body, request, trial), headers=headers)


def _without_ports(text: bytes, request: Request, trial: Trial) -> bytes:
    host = split_host_port(request.host)[0].encode()
    for port in sorted(trial.ports, reverse=True):  # 80 is a prefix of 8080.
        text = text.replace(b"%b:%d" % (host, port), host)
    return text


def _absolute(location: str, request: Request, trial: Trial) -> str:
    try:
        url = urlsplit(urljoin(f"{trial.scheme}://{request.host}{request.target}", location))
        port = url.port
    except ValueError:
        return location
    # A redirect from HTTP to HTTPS names the trial's other port, which the command does not know.
    is_other_listener = url.scheme != trial.scheme and url.hostname in trial.hosts
    authority = url.netloc.lower()
    if port and (is_other_listener or port in trial.ports or port == DEFAULT_PORTS.get(url.scheme)):
        authority = authority.removesuffix(f":{port}")
    return url._replace(netloc=authority, path=url.path or "/").geturl()
