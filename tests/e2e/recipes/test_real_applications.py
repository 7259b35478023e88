"""
Runs the recipes in front of the applications that have a package.

Each test has its own network namespace, so the recipes keep their ports, and nothing reaches the internet.
"""

import json
import os
import random
import re
import shutil
import socket
import subprocess
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from http.client import parse_headers
from pathlib import Path
from select import select
from socketserver import StreamRequestHandler, ThreadingTCPServer
from threading import Thread
from typing import Any
from urllib.parse import quote

import pycurl
import pytest
from soak.netns import isolate_thread_network
from websockets.sync.client import connect

from e2e.conftest import Make
from e2e.php.browser import Browser, Page
from e2e.recipes.guide import RECIPES, certificate_file, config_of, config_with_servers, host_of
from harness.daemons.daemon import ROOT, WAIT_TIMEOUT_S, ask, kill_process_group, until
from harness.daemons.php_fpm import write_tree
from harness.daemons.tcp_servers import Postgres, query, run, server_directory, wait_for_port
from harness.needs import program
from harness.wire.tls import CA, trusting_context

SETUP_TIMEOUT_S = 2400  # NetBox's database migrations take over 20 minutes on a slow, busy machine.
START_TIMEOUT_S = 240

pytestmark = [
    pytest.mark.long("needs seven applications and their databases"),
    pytest.mark.needs("root", "git", "git-lfs", "mariadbd", "redis-server"),
    pytest.mark.timeout(2 * SETUP_TIMEOUT_S),
]

INSTALLER = (ROOT / "packaging/install_packages.sh").read_text()
[INSTALL_COMMANDS] = re.findall(r"^install_recipe_applications\(\) \{(.*?)^\}", INSTALLER, re.M | re.S)
VERSIONS = dict(re.findall(r"(?:from_\w+ |install_)([a-z-]+)[ -]([0-9.]+)", INSTALL_COMMANDS))
PASSWORD = "tulip-anchor-41-violin"
LARGE_FILE = random.Random(1).randbytes(6_000_000)


class Machine:
    """Runs one application, its databases and Accord, until `stack` is closed."""

    def __init__(self, name: str, directory: Path, daemon: Make, stack: ExitStack) -> None:
        self.package = ROOT / f"out/{name}-{VERSIONS[name]}"
        if not self.package.exists():
            pytest.skip(f"{name} is not installed: `make test-integration` installs it")
        self.home = directory / "app"
        self.home.mkdir()
        self.ca = directory / "ca.pem"
        CA.cert_pem.write_to_path(self.ca)
        path = f"{self.package}/bin:{os.environ['PATH']}"
        self.environ = {"HOME": str(self.home), "PATH": path, "USER": "root"}
        self.stack = stack
        self._name, self._daemon, self._log = name, daemon, directory / "programs.log"

    def start(self, *command: object) -> subprocess.Popen[bytes]:
        """Start a program in `home`."""
        with self._log.open("ab") as log:
            process = subprocess.Popen(
                list(map(str, command)),
                stdout=log,
                stderr=log,
                cwd=self.home,
                env=self.environ,
                start_new_session=True,
            )
        self.stack.callback(kill_process_group, process)
        return process

    def run(self, *command: object) -> None:
        """Run a program in `home` to its successful end."""
        assert self.start(*command).wait(SETUP_TIMEOUT_S) == 0, self._log.read_text()

    def serve(self, *command: object, ready: str = "/") -> Browser:
        """Start the application, wait until it serves the path `ready`, and then start Accord."""
        [port] = re.findall(r'backends = "127.0.0.1:([0-9]+)"', RECIPES[self._name])
        host, process = host_of(self._name), self.start(*command)

        def is_ready() -> bool:
            assert process.poll() is None, self._log.read_text()
            return ask(int(port), ready, fields={"Host": host}).status < 400

        until(is_ready, self._log.read_text, START_TIMEOUT_S)
        return self.start_accord(config_of(self._name, self.home.parent, f"127.0.0.1:{port}"), host)

    def start_accord(self, config: str, host: str, port: int = 443) -> Browser:
        """Start Accord with its listener on `port`, and return a client of `host`."""
        one = self._daemon(config.replace("{port}", str(port)), f"accord-{port}", workers=1)
        one.launch("-B")  # With an option, it is started by this thread, and so in its namespace.
        one.ready()
        return self.stack.enter_context(closing(Browser(host, port, self.ca)))


