"""Two real OpenID providers and oauth2-proxy. `make test-integration` installs them."""

import base64
import json
import secrets
import socket
import subprocess
import uuid
from collections.abc import Mapping, Sequence
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any, NamedTuple

from playwright.sync_api import Page

from harness.daemons.daemon import ROOT, WAIT_TIMEOUT_S, HttpResponse, free_ports, kill_process_group, until
from harness.needs import program
from harness.wire.tls import CA, pem_of, trusting_context

GITEA = ROOT / "out/gitea-1.25.5/bin/gitea"
OAUTH2_PROXY = ROOT / "out/oauth2-proxy-7.15.1/bin/oauth2-proxy"
NODE_PACKAGES = ROOT / "out/oidc-provider"

LOGIN_HOST = "login.example.com"
ISSUER = f"https://{LOGIN_HOST}"
PASSWORD = "a-password-of-the-tests"
GROUPS = {"ann": ["staff", "admins"], "bob": ["staff"]}
MANY_GROUPS = [str(uuid.uuid5(uuid.NAMESPACE_DNS, str(each))) for each in range(400)]
REDIRECT_URIS = [
    "https://wiki.example.com/-/login",
    "https://wiki.corp.example.com/-/login",
    "https://wiki.example.com/oauth2/callback",
]
CERTIFICATE = pem_of(CA.issue_cert("*.example.com", "*.corp.example.com", "127.0.0.1"))


class Program:
    """A server on `port` that can be killed and started again."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(exist_ok=True)
        self.directory = directory
        [self.port] = free_ports(1)
        self.command: Sequence[str | Path] = ()
        self.environ: Mapping[str, str] = {}
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start the server unless it is running, and wait until it accepts connections."""
        if self._process is not None:
            return
        with open(self.directory / "server.log", "ab") as log:
            process = self._process = subprocess.Popen(
                self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=self.environ,
                cwd=self.directory, start_new_session=True,
            )  # fmt: skip

        def is_listening() -> bool:
            assert process.poll() is None, self.log()
            with socket.create_connection(("127.0.0.1", self.port)):
                return True

        until(is_listening, self.log)

    def kill(self) -> None:
        """Kill the server as in a crash."""
        if self._process is not None:
            kill_process_group(self._process)
            self._process = None

    def log(self) -> str:
        """Return the server's output so far."""
        return (self.directory / "server.log").read_text()


class Client(NamedTuple):
    """The credentials of a client that is registered with all `REDIRECT_URIS`."""

    id: str
    secret: str


class Provider(Program):
    """An OpenID provider for `ISSUER`, with the users in `GROUPS`."""

    client: Client
    scopes: tuple[str, ...] = ()  # What a client must request to get `groups`, if the default lacks it.

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.pem = directory / "server.pem"
        self.pem.write_bytes(CERTIFICATE)

    def log_in(self, page: Page, user: str) -> None:
        """Fill in the login form that `page` shows, and give any consent that the provider asks for."""
        raise NotImplementedError


class NodeProvider(Provider):
    """Node's oidc-provider. It sends `groups` only in UserInfo, and also has the user `max` in 400 groups."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.client = Client("wiki", "a+secret/with=special%characters")
        client = {"client_id": self.client.id, "client_secret": self.client.secret}
        uris = {"redirect_uris": REDIRECT_URIS, "post_logout_redirect_uris": ["https://wiki.example.com/"]}
        settings = {
            "packages": str(NODE_PACKAGES),
            "issuer": ISSUER,
            "port": self.port,
            "pem": str(self.pem),
            "clients": [client | uris],
            "groups": GROUPS | {"max": [*MANY_GROUPS, *GROUPS["ann"]]},
        }
        (directory / "settings.json").write_text(json.dumps(settings))
        self.command = [program("node"), Path(__file__).with_name("provider.mjs"), "settings.json"]

    def log_in(self, page: Page, user: str) -> None:
        page.fill("[name=login]", user)
        page.fill("[name=password]", PASSWORD)
        page.get_by_role("button", name="Sign-in").click()
        page.get_by_role("button", name="Continue").click()


class Gitea(Provider):
    """Gitea, whose groups are its organisations. It has no logout endpoint."""

    scopes = ("openid", "email", "profile", "groups")

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        (directory / "app.ini").write_text(f"""I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true
[server]
PROTOCOL = https
HTTP_ADDR = 127.0.0.1
HTTP_PORT = {self.port}
ROOT_URL = {ISSUER}/
CERT_FILE = {self.pem}
KEY_FILE = {self.pem}
DISABLE_SSH = true
[database]
DB_TYPE = sqlite3
[security]
INSTALL_LOCK = true
[cron.update_checker]
ENABLED = false
""")
        self.environ = {"HOME": str(directory), "PATH": str(GITEA.parent), "USER": "gitea"}
        self._gitea = [str(GITEA), "--work-path", str(directory), "--config", str(directory / "app.ini")]
        self.command = [*self._gitea, "web"]

    def populate(self) -> None:
        """Create the users, their organisations and the client in the running server."""
        for user in GROUPS:
            account = [f"--username={user}", f"--password={PASSWORD}", f"--email={user}@example.com"]
            command = [*self._gitea, "admin", "user", "create", *account, "--must-change-password=false"]
            subprocess.run(command, env=self.environ, check=True, capture_output=True)
        for group in GROUPS["ann"]:
            self._call("POST", "/orgs", {"username": group})
        [owners] = self._call("GET", "/orgs/staff/teams")
        self._call("PUT", f"/teams/{owners['id']}/members/bob")
        settings = {"name": "wiki", "redirect_uris": REDIRECT_URIS, "confidential_client": True}
        made = self._call(
            "POST", "/user/applications/oauth2", settings | {"skip_secondary_authorization": True}
        )
        self.client = Client(made["client_id"], made["client_secret"])

    def _call(self, method: str, path: str, body: object = None) -> Any:
        credentials = base64.b64encode(f"ann:{PASSWORD}".encode()).decode()
        headers = {"Authorization": f"Basic {credentials}", "Content-Type": "application/json"}
        with closing(
            HTTPSConnection("127.0.0.1", self.port, timeout=WAIT_TIMEOUT_S, context=trusting_context())
        ) as link:
            link.request(method, f"/api/v1{path}", None if body is None else json.dumps(body), headers)
            response = HttpResponse(link.getresponse())
        assert response.status < 300, response.text
        return response.json() if response.body else None

    def log_in(self, page: Page, user: str) -> None:
        page.fill("[name=user_name]", user)
        page.fill("[name=password]", PASSWORD)
        page.get_by_role("button", name="Sign In").click()
        consent = page.locator("#authorize-app")
        page.wait_for_url(lambda url: "/user/login" not in url)
        if consent.count():  # Gitea asks each user only once.
            consent.click()


def oauth2_proxy(directory: Path, options: Sequence[str], environ: Mapping[str, str]) -> Program:
    """Create an oauth2-proxy with these command-line options."""
    server = Program(directory)
    server.command = [OAUTH2_PROXY, *options, f"--http-address=127.0.0.1:{server.port}"]
    server.environ = {"OAUTH2_PROXY_COOKIE_SECRET": secrets.token_hex(16), **environ}
    return server


def redis(directory: Path) -> Program:
    """Create a Redis server that stores nothing on disk."""
    server = Program(directory)
    server.command = [
        program("redis-server"),
        "--bind",
        "127.0.0.1",
        "--port",
        str(server.port),
        "--save",
        "",
    ]
    return server
