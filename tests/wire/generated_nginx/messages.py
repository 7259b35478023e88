"""A request, and what comes of it."""

from typing import NamedTuple

SMALL_BODY = b"a=1"
LARGE_BODY = b"a" * 70_000  # More than Accord reads before it contacts a backend.
DROPPED = 444  # Stands for a connection that closes without a response, as in nginx.


class Request(NamedTuple):
    """`port` is the one in the config. `body` is "", "sized", "chunked", or "large", which is chunked too."""

    port: int
    host: str
    method: str
    target: str
    headers: tuple[tuple[str, str], ...] = ()
    client: str = "127.0.1.1"
    body: str = ""

    @property
    def scheme(self) -> str:
        return "https" if self.port == 443 else "http"

    @property
    def authority(self) -> str:
        return self.host if self.port in (80, 443) else f"{self.host}:{self.port}"

    @property
    def url(self) -> str:
        return f"{self.scheme}://{self.authority}{self.target}"

    @property
    def path(self) -> str:
        return self.target.partition("?")[0]

    def __str__(self) -> str:
        headers = "".join(f" [{name}: {value}]" for name, value in self.headers)
        return f"{self.method} {self.url} from {self.client}{headers}" + f" with a {self.body} body" * bool(
            self.body
        )

    def encode(self) -> bytes:
        """Return the request in HTTP/1.1, for a connection of its own."""
        headers = {"Host": self.authority, "Connection": "close", **dict(self.headers)}
        body = b""
        if self.body == "sized":
            headers["Content-Length"], body = str(len(SMALL_BODY)), SMALL_BODY
        elif self.body:
            content = LARGE_BODY if self.body == "large" else SMALL_BODY
            headers["Transfer-Encoding"], body = "chunked", b"%x\r\n%b\r\n0\r\n\r\n" % (len(content), content)
        lines = [f"{self.method} {self.target} HTTP/1.1", *(": ".join(each) for each in headers.items())]
        return "\r\n".join(lines).encode() + b"\r\n\r\n" + body


class Forwarded(NamedTuple):
    """The request that a backend has received."""

    backend: str
    method: str
    target: str
    headers: dict[str, str]


class Outcome(NamedTuple):
    """A response, with the addresses and file names of the config. `location` is an absolute URL, or ""."""

    status: int
    headers: dict[str, str]
    body: str = ""
    location: str = ""
    forwarded: Forwarded | None = None
    has_protected_target: bool = False  # Accord has refused it by the rule of another URL.

    @property
    def file(self) -> str:
        """The file that is the body, or ""."""
        return self.body.removeprefix("file ") if self.body.startswith("file ") else ""

    @property
    def reason(self) -> str:
        """Why Accord has refused the request, if it tells."""
        return self.headers.get("proxy-status", "").partition('details="')[2].removesuffix('"')

    @property
    def is_refusal(self) -> bool:
        """Whether the proxy has refused the request itself."""
        return self.status >= 400 and self.forwarded is None

    @property
    def is_served(self) -> bool:
        """Whether the client has got content, or has reached a backend."""
        return self.status < 300 or self.forwarded is not None

    @property
    def kind(self) -> str:
        return "backend" if self.forwarded else "file" if self.file else str(self.status)

    def __str__(self) -> str:
        parts = [str(self.status), self.location, self.file, self.reason]
        if self.forwarded:
            parts.append("from {} for {} {}".format(*self.forwarded))
        return " ".join(filter(None, parts))


def parse_head(message: str) -> tuple[list[str], dict[str, str], str]:
    """Return the words of a message's first line, its headers by their names in lower case, and its body."""
    head, _, body = message.partition("\r\n\r\n")
    first, *lines = head.split("\r\n")
    headers: dict[str, str] = {}
    for line in lines:
        name, _, value = line.partition(": ")
        name = name.lower()
        headers[name] = f"{headers[name]}, {value}" if name in headers else value
    return first.split(" "), headers, body