class TunnelToAccord(StreamRequestHandler):
    """Answers every CONNECT request with a connection to Accord."""

    def handle(self) -> None:
        parse_headers(self.rfile)
        self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
        with socket.create_connection(("127.0.0.1", 443)) as accord, suppress(OSError):
            peers = {accord: self.connection, self.connection: accord}
            while data := (ready := select(list(peers), [], [])[0][0]).recv(65_536):
                peers[ready].sendall(data)


def call(browser: Browser, method: str, url: str, body: Any, headers: Sequence[str] = ()) -> Page:
    """Send JSON to an API, and require success."""
    page = browser.send(method, url, json.dumps(body).encode(), ["Content-Type: application/json", *headers])
    assert page.status < 300, page.text
    return page


def check_ghost(machine: Machine) -> None:
    directory, user = machine.stack.enter_context(server_directory("mysql"))
    options = ["--no-defaults", f"--user={user}", f"--datadir={directory}/data"]
    run(program("mariadb-install-db"), *options, "--skip-test-db")
    machine.start(program("mariadbd"), *options, "--skip-grant-tables", f"--socket={directory}/socket")
    wait_for_port(3306)
    shutil.copytree(machine.package / "content", machine.home / "content")
    machine.environ |= {
        "NODE_ENV": "production",
        "url": "https://example.com",
        "paths__contentPath": f"{machine.home}/content",
        "security__staffDeviceVerification": "false",  # It needs a mail server.
    }
    browser = machine.serve("env", "-C", machine.package, ROOT / "out/node-24/bin/node", "index.js")

    assert browser.broken_assets(browser.get("/")) == []
    assert browser.get("https://www.example.com/about").url == "https://example.com/about/"
    api, origin = "/ghost/api/admin", ["Origin: https://example.com"]
    owner = {"name": "Ann", "email": "ann@example.com", "password": PASSWORD, "blogTitle": "Notes"}
    call(browser, "POST", f"{api}/authentication/setup/", {"setup": [owner]}, origin)
    call(browser, "POST", f"{api}/session/", {"username": owner["email"], "password": PASSWORD}, origin)
    call(
        browser, "POST", f"{api}/posts/", {"posts": [{"title": "First post", "status": "published"}]}, origin
    )
    assert "<title>First post" in browser.get("/first-post/").text


def check_gitea(machine: Machine) -> None:
    settings = """
    I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true
    [server]
    ROOT_URL = https://example.com/gitea/
    LFS_START_SERVER = true
    [database]
    DB_TYPE = sqlite3
    [security]
    INSTALL_LOCK = true
    [repository]
    ENABLE_PUSH_CREATE_USER = true
    """
    write_tree(machine.home, {"custom/conf/app.ini": settings})
    machine.environ |= {"GITEA_WORK_DIR": str(machine.home)}
    browser = machine.serve("gitea", "web")
    account = ["--username=ann", f"--password={PASSWORD}", "--email=ann@example.com"]
    machine.run("gitea", "admin", "user", "create", *account)

    git = ["git", "-c", f"http.sslCAInfo={machine.ca}", "-c", "http.curloptResolve=example.com:443:127.0.0.1"]
    remote = f"https://ann:{PASSWORD}@example.com/gitea/ann/app.git"
    machine.run(*git, "init", "--initial-branch=fix/typo", "app")
    (machine.home / "app/a #1.bin").write_bytes(LARGE_FILE)
    machine.run(*git, "-C", "app", "add", ".")
    machine.run(
        *git, "-C", "app", "-c", "user.name=Ann", "-c", "user.email=ann@example.com", "commit", "-mAdd"
    )
    machine.run(*git, "-C", "app", "push", remote, "fix/typo")
    machine.run(*git, "clone", "--branch=fix/typo", remote, "copy")
    assert (machine.home / "copy/a #1.bin").read_bytes() == LARGE_FILE

    login = browser.get("/gitea/user/login")
    assert browser.broken_assets(login) == []
    browser.post(login.url, login.hidden_fields() | {"user_name": "ann", "password": PASSWORD})
    raw = "/gitea/ann/app/raw/branch/fix/typo/a%20%231.bin"
    until(lambda: browser.get(raw).body == LARGE_FILE, "Gitea has processed the push")
    token = browser.send("GET", "/v2/token", USERPWD=f"ann:{PASSWORD}").json()["token"]
    assert browser.get("/v2/", [f"Authorization: Bearer {token}"]).status == 200
    check_gitea_lfs(machine, remote)
    check_gitea_guesses(browser)


