"""What other local users can do by default, and login links for the dashboard."""

import logging
import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from admin.conftest import Clock, author_of, bearer, send_headers, tokens, with_admin
from harness.admin_api import FIRST, AdminHarness, AdminResponse
from harness.daemons.daemon import ask
from lb.admin.auth.sessions import KEY_HEADER, LINK_TTL_S, PER_TOKEN_MAX, Grants, LocalOperator
from lb.admin.auth.tokens import INVALID_TOKENS_MAX
from lb.admin.framework.operation_decorator import FILES
from lb.admin.server import all_operations

pytestmark = pytest.mark.core

OPEN_TO_ALL = {"GET /", "GET /livez", "GET /readyz", "GET /metrics"}
LINKS = "/v1/login-links"


@pytest.fixture
def admin_api(tmp_path: Path) -> Iterator[AdminHarness]:
    """An admin API whose config has no [admin]."""
    with AdminHarness(tmp_path, trust_local_users=False) as opened:
        yield opened


@pytest.fixture
def unix_path(admin_api: AdminHarness, tmp_path: Path) -> str:
    """The path of a Unix socket on which the same admin API is served."""
    sock, path = socket.socket(socket.AF_UNIX), str(tmp_path / "s")
    sock.bind(path)
    admin_api.run(admin_api.admin.listen(sock))
    return path


def configure(admin_api: AdminHarness, **keys: Any) -> None:
    admin_api.instance.config = with_admin(admin_api.instance.config, **keys)


def redeem(admin_api: AdminHarness, code: str, **headers: Any) -> AdminResponse:
    return admin_api.ask("POST", "/v1/session", {"code": code}, **headers)


def session_from(response: AdminResponse) -> dict[str, Any]:
    return {"Cookie": response.headers["Set-Cookie"].partition(";")[0], KEY_HEADER: response.plain["key"]}


def local_code(unix_path: str) -> str:
    return str(ask(unix_path, LINKS, "POST").json()["code"])


def test_other_local_users_get_only_probes_and_metrics(admin_api: AdminHarness) -> None:
    statuses = {
        str(op): send_headers(admin_api, op.method, op.path.replace("{", "").replace("}", ""), None, {})[0]
        for op in all_operations()
        if op.path != FILES
    }

    assert {name: status for name, status in statuses.items() if status != 401} == dict.fromkeys(
        OPEN_TO_ALL, 200
    )
    assert admin_api.ask("PURGE", "/metrics").status == 401
    assert admin_api.get("/metrics", Via="1.1 proxy").status == 401


@pytest.mark.parametrize("path", ["/livez", "/readyz"])
def test_tokens_leave_the_probes_open_on_loopback(admin_api: AdminHarness, path: str) -> None:
    configure(admin_api, tokens=tokens())

    assert admin_api.get(path).status == 200
    assert admin_api.get(path, Via="1.1 proxy").status == 401
    assert "admin.probe_address" in admin_api.get("/metrics").plain["hint"]
    configure(admin_api, address="0.0.0.0:9900")
    assert admin_api.get(path).status == 401


@pytest.mark.parametrize("headers", [{}, {"Authorization": "Bearer left-over"}])
def test_refusal_names_every_way_in(admin_api: AdminHarness, headers: dict[str, Any]) -> None:
    refused = admin_api.get("/v1/status", **headers)

    assert refused.code == "unauthorized"
    for way in ("admin.trust_local_users = true", "admin.tokens", "as root", "`lb dashboard`"):
        assert way in refused.plain["hint"]


def test_setting_opens_the_api_and_removing_it_ends_event_streams(admin_api: AdminHarness) -> None:
    configure(admin_api, trust_local_users=True)
    assert admin_api.ask("PATCH", FIRST, {"weight": 2}).status == 200
    assert admin_api.ask("POST", LINKS).plain["code"] is None
    with closing(socket.create_connection(("127.0.0.1", admin_api.port), 60)) as client:
        client.sendall(b"GET /v1/events HTTP/1.0\r\nHost: localhost\r\n\r\n")
        assert b" 200 " in client.recv(64)

        configure(admin_api, trust_local_users=False)

        with client.makefile("rb") as stream:
            assert b"unauthorized" in stream.read()


