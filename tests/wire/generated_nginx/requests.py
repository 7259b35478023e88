"""Generates the requests for a config. They vary only in what the config can tell apart."""

import random
import re

from wire.generated_nginx.lab import DIRECTORIES, FILE_NAMES, LOGIN
from wire.generated_nginx.messages import Request

REQUESTS_PER_CONFIG = 50
TLS_REQUESTS_MAX = 12  # A handshake costs as much as ten requests.
HOSTS = ("a.test", "www.a.test", "x.a.test", "b.test", "x.b.test", "unknown.test")
CLIENTS = ("127.0.1.1", "127.0.1.2", "127.0.2.1", "127.1.0.1")
FORWARDED = (
    "203.0.113.5",
    "198.51.100.7",
    "127.0.1.1",
    "203.0.113.5, 198.51.100.7",
    "203.0.113.5, 127.0.2.1",
)
LAST_SEGMENTS = (*FILE_NAMES, "", "", "page", "missing", "missing.png", "7", "DUMP.SQL", "a%20b")
# If a config has the key, a third of its requests have the header.
HEADERS = {
    "crawler": ("User-Agent", "A Crawler"),
    '$http_user_agent = ""': ("User-Agent", ""),
    "$http_x_key": ("X-Key", "sesame"),
    "X-Key": ("X-Key", "forged"),
    "X-Tenant": ("X-Tenant", "forged"),
    "$cookie_beta": ("Cookie", "a=1; beta=yes"),
    "auth_basic": ("Authorization", LOGIN),
}


def generate_requests(seed: int, config: str) -> list[Request]:
    """Return the requests. The same arguments always give the same ones."""
    rng = random.Random(seed)
    requests = list(dict.fromkeys(_request(rng, config) for _ in range(REQUESTS_PER_CONFIG)))
    secure = [each for each in requests if each.scheme == "https"]
    return [each for each in requests if each not in secure[TLS_REQUESTS_MAX:]]


def _request(rng: random.Random, config: str) -> Request:
    server = rng.choice(config.split("server {")[1:])
    method = rng.choices(("GET", "POST", "HEAD", "OPTIONS"), (14, 4, 1, 1))[0]
    return Request(
        port=int(rng.choice(re.findall(r"listen ([0-9]+)", server))),
        host=_host(rng, server),
        method=method,
        target=_path(rng, server) + rng.choice(("", "", "", "?a=1", "?debug=1" * ("$arg_" in server))),
        headers=tuple(_headers(rng, config).items()),
        client=rng.choice(CLIENTS),
        body=rng.choices(("sized", "chunked", "large"), (4, 1, 1))[0] if method == "POST" else "",
    )


def _host(rng: random.Random, server: str) -> str:
    names = " ".join(re.findall("server_name (.*);", server)).split()
    own = [re.sub(r"^\*?\.", "x.", each) for each in names if each != "_"]
    return rng.choice(own if own and rng.random() < 0.8 else HOSTS)


def _path(rng: random.Random, server: str) -> str:
    named = [each for each in DIRECTORIES if each[:-1] in server]
    directory = rng.choice(named if rng.random() < 0.85 else DIRECTORIES)
    if rng.random() < 0.08:
        return directory[:-1] + rng.choice(("", "", "s")) if directory != "/" else "/"
    path = directory + rng.choice(("private/", *[""] * 9)) + rng.choice(LAST_SEGMENTS)
    if rng.random() < 0.05:
        return rng.choice(("/" + path, "/docs/.." + path, path.replace("a", "%61", 1), path.upper()))
    return path


def _headers(rng: random.Random, config: str) -> dict[str, str]:
    headers = {"User-Agent": "Browser"}
    headers.update(header for word, header in HEADERS.items() if word in config and rng.random() < 1 / 3)
    if "set_real_ip_from" in config and rng.random() < 0.6:
        name = rng.choice(("X-Forwarded-For", "X-Forwarded-For", "X-Real-IP"))
        headers[name] = rng.choice(FORWARDED if name == "X-Forwarded-For" else FORWARDED[:3])
    if rng.random() < 0.15:
        headers["X-Reply"] = rng.choice(("404", "302"))
    return {name: value for name, value in headers.items() if value}