def check_gitea_lfs(machine: Machine, remote: str) -> None:
    """In each clone, git-lfs first posts without credentials, and gets 401."""
    # git-lfs ignores `curloptResolve`, so it reaches example.com through a proxy.
    proxy = machine.stack.enter_context(ThreadingTCPServer(("127.0.0.1", 3128), TunnelToAccord))
    Thread(target=proxy.serve_forever).start()
    machine.stack.callback(proxy.shutdown)
    write_tree(machine.home, {".git-credentials": f"{remote.partition('/gitea')[0]}\n"})
    settings = {
        "credential.helper": "store",
        "http.proxy": "http://127.0.0.1:3128",
        "http.sslCAInfo": machine.ca,
        "user.email": "ann@example.com",
        "user.name": "Ann",
    }
    for name, value in settings.items():
        machine.run("git", "config", "--global", name, value)
    url = "https://example.com/gitea/ann/app.git"
    (machine.home / "app/video.mp4").write_bytes(LARGE_FILE[:50_000])
    for command in "lfs install", "lfs track *.mp4", "add .", "commit -mFilm", f"push {url} fix/typo":
        machine.run("git", "-C", "app", *command.split())
    for number in range(8):
        machine.run("git", "clone", "--branch=fix/typo", url, f"clone{number}")
        assert (machine.home / f"clone{number}/video.mp4").read_bytes() == LARGE_FILE[:50_000]


def check_gitea_guesses(browser: Browser) -> None:
    def log_in(password: str, path: str = "/gitea/user/login") -> Page:
        browser.forget_cookies()
        fields = browser.get("/gitea/user/login").hidden_fields()
        return browser.post(path, fields | {"user_name": "ann", "password": password})

    def call_api(password: str) -> int:
        return browser.send("GET", "/gitea/api/v1/user", USERPWD=f"ann:{password}").status

    assert {log_in(PASSWORD).url for _ in range(7)} == {f"{browser.origin}/gitea/"}
    assert [log_in(f"guess {number}").status for number in range(6)] == [200] * 5 + [429]
    for path in "/gitea/user/login/", "/gitea//user/login", "/gitea/user//login", "/gitea/user/%6cogin":
        assert log_in(PASSWORD, path).status == 429
    assert {call_api(PASSWORD) for _ in range(7)} == {200}
    assert [call_api(f"guess {number}") for number in range(6)] == [401] * 5 + [429]
    assert browser.get("/gitea/explore/repos").status == 200


def check_home_assistant(machine: Machine) -> None:
    settings = "http: { server_port: 8123, use_x_forwarded_for: true, trusted_proxies: 127.0.0.1 }"
    write_tree(machine.home, {"configuration.yaml": settings})
    browser = machine.serve("python", "-m", "homeassistant", "--config", machine.home, "--skip-pip")

    assert browser.broken_assets(browser.get("/")) == []
    client = {"client_id": "https://home.example.com/"}
    owner = {"name": "Ann", "username": "ann", "password": PASSWORD, "language": "en"}
    code = call(browser, "POST", "/api/onboarding/users", client | owner).json()["auth_code"]
    tokens = browser.post("/auth/token", client | {"grant_type": "authorization_code", "code": code}).json()
    sock = socket.create_connection(("127.0.0.1", 443))
    with connect("wss://home.example.com/api/websocket", sock=sock, ssl=trusting_context()) as websocket:
        assert "auth_required" in str(websocket.recv(WAIT_TIMEOUT_S))
        websocket.send(json.dumps({"type": "auth", "access_token": tokens["access_token"]}))
        assert "auth_ok" in str(websocket.recv(WAIT_TIMEOUT_S))


