"""
A PHP site behind a login, its visitors, and the comparison of what they sent with what PHP-FPM ran.

Every request has an ID, and the script records each of its runs. Several users share each connection, as
they do behind a CDN, and every request carries a forged identity header.
"""

import itertools
import select
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

from harness.daemons.php_fpm import PhpPool, php_pool, write_tree
from harness.sso import Browser, Provider, running_provider
from soak.clients import BODY, Client, Failure

HOST, UPSTREAM = "shop.example.com", "php"
RAN_TWICE = "ran twice"
REQUESTS_PER_SESSION = 20  # Users log in again this often, so that faults also meet logins.
# The script pauses after it has recorded its run, so that faults interrupt requests that have had an effect.
SCRIPT = """<?php
$size = strlen(file_get_contents("php://input"));
$line = ($_GET["id"] ?? "-") . " " . ($_SERVER["HTTP_X_USER"] ?? "-") . " $size";
if (isset($_GET["id"])) file_put_contents(__DIR__ . "/../runs", "$line\\n", FILE_APPEND);
else header("Cache-Control: max-age=600");
usleep(30000);
echo $line;
"""
CONFIG = """
[upstream.{upstream}]
backends = {backends}
protocol = "fastcgi"
health = {{ path = "/ping.php", interval = "300ms", fall = 2, rise = 1 }}
outlier = {{ eject = "1s" }}

[site.shop]
host = "{host}"
tls = false
files = "{root}"
upstream = "{upstream}"
cache = true
route.admin = {{ path = "/admin/", plugins = {{ use = "authorize", allow.groups = "admins" }} }}

[[site.shop.plugins]]
use = "oidc"
issuer = "{issuer}"
client_id = "shop"
allow.groups = "staff"
claims.name = "x-user"
session_ttl = "{hours}h"
"""
# The last page may be cached, and has the same URL for all users.
PAGES = ("/cart?id={id}", "/admin/orders?id={id}", "/admin/index.php?id={id}", "/profile")


class PhpSite:
    """The site's files, two PHP-FPM pools and the OpenID provider, which run until `stack` closes."""

    def __init__(self, stack: ExitStack, directory: Path) -> None:
        self._stack, self._directory = stack, directory
        files = {"index.php": SCRIPT, "admin/index.php": '<?php require __DIR__ . "/../index.php";'}
        self._root = write_tree(directory / "public", files)
        (directory / "runs").touch()
        self.provider = stack.enter_context(running_provider())
        self.pools = {name: self._start_pool(name) for name in ("one", "two")}

    def config(self, session_hours: int = 8) -> str:
        """Return the site and its upstream."""
        return CONFIG.format(
            upstream=UPSTREAM,
            backends=[each.address for each in self.pools.values()],
            host=HOST,
            root=self._root,
            issuer=self.provider.url,
            hours=session_hours,
        )

    @contextmanager
    def pool_killed(self, name: str) -> Iterator[PhpPool]:
        """Kill a pool, yield it, and then start another pool at its address."""
        self.pools[name].kill()
        yield self.pools[name]
        self.pools[name] = self._start_pool(name)

    def runs(self) -> list[str]:
        """Return a line for each run of the script: the request's ID, the user and the body's size."""
        return (self._directory / "runs").read_text().splitlines()

    def _start_pool(self, name: str) -> PhpPool:
        return self._stack.enter_context(php_pool(self._directory / name, children=6, unix=True))


@dataclass
class User:
    """A user of the site. A user without groups never logs in."""

    name: str
    groups: list[str]
    browser: Browser
    requests: int = 0  # In the current session.

    def expected_status(self, page: str) -> int:
        """Return the status that the site's rules prescribe."""
        if not self.groups:
            return 401
        return 403 if page.startswith("/admin/") and "admins" not in self.groups else 200

    def log_in(self, provider: Provider) -> int:
        """Start a new session. Return 0, or the status of the step that failed."""
        self.browser.cookies.clear()
        url = f"http://{HOST}/"
        for step in ("site", "provider", "callback"):
            response = self.browser.get(url)
            if response.status != 302:
                return response.status
            url = response.headers["Location"]
            if step == "site":
                [nonce] = parse_qs(urlsplit(url).query)["nonce"]
                provider.claims_by_nonce[nonce] = {"sub": self.name, "name": self.name, "groups": self.groups}
        return 0


@dataclass
class Visit:
    """A request with an ID. `line` is what the script must record for it, or "" if it must not run."""

    id: str
    method: str
    line: str
    began: float
    ended: float = float("inf")
    is_acknowledged: bool = False


class Visitors(Client):
    """Sends requests as an administrator, a member of staff and a stranger in turn, on one connection."""

    upstream = UPSTREAM

    def __init__(self, port: int, interval: float, method: str, name: str, provider: Provider) -> None:
        super().__init__(port, interval, method=method)
        self.visits: list[Visit] = []
        self.logins = 0
        self._provider = provider
        groups = {"admin": ["staff", "admins"], "staff": ["staff"], "stranger": []}
        users = [User(f"{name}-{role}", each, Browser(port)) for role, each in groups.items()]
        self._turns = itertools.cycle(itertools.product(PAGES, users))
        self._ids = (f"{name}-{number}" for number in itertools.count())

    def _exchange(self) -> str:
        page, user = next(self._turns)
        if user.groups and user.requests % REQUESTS_PER_SESSION == 0:
            if status := user.log_in(self._provider):
                return f"{status} during a login"
            self.logins += 1
            self._discard_closed_connection()
        user.requests += 1
        expected = user.expected_status(page)
        request_id = next(self._ids) if "{id}" in page else "-"
        body = BODY if self._method == "POST" else b""
        line = f"{request_id} {user.name} {len(body)}" if expected == 200 else ""
        visit = Visit(request_id, self._method, line, time.monotonic())
        if "{id}" in page:
            self.visits.append(visit)
        cookies = "; ".join(f"{name}={value}" for name, value in user.browser.cookies.items())
        headers = {"Host": HOST, "Cookie": cookies, "X-User": "forged"}
        try:
            self._connection.request(self._method, page.format(id=request_id), body or None, headers)
            response = self._connection.getresponse()
            text = response.read().decode(errors="replace")
        finally:
            visit.ended = time.monotonic()
        if response.status != expected:
            return str(response.status)
        visit.is_acknowledged = expected == 200
        return f"got {text!r} instead of {line!r}" if line and text != line else ""

    def _discard_closed_connection(self) -> None:
        """
        Discard the idle connection if the instance has closed it, which http.client does not notice.

        A login uses other connections, and on a busy machine it can outlast an old worker's `drain_timeout`.
        """
        sock = self._connection.sock
        if sock is not None:
            poller = select.poll()
            poller.register(sock, select.POLLRDHUP)
            if poller.poll(0):
                self._connection.close()


def audit(visits: Iterable[Visit], runs: Iterable[str]) -> Iterator[Failure]:
    """Yield a failure for each request that was lost, ran twice, ran as another user or avoided a rule."""
    runs_by_id = defaultdict(list)
    for line in runs:
        runs_by_id[line.partition(" ")[0]].append(line)
    for visit in visits:
        own = runs_by_id[visit.id]
        if wrong := [line for line in own if line != visit.line]:
            kind = f"ran as {wrong[0]!r} instead of {visit.line or 'being denied'!r}"
        elif len(own) > 1:
            kind = RAN_TWICE
        elif visit.is_acknowledged and not own:
            kind = "was acknowledged, but never ran"
        else:
            continue
        yield Failure(visit.began, visit.ended, visit.method, kind, UPSTREAM)