def test_link_opens_one_session_on_any_port(
    admin_api: AdminHarness, unix_path: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    tunnel: dict[str, Any] = {"Host": "localhost:8000", "Origin": "http://localhost:8000"}
    code = local_code(unix_path)

    session = session_from(redeem(admin_api, code, **tunnel))

    assert admin_api.ask("PATCH", FIRST, {"weight": 2}, **session, **tunnel).status == 200
    assert admin_api.get("/v1/status", Cookie=session["Cookie"], **tunnel).status == 401
    assert redeem(admin_api, code).status == 401
    assert code not in caplog.text


def test_session_of_a_link_gets_neither_secrets_nor_further_links(
    admin_api: AdminHarness, unix_path: str
) -> None:
    session = session_from(redeem(admin_api, local_code(unix_path)))
    proxied = {**session, "Host": f"127.0.0.1:{admin_api.port}", "Via": "1.1 proxy"}

    assert admin_api.ask("POST", LINKS, **session).status == 403
    assert admin_api.get("/v1/cluster/backup", **session).status == 403
    assert ask(unix_path, "/v1/cluster/backup", fields=proxied).status == 403


def test_private_keys_need_a_direct_connection_to_the_local_socket(
    admin_api: AdminHarness, tmp_path: Path
) -> None:
    """A link from that socket carries its user's name, but not the right to read the keys."""
    sock, path = socket.socket(socket.AF_UNIX), str(tmp_path / "local-admin.sock")
    sock.bind(path)
    admin_api.run(admin_api.admin.listen(sock))
    configure(admin_api, tokens=tokens())
    session = session_from(redeem(admin_api, local_code(path)))
    proxied = {"Host": f"127.0.0.1:{admin_api.port}", "Via": "1.1 proxy"}
    backup = "/v1/certificates/backup"

    assert ask(path, backup).status == 200
    assert admin_api.get(backup, **session).status == 403
    assert admin_api.ask("POST", "/v1/certificates/restore", {"files": {}}, **session).status == 403
    for credentials in (session, bearer("admin")):
        assert ask(path, backup, fields={**credentials, **proxied}).status == 403


def test_link_has_the_authority_of_its_token(admin_api: AdminHarness, unix_path: str) -> None:
    configure(admin_api, tokens=tokens())
    read = ask(unix_path, LINKS, "POST", fields=bearer("read")).json()["code"]
    write, unused = (admin_api.ask("POST", LINKS, **bearer("write")).plain["code"] for _ in range(2))
    reader, writer = (session_from(redeem(admin_api, code)) for code in (read, write))

    assert admin_api.ask("PATCH", FIRST, {"weight": 2}, **reader).status == 403
    assert admin_api.ask("PATCH", FIRST, {"weight": 2}, **writer).status == 200
    assert author_of(admin_api)["token"] == "write"
    configure(admin_api, tokens=[each for each in tokens() if each.name != "write"])
    assert admin_api.get("/v1/status", **writer).status == 401
    assert redeem(admin_api, unused).status == 401


def test_nothing_but_a_link_is_a_code(admin_api: AdminHarness, unix_path: str) -> None:
    code = local_code(unix_path)
    cookie = session_from(redeem(admin_api, local_code(unix_path)))["Cookie"]

    assert redeem(admin_api, cookie.partition("=")[2]).status == 401
    assert admin_api.get("/v1/session", Cookie=f"{cookie.partition('=')[0]}={code}").status == 401
    assert admin_api.get("/v1/status", Authorization=f"Bearer {code}").status == 401


def test_other_sites_and_users_cannot_use_up_a_link(admin_api: AdminHarness, unix_path: str) -> None:
    code = local_code(unix_path)
    for guess in range(INVALID_TOKENS_MAX):
        admin_api.get("/v1/status", Authorization=f"Bearer guess-{guess}")

    assert redeem(admin_api, code, Origin="http://127.0.0.1:1").code == "origin-not-allowed"
    assert redeem(admin_api, code, Host="rebound.example").code == "host-not-allowed"
    assert redeem(admin_api, code).status == 200


def test_links_expire_and_are_limited_per_holder() -> None:
    clock = Clock()
    links, root = Grants(clock, LINK_TTL_S), LocalOperator("root")
    code = links.open(root)
    for _ in range(2 * PER_TOKEN_MAX):
        links.open(tokens()[0])

    assert len(links) == PER_TOKEN_MAX + 1
    assert links.lookup(code, []) == root
    clock.now += LINK_TTL_S
    assert links.lookup(code, []) is None


@pytest.mark.parametrize(
    ("keys", "url"),
    [
        ({}, "http://127.0.0.1:9900/"),
        ({"address": "[::1]:99"}, "http://[::1]:99/"),
        ({"address": ":99", "tls": True}, "https://127.0.0.1:99/"),
        ({"address": ":99", "tls": True, "hosts": ["*.a.example", "b.example"]}, "https://b.example:99/"),
        ({"address": "unix:/run/a.sock"}, None),
    ],
)
def test_link_names_the_dashboard(
    admin_api: AdminHarness, unix_path: str, keys: dict[str, Any], url: str | None
) -> None:
    configure(admin_api, **keys)

    assert ask(unix_path, LINKS, "POST").json()["url"] == url