def check_minio(machine: Machine) -> None:
    machine.environ |= {"MINIO_ROOT_USER": "ann", "MINIO_ROOT_PASSWORD": PASSWORD}
    browser = machine.serve("minio", "server", "data", ready="/minio/health/cluster")

    def signed(method: str, url: str, body: bytes = b"") -> Page:
        headers = ["x-amz-meta-owner_id: 7", "Content-Type: application/octet-stream"]
        page = browser.send(
            method, url, body, headers, AWS_SIGV4="aws:amz:us-east-1:s3", USERPWD=f"ann:{PASSWORD}"
        )
        assert page.status == 200, page.text
        return page

    signed("PUT", "/files")
    for key in "a b+c.bin", "day=1/a;b%.bin", ".config/café":
        signed("PUT", f"/files/{quote(key)}", LARGE_FILE)
        assert signed("GET", f"/files/{quote(key)}").body == LARGE_FILE
    assert "<KeyCount>3<" in signed("GET", "/files?delimiter=%2F&list-type=2").text


def check_netbox(machine: Machine) -> None:
    postgres = Postgres(*machine.stack.enter_context(server_directory("postgres")), "netbox")
    machine.stack.callback(postgres.stop)
    query(postgres.start().port, "CREATE DATABASE netbox ENCODING 'UTF8' TEMPLATE template0")
    machine.start(program("redis-server"), "--save", "")
    settings = {
        "ALLOWED_HOSTS": ["netbox.example.com"],
        "DATABASES": {
            "default": {"NAME": "netbox", "USER": "postgres", "HOST": "127.0.0.1", "PORT": postgres.port}
        },
        "REDIS": {"tasks": {"DATABASE": 0}, "caching": {"DATABASE": 1}},
        "SECRET_KEY": 3 * PASSWORD,
        "API_TOKEN_PEPPERS": {1: 3 * PASSWORD},
        "ISOLATED_DEPLOYMENT": True,
    }
    source = "".join(f"{key} = {value!r}\n" for key, value in settings.items())
    write_tree(machine.home, {"conf/configuration.py": source})
    machine.environ |= {"NETBOX_ROOT": str(machine.home), "DJANGO_SUPERUSER_PASSWORD": PASSWORD}
    machine.run("netbox", "collectstatic", "--no-input")
    machine.run("netbox", "migrate")
    machine.run("netbox", "createsuperuser", "--no-input", "--username=ann", "--email=ann@example.com")
    browser = machine.serve(
        "gunicorn", "--bind=127.0.0.1:8001", "--timeout=0", "netbox.wsgi", ready="/login/"
    )

    login = browser.get("/")
    assert browser.broken_assets(login) == []
    fields = login.hidden_fields() | {"username": "ann", "password": PASSWORD}
    assert browser.post(login.url, fields, ["Origin: https://netbox.example.com"]).status == 200
    [user] = browser.get("/api/users/users/").json()["results"]
    assert user["url"].startswith("https://netbox.example.com/api/")


def check_synapse(machine: Machine) -> None:
    resources = [{"names": ["client", "federation"]}]
    settings = {
        "server_name": "matrix.example.com",
        "public_baseurl": "https://matrix.example.com/",
        "serve_server_wellknown": True,
        "listeners": [{"port": 8008, "type": "http", "x_forwarded": True, "resources": resources}],
        "database": {"name": "sqlite3", "args": {"database": "synapse.db"}},
        "enable_registration": True,
        "enable_registration_without_verification": True,
        "report_stats": False,
    }
    write_tree(machine.home, {"homeserver.yaml": json.dumps(settings)})
    browser = machine.serve("synapse_homeserver", "-c", "homeserver.yaml", ready="/health")

    assert browser.get("/.well-known/matrix/server").json() == {"m.server": "matrix.example.com:443"}
    assert browser.get("/_matrix/federation/v1/version").json()["server"]["name"] == "Synapse"
    assert browser.get("/_synapse/admin/v1/server_version").status == 404
    api = "/_matrix/client/v3"
    account = {"username": "ann", "password": PASSWORD, "auth": {"type": "m.login.dummy"}}
    token = call(browser, "POST", f"{api}/register", account).json()["access_token"]
    as_ann = [f"Authorization: Bearer {token}"]
    room = call(browser, "POST", f"{api}/createRoom", {}, as_ann).json()["room_id"]
    key = "irc://example.org/%23lobby"
    call(browser, "PUT", f"{api}/rooms/{quote(room)}/state/m.bridge/{quote(key, safe='')}", {"a": 1}, as_ann)
    events = browser.get(f"{api}/sync", as_ann).json()["rooms"]["join"][room]["timeline"]["events"]
    assert events[-1]["state_key"] == key
    uploaded = browser.send(
        "POST", "/_matrix/media/v3/upload", LARGE_FILE, [*as_ann, "Content-Type: video/mp4"]
    )
    media = uploaded.json()["content_uri"].removeprefix("mxc://")
    assert browser.get(f"/_matrix/client/v1/media/download/{media}", as_ann).body == LARGE_FILE


