"""A CDN must not store a response that only some visitors may see."""

import base64
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection, HTTPMessage
from pathlib import Path

import bcrypt
import jwt
import pytest

from e2e.conftest import Shared
from harness.daemons.daemon import WAIT_TIMEOUT_S
from harness.sso import stand_in

CDN, VISITOR = "127.0.0.1", "127.0.0.9"
HASH = bcrypt.hashpw(b"pw", bcrypt.gensalt(4)).decode()
LOGIN = f'{{ use = "basic_auth", users.ann = "{HASH}" }}'
CREDENTIALS = {"Authorization": "Basic " + base64.b64encode(b"ann:pw").decode()}
SECRET = "0123456789abcdef" * 4
PUBLIC = "public, max-age=60, s-maxage=600"


@pytest.fixture(scope="module")
def app() -> Iterator[str]:
    headers = [("Cache-Control", PUBLIC), ("CDN-Cache-Control", "public, max-age=600")]
    with stand_in(lambda _: (200, [*headers, ("Content-Type", "text/css")], b"a" * 2000)) as address:
        yield address


@pytest.fixture
def port(shared: Shared, app: str, tmp_path: Path) -> int:
    (tmp_path / "a.css").write_text("a")
    return shared(f"""
        [listener.web]
        address = "127.0.0.1:{{port}}"
        trusted_proxies = "{CDN}"
        [site.wiki]
        host = "*"
        tls = false
        backends = "{app}"
        [site.wiki.route]
        login = {{ path = "/login/", plugins = {LOGIN} }}
        cached = {{ path = "/cached/", cache = true, plugins = [{LOGIN}, "compress"] }}
        files = {{ path = "/files/", files = "{tmp_path}", plugins = {LOGIN} }}
        fixed = {{ path = "/fixed/", respond = {{ status = 200, body = "a" }}, plugins = {LOGIN} }}
        office = {{ path = "/office/", plugins = {{ use = "ip_filter", allow = "192.0.2.7" }} }}
        session = {{ path = "/session/", plugins = {{ use = "forward_auth", url = "http://{app}/verify" }} }}
        token = {{ path = "/token/", plugins = {{ use = "jwt", algorithms = "HS256", secret = "{SECRET}" }} }}
        blocks = {{ path = "/blocks/", plugins = {{ use = "ip_filter", deny = "192.0.2.8" }} }}
    """).port


def fetch(port: int, path: str, headers: dict[str, str], source: str = CDN) -> tuple[int, HTTPMessage]:
    with closing(HTTPConnection("127.0.0.1", port, WAIT_TIMEOUT_S, (source, 0))) as connection:
        sent = {"X-Forwarded-For": "192.0.2.7", "Accept-Encoding": "gzip", **headers}
        connection.request("GET", path, headers=sent)
        response = connection.getresponse()
        response.read()
        return response.status, response.headers


def test_a_cdn_may_not_store_a_protected_response(port: int) -> None:
    expected = dict.fromkeys(("/login/", "/cached/", "/office/"), "private, max-age=60")
    expected |= dict.fromkeys(("/files/a.css", "/fixed/"), "private")
    for path in [*expected] * 2:
        status, headers = fetch(port, path, CREDENTIALS)

        assert (status, headers.get_all("Cache-Control")) == (200, [expected[path]]), path
        assert "CDN-Cache-Control" not in headers
    assert "; hit" in fetch(port, "/cached/", CREDENTIALS)[1]["Cache-Status"]
    status, headers = fetch(port, "/files/a.css", CREDENTIALS | {"If-None-Match": "*"})
    assert (status, headers.get_all("Cache-Control")) == (304, None)
    status, headers = fetch(port, "/login/", {})
    assert (status, headers.get_all("Cache-Control")) == (401, ["no-store"])


def test_public_routes_and_direct_clients_keep_their_cache_headers(port: int) -> None:
    for path, source in (("/", CDN), ("/blocks/", CDN), ("/login/", VISITOR)):
        assert fetch(port, path, CREDENTIALS, source)[1].get_all("Cache-Control") == [PUBLIC], path


def test_an_unlisted_cdn_may_not_store_what_a_session_protects(port: int) -> None:
    token = jwt.encode({"sub": "ann", "exp": 2**32}, jwt.Key.load(SECRET, "HS256"), "HS256")
    for path, sent in (("/session/", {"Cookie": "id=1"}), ("/token/", {"Authorization": f"Bearer {token}"})):
        status, headers = fetch(port, path, sent, VISITOR)

        assert (status, headers.get_all("Cache-Control")) == (200, ["private, max-age=60"]), path


def test_a_cache_that_sends_a_proxy_header_may_not_store_it_either(shared: Shared, app: str) -> None:
    port = shared(f"""
        [listener.web]
        address = "127.0.0.1:{{port}}"
        trusted_proxies = "{CDN}"
        proxy_protocol = true
        [site.wiki]
        host = "*"
        tls = false
        backends = "{app}"
        route.office = {{ path = "/office/", plugins = {{ use = "ip_filter", allow = "192.0.2.7" }} }}
    """).port
    for path, expected in (("/office/", "private, max-age=60"), ("/", PUBLIC)):
        with closing(HTTPConnection("127.0.0.1", port, WAIT_TIMEOUT_S)) as connection:
            connection.send(b"PROXY TCP4 192.0.2.7 127.0.0.1 4711 80\r\n")
            connection.request("GET", path)
            response = connection.getresponse()
            response.read()

        assert (response.status, response.headers.get_all("Cache-Control")) == (200, [expected]), path
