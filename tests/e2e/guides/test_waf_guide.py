"""The guide to a web application firewall, with Debian's nginx and ModSecurity, and harmless requests."""

import base64
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from argon2 import PasswordHasher

from e2e.conftest import Make
from harness.daemons.daemon import ROOT, Backend, Daemon, free_ports
from harness.daemons.programs import TEMPORARY, Reply, Server, curl, serving
from harness.needs import program
from harness.waiting import until

pytestmark = [pytest.mark.long("needs ModSecurity"), pytest.mark.needs("nginx", "curl")]

PAGE = (ROOT / "examples/firewall/README.md").read_text()
EXAMPLES = dict(re.findall(r"^```(\w+)\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL))
[GIT_ROUTE] = re.findall(r"`(route\.git = .*?)`", PAGE)
MODULE = "/usr/lib/nginx/modules/ngx_http_modsecurity_module.so"
HOST = "shop.localhost"  # Accord signs the certificate of this name itself.
CLIENT = "127.0.0.7"


@dataclass(frozen=True)
class Shop:
    """The guide's set-up in front of one backend."""

    accord: Daemon
    firewall: Server
    backend: Backend
    git_route: str  # The guide's route that skips the firewall, with a second backend.

    def send(self, path: str, *options: str, body: bytes | None = None) -> Reply:
        """Send a request from `CLIENT` over HTTPS. `options` are those of curl."""
        address = f"{HOST}:{self.accord.port}"
        connection = ("--insecure", "--interface", CLIENT, "--resolve", f"{address}:127.0.0.1")
        upload = () if body is None else ("--data-binary", "@-")
        url = f"https://{address}{path}"
        return curl(self.accord.directory, *connection, *upload, *options, url, stdin=body)

    def edit(self, line: str, addition: str) -> None:
        """Add a line to Accord's config after `line`, and reload."""
        self.accord.write(self.accord.config.replace(line, f"{line}\n{addition}"))
        assert self.accord.admin("/v1/config/reload", "POST").status == 200, self.accord.log()


def firewall_in(directory: Path, port: int, inspected: int) -> Server:
    """Return an nginx with the guide's files, which listens on `port` and passes requests to `inspected`."""
    (directory / "waf.rules").write_text(f"{EXAMPLES['apache']}SecAuditLog {directory}/audit.log\n")
    server = EXAMPLES["nginx"].replace("/etc/nginx/waf.rules", f"{directory}/waf.rules")
    server = server.replace(":8230;", f":{port};").replace(":8081;", f":{inspected};")
    paths = "".join(f"{kind}_temp_path {directory}/{kind};\n" for kind in TEMPORARY)
    config = directory / "nginx.conf"
    config.write_text(
        f"load_module {MODULE};\ndaemon off;\nmaster_process off;\npid {directory}/nginx.pid;\n"
        f"error_log stderr warn;\nevents {{}}\nhttp {{\naccess_log off;\n{paths}{server}}}\n"
    )
    return Server([program("nginx"), "-c", str(config), "-p", str(directory)], port, directory)


@pytest.fixture
def shop(daemon: Make, backends: list[Backend], tmp_path: Path) -> Iterator[Shop]:
    http, inspected, port = free_ports(3)
    replacements = {
        '":80"': f'"127.0.0.1:{http}"',
        '":443"': '"127.0.0.1:{port}"',
        ':8081"': f':{inspected}"',
        ':8230"': f':{port}"',
        '["10.0.0.11:8000", "10.0.0.12:8000"]': f'"{backends[0].address}"',
        "shop.example.com": HOST,
    }
    config = EXAMPLES["toml"]
    for old, new in replacements.items():
        config = config.replace(old, new)
    firewall = firewall_in(tmp_path, port, inspected)
    git_route = GIT_ROUTE.replace("10.0.0.13:3000", backends[1].address)
    with serving(firewall):
        yield Shop(daemon(config, workers=1).start(), firewall, backends[0], git_route)


def test_the_rules_load_the_same_files_as_debian_does() -> None:
    """Otherwise, an exclusion in one of Debian's files would have no effect."""
    include = re.compile(r"^Include\w* (\S*crs\S*)", re.MULTILINE)
    debian = Path("/usr/share/modsecurity-crs/owasp-crs.load").read_text()

    assert include.findall(EXAMPLES["apache"]) == include.findall(debian)


def test_ordinary_requests_pass_with_the_address_and_scheme_of_the_client(shop: Shop) -> None:
    json = ("-H", "Content-Type: application/json")

    assert shop.send("/chairs", "-X", "PUT", *json, body=b'{"legs": 4}').text == "a"
    assert shop.send("/chairs?page=2", "-H", f"Cookie: basket={'a' * 12_000}").text == "a"
    seen = shop.backend.asked
    assert (seen["x-real-ip"], seen["x-forwarded-proto"]) == (CLIENT, "https")
    assert seen["host"] == f"{HOST}:{shop.accord.port}"


def test_a_websocket_handshake_reaches_the_backend(shop: Shop) -> None:
    key = base64.b64encode(bytes(16)).decode()
    headers = ("Connection: Upgrade", "Upgrade: websocket", f"Sec-WebSocket-Key: {key}")

    shop.send("/chat", "--http1.1", *(f"-H{each}" for each in (*headers, "Sec-WebSocket-Version: 13")))

    assert shop.backend.asked["upgrade"] == "websocket"


def test_refused_requests_do_not_reach_the_backend_and_are_logged_with_their_client(shop: Shop) -> None:
    large = b'{"text": "%b"}' % (b"a" * 129 * 1024)

    assert shop.send("/", "-X", "PROPFIND").status == 403
    assert shop.send("/", "-H", "Content-Type: text/plain", body=b"Hello").status == 403
    assert shop.send("/", "-H", "Content-Type: application/json", body=large).status >= 400

    assert shop.backend.requests == 0
    until(lambda: CLIENT in (shop.firewall.directory / "audit.log").read_text(), "the client is logged")


def test_no_path_reaches_the_shop_without_the_firewall(shop: Shop) -> None:
    assert shop.send("/repo.git/", "-X", "PROPFIND").status == 403

    shop.edit("[site.waf]", shop.git_route)
    shop.firewall.kill()

    assert shop.send("/").status == 502
    assert shop.send("/repo.git/info/refs").text == "b"
    assert shop.backend.requests == 0


def test_a_login_covers_all_routes_and_its_user_needs_a_trusted_header(shop: Shop) -> None:
    shop.edit("[site.waf]", shop.git_route)
    (shop.accord.directory / "shop.htpasswd").write_text(f"ada:{PasswordHasher().hash('secret')}\n")
    shop.edit(
        "[site.waf]", 'plugins = { use = "basic_auth", file = "shop.htpasswd", user_header = "X-User" }'
    )

    assert [shop.send(path).status for path in ("/", "/repo.git/")] == [401, 401]
    assert shop.send("/", "--user", "ada:secret").text == "a"
    assert "x-user" not in shop.backend.asked

    shop.edit("[listener.inspected]", 'trusted_headers = "X-User"')

    assert shop.send("/", "--user", "ada:secret", "-H", "X-User: forged").text == "a"
    assert shop.backend.asked["x-user"] == "ada"