def start_vault_server(machine: Machine, address: str) -> Callable[..., Any]:
    """Start a sealed server that joins the one at 127.0.0.5, and return a function that calls its API."""
    pem, data = str(certificate_file(machine.home)), machine.home / address
    data.mkdir()
    first = {
        "leader_api_addr": "https://127.0.0.5:8200",
        "leader_ca_cert_file": str(machine.ca),
        "leader_tls_servername": "vault.example.com",
    }
    settings = {
        "api_addr": "https://vault.example.com:8200",
        "cluster_addr": f"https://{address}:8201",
        "disable_mlock": True,
        "listener": {"tcp": {"address": f"{address}:8200", "tls_cert_file": pem, "tls_key_file": pem}},
        "storage": {"raft": {"path": str(data), "retry_join": [first]}},
    }
    (data / "vault.json").write_text(json.dumps(settings))
    machine.start("vault", "server", f"-config={data}/vault.json")
    browser = machine.stack.enter_context(closing(Browser("vault.example.com", 8200, machine.ca)))

    def post(path: str, body: Any) -> Any:
        return browser.send("POST", path, json.dumps(body).encode(), CONNECT_TO=[f"::{address}:"]).json()

    until(lambda: socket.create_connection((address, 8200)).close() is None, "it listens", START_TIMEOUT_S)
    return post


def check_vault(machine: Machine) -> None:
    addresses = ["127.0.0.5", "127.0.0.6", "127.0.0.7"]
    servers = [start_vault_server(machine, each) for each in addresses]
    keys = servers[0]("/v1/sys/init", {"secret_shares": 1, "secret_threshold": 1})
    as_root, key = [f"X-Vault-Token: {keys['root_token']}"], {"key": keys["keys"][0]}
    until(
        lambda: all(each("/v1/sys/unseal", key).get("sealed") is False for each in servers),
        "all servers have joined",
        START_TIMEOUT_S,
    )
    backends = [f"{each}:8200" for each in addresses]
    browsers = [
        machine.start_accord(config_with_servers(table, machine.home, backends), "vault.example.com", port)
        for table, port in (("listener.vault", 8200), ("site.vault", 443))
    ]

    def active_server() -> str | None:
        """Return the active server's address, if both recipes lead to it."""
        with suppress(pycurl.error, ValueError):  # A failover resets the relayed connections.
            reports = [each.get("/v1/sys/leader").json() for each in browsers]
            if all(each.get("is_self") for each in reports):
                return str(reports[0]["leader_cluster_address"])
        return None

    def voters() -> int:
        return len(browsers[0].get("/v1/sys/storage/raft/autopilot/state", as_root).json()["data"]["voters"])

    first = until(active_server, "both recipes lead to the active server")
    call(browsers[0], "POST", "/v1/sys/mounts/secret", {"type": "kv"}, as_root)
    call(browsers[1], "POST", "/v1/secret/shop", {"password": PASSWORD}, as_root)
    until(lambda: voters() == 3, "the standbys can take over", START_TIMEOUT_S)
    call(browsers[1], "POST", "/v1/sys/step-down", {}, as_root)
    until(lambda: active_server() not in (None, first), "both recipes lead to another server")
    for each in browsers:
        assert each.get("/v1/secret/shop", as_root).json()["data"] == {"password": PASSWORD}
        assert each.send("LIST", "/v1/secret/", headers=as_root).json()["data"] == {"keys": ["shop"]}


CHECKS: dict[str, Callable[[Machine], None]] = {
    "ghost": check_ghost,
    "gitea": check_gitea,
    "home-assistant": check_home_assistant,
    "minio": check_minio,
    "netbox": check_netbox,
    "synapse": check_synapse,
    "vault": check_vault,
}


@pytest.mark.parametrize("name", sorted({*CHECKS, *VERSIONS}))
def test_recipe_with_the_application(daemon: Make, tmp_path: Path, name: str) -> None:
    with ThreadPoolExecutor(1, initializer=isolate_thread_network) as namespace, ExitStack() as stack:
        namespace.submit(CHECKS[name], Machine(name, tmp_path, daemon, stack)).result()
