"""Admin API authentication, authorization and handling of hostile input."""

import socket
import string
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from admin.conftest import (
    TOKENS,
    admin_with_tokens,
    author_of,
    bearer,
    read_all,
    send_headers,
    tokens,
    with_admin,
)
from harness.admin_api import APP, FIRST, WAIT_TIMEOUT_S, AdminHarness, AdminResponse
from lb.admin.auth.tokens import Caller, find_token
from lb.admin.framework import connections, middleware
from lb.admin.framework.operation_decorator import (
    FILES,
    OPERATIONS,
    ROLE_PERMISSIONS,
    Permission,
    required_permission,
)
from lb.admin.server import all_operations
from lb.config.sections.admin import ROLES, Token
from lb.registry.commands import BackendFields, PutBackend
from lb.registry.values import Actor
from reference import role_tables

pytestmark = pytest.mark.core

LEASED = f"{APP}/backends/127.0.0.1:9100"
DENIED = {"unauthorized", "insufficient-role"}

# Allowed roles: r = read, g = register, d = deploy, w = write, a = admin, - = any token, * = anyone.
MAY = {
    "GET /": "*",
    "POST /v1/session": "*",
    "POST /v1/login-links": "rwa",
    "GET /v1/session": "-",
    "DELETE /v1/session": "-",
    "GET /livez": "-",
    "GET /readyz": "-",
    "GET /openapi.json": "-",
    "GET /metrics": "rwa",
    "GET /v1/status": "rwa",
    "GET /v1/overview": "rwa",
    "GET /v1/overview/sites": "rwa",
    "GET /v1/traffic": "rwa",
    "GET /v1/changes": "rwa",
    "GET /v1/upstreams": "rwa",
    "GET /v1/upstreams/{upstream}": "rwa",
    "PATCH /v1/upstreams/{upstream}": "wa",
    "DELETE /v1/upstreams/{upstream}": "a",
    "GET /v1/upstreams/{upstream}/backends/{backend}": "rwa",
    "PUT /v1/upstreams/{upstream}/backends/{backend}": "gwa",
    "PATCH /v1/upstreams/{upstream}/backends/{backend}": "wa",
    "DELETE /v1/upstreams/{upstream}/backends/{backend}": "gwa",
    "POST /v1/upstreams/{upstream}/backends/{backend}/renew": "gwa",
    "POST /v1/upstreams/{upstream}/backends/{backend}/override": "wa",
    "GET /v1/agents/{agent}": "gwa",
    "POST /v1/agents/{agent}/renew": "gwa",
    "GET /v1/events": "rwa",
    "GET /v1/cluster": "rwa",
    "GET /v1/confirmation": "-",
    "GET /v1/cluster/ok-to-stop": "rwa",
    "PUT /v1/cluster/members/{name}": "a",
    "DELETE /v1/cluster/members/{name}": "a",
    "POST /v1/cluster/transfer-leader": "a",
    "POST /v1/cluster/bootstrap": "a",
    "POST /v1/cluster/recover": "a",
    "POST /v1/store/migrate": "a",
    "GET /v1/cluster/backup": "a",
    "POST /v1/cluster/restore": "a",
    "GET /v1/certificates/backup": "a",
    "POST /v1/certificates/restore": "a",
    "POST /v1/cluster/bump-revision": "a",
    "POST /v1/cluster/replace-cookie-secret": "a",
    "GET /v1/locks": "rwa",
    "GET /v1/locks/{name}": "rwa",
    "PUT /v1/locks/{name}": "wa",
    "DELETE /v1/locks/{name}": "wa",
    "POST /v1/locks/{name}/break": "a",
    "GET /v1/deploys/{upstream}": "rdwa",
    "POST /v1/deploys/{upstream}": "dwa",
    "POST /v1/deploys/{upstream}/promote": "dwa",
    "POST /v1/deploys/{upstream}/abort": "dwa",
    "GET /v1/splits": "rwa",
    "PATCH /v1/splits": "wa",
    "PUT /v1/splits/{name}": "wa",
    "DELETE /v1/splits/{name}": "wa",
    "PATCH /v1/backends": "wa",
    "GET /v1/removed-backends": "wa",
    "POST /v1/upstreams/{upstream}/reset": "a",
    "PUT /v1/upstreams/{upstream}/primary": "wa",
    "PUT /v1/sites/{name}/maintenance": "wa",
    "DELETE /v1/sites/{name}/maintenance": "wa",
    "GET /v1/hosts": "-",
    "GET /v1/hosts/{host}": "-",
    "PATCH /v1/sites/{name}/hosts": "gwa",
    "PUT /v1/sites/{name}/hosts/{host}": "gwa",
    "DELETE /v1/sites/{name}/hosts/{host}": "gwa",
    "POST /v1/sites/{name}/hosts/{host}/retry": "gwa",
    "GET /v1/clients": "rwa",
    "PUT /v1/clients/{client}/block": "wa",
    "DELETE /v1/clients/{client}/block": "wa",
    "POST /v1/cache/purges": "wa",
    "PURGE /{page}": "wa",
    "GET /v1/rollouts": "rwa",
    "POST /v1/rollouts": "a",
    "GET /v1/rollouts/{id}": "rwa",
    "POST /v1/rollouts/{id}/confirm": "a",
    "POST /v1/rollouts/{id}/rollback": "a",
    "POST /v1/rollouts/{id}/detach": "a",
    "GET /v1/config": "rwa",
    "POST /v1/config/reload": "a",
    "POST /v1/explain": "rwa",
    "GET /v1/requests": "rwa",
    "GET /v1/requests/{id}": "rwa",
    "GET /v1/plugins": "rwa",
    "POST /v1/stop": "a",
    "POST /v1/notify/test": "a",
    "POST /v1/upgrade": "a",
}
LETTERS = {"read": "r", "register": "g", "deploy": "d", "write": "w", "admin": "a"}
ASKED = [(row.method, row.path) for row in all_operations() if row.path != FILES]


def may(role: str, operation: str) -> bool:
    letters = MAY[operation]
    return letters in ("*", "-") or LETTERS[role] in letters


@pytest.fixture
def admin_api(tmp_path: Path) -> Iterator[AdminHarness]:
    with admin_with_tokens(tmp_path) as opened:
        yield opened


@pytest.fixture
def open_admin_api(tmp_path: Path) -> Iterator[AdminHarness]:
    with AdminHarness(tmp_path) as opened:
        yield opened


def lease(admin_api: AdminHarness, key: str = "127.0.0.1:9100") -> None:
    admin_api.propose(PutBackend(upstream="app", by=Actor(), at=1.0, key=key, fields=BackendFields(ttl=15.0)))


# --- Roles ------------------------------------------------------------------------------------


@pytest.mark.parametrize("page", role_tables.PAGES)
def test_documented_role_tables_are_up_to_date(page: str) -> None:
    text = (role_tables.ROOT / page).read_text()

    assert role_tables.TABLE.search(text)
    assert role_tables.regenerate(text) == text, "`make docs` writes it"


def test_api_reference_names_the_least_role_of_an_operation() -> None:
    table = role_tables.operations()

    assert "| `POST /v1/session` | none |" in table
    assert "| `GET /livez` | any |" in table
    assert "| `GET /v1/deploys/{upstream}` | `read`, `deploy` |" in table
    assert "| `PUT /v1/sites/{name}/hosts/{host}` | `register` |" in table
    assert "| `PATCH /v1/splits` | `write` |" in table
    assert "| `POST /v1/stop` | `admin` |" in table


def test_every_operation_is_in_the_permission_table() -> None:
    """A new operation fails here until its permissions are confirmed in the table."""
    assert {f"{method} {path}" for method, path in ASKED} == MAY.keys()


def test_server_routes_exactly_the_declared_operations(admin_api: AdminHarness) -> None:
    server = admin_api.admin
    served = {
        (route.method, resource.canonical)
        for resource in server._app.router.resources()
        for route in resource
        if route.method != "HEAD"
    }

    assert served == OPERATIONS.keys()


@pytest.mark.parametrize(("method", "path"), ASKED)
def test_role_permissions_match_the_table(method: str, path: str) -> None:
    need = OPERATIONS[method, path].permission

    for role in ROLES:
        assert (need in ROLE_PERMISSIONS[role]) is may(role, f"{method} {path}")


def test_undeclared_handler_requires_the_admin_role() -> None:
    assert required_permission(concrete) is Permission.ADMIN
    assert ROLE_PERMISSIONS["admin"] == frozenset(Permission)


def concrete(path: str) -> str:
    names = {"upstream": "app", "backend": "127.0.0.1:9100", "name": "x", "id": "1", "agent": "x"}
    for name, text in (*names.items(), ("host", "a.example")):
        path = path.replace(f"{{{name}}}", text)
    return path


@pytest.mark.parametrize(("method", "path"), ASKED)
def test_server_enforces_the_permission_table(admin_api: AdminHarness, method: str, path: str) -> None:
    lease(admin_api)
    config = admin_api.instance.config
    body = {"ttl": "15s"} if method == "PUT" else {} if method in ("POST", "PATCH") else None
    allowed = {}
    for role in ROLES:
        admin_api.instance.config = config  # An earlier reload may have applied another config.
        status, code = send_headers(admin_api, method, concrete(path), body, bearer(role))
        if path.endswith("/session"):
            code = ""  # A session request is authenticated by the token in its body.
        allowed[role] = status < 400 or code not in DENIED
    admin_api.instance.config = config
    status, _ = send_headers(admin_api, method, concrete(path), body, {})

    assert allowed == {role: may(role, f"{method} {path}") for role in ROLES}
    is_open = MAY[f"{method} {path}"] == "*" or path in ("/livez", "/readyz")
    assert (status == 401) is (not is_open or path == "/v1/session")


# --- Authentication ---------------------------------------------------------------------------


def test_missing_token_is_401_with_a_hint(admin_api: AdminHarness) -> None:
    response = admin_api.get("/v1/status")

    assert (response.status, response.code) == (401, "unauthorized")
    assert response.headers["WWW-Authenticate"].startswith("Bearer")
    assert "LB_TOKEN" in response.plain["hint"]


@pytest.mark.parametrize(
    "header", ["", "Bearer", "Bearer ", "Basic YTpi", "Bearer x", f"Bearer {TOKENS['admin']}x", "Bearer é"]
)
def test_a_wrong_token_is_401(admin_api: AdminHarness, header: str) -> None:
    response = admin_api.get("/v1/status", Authorization=header)

    assert (response.status, response.code) == (401, "unauthorized")
    assert TOKENS["admin"] not in response.body.decode()


def test_unauthenticated_callers_cannot_tell_what_exists(admin_api: AdminHarness) -> None:
    assert admin_api.get("/v1/nothing").status == 401
    assert admin_api.ask("POST", "/v1/status", {}).status == 401
    assert admin_api.get("/v1/nothing", **bearer("read")).status == 404
    assert admin_api.ask("POST", "/v1/status", {}, **bearer("read")).status == 405


def test_dashboard_assets_need_no_token(admin_api: AdminHarness) -> None:
    assert admin_api.get("/").status == 200
    assert admin_api.get("/app.js").status == 200
    assert admin_api.get("/no-such-file").status == 404


def test_operation_outside_the_role_is_403(admin_api: AdminHarness) -> None:
    response = admin_api.ask("PATCH", FIRST, {"weight": 2}, **bearer("read"))

    assert (response.status, response.code) == (403, "insufficient-role")
    assert "read" in response.plain["detail"]
    assert admin_api.instance.store.registry.upstreams["app"].backends["127.0.0.1:9001"].weight == 1


def test_without_tokens_local_callers_have_full_access(open_admin_api: AdminHarness) -> None:
    assert open_admin_api.ask("PATCH", FIRST, {"weight": 2}).status == 200
    assert open_admin_api.get("/v1/status", Authorization="Bearer whatever").status == 200


def test_pending_address_change_does_not_open_the_old_listener(open_admin_api: AdminHarness) -> None:
    """The new config has a loopback address and no tokens, but the old address is still bound."""
    open_admin_api.instance.config = with_admin(open_admin_api.instance.config, address="0.0.0.0:9900")

    assert open_admin_api.get("/v1/status").status == 401


def test_unix_socket_has_full_access_unless_a_token_is_sent(tmp_path: Path) -> None:
    with AdminHarness(tmp_path, unix=True) as admin_api:
        admin_api.instance.config = with_admin(admin_api.instance.config, tokens=tokens())

        assert admin_api.ask("PATCH", FIRST, {"weight": 2}).status == 200
        assert author_of(admin_api)["token"] == ""
        assert admin_api.ask("PATCH", FIRST, {"weight": 3}, **bearer("write")).status == 200
        assert author_of(admin_api)["token"] == "write"
        assert admin_api.ask("PATCH", FIRST, {"weight": 4}, **bearer("read")).status == 403
        for wrong in ("Bearer old", "Bearer ", "Bearer", "Basic b3Bz", ""):
            assert admin_api.ask("PATCH", FIRST, {"weight": 4}, Authorization=wrong).status == 401, wrong
        assert admin_api.ask("POST", "/v1/session", {"token": "old"}).status == 401


def test_token_name_is_recorded_in_the_change(admin_api: AdminHarness) -> None:
    admin_api.ask("PATCH", f"{FIRST}?note=why", {"weight": 2}, **bearer("write"))

    assert author_of(admin_api) == {"token": "write", "member": "a", "source": "api", "note": "why"}


def test_new_tokens_apply_from_the_next_request(admin_api: AdminHarness) -> None:
    admin_api.instance.config = with_admin(
        admin_api.instance.config, tokens=[Token(name="new", token="another-token", role="read")]
    )

    assert admin_api.get("/v1/status", **bearer("admin")).status == 401
    assert admin_api.get("/v1/status", Authorization="Bearer another-token").status == 200


def test_probe_address_needs_no_token_and_exposes_little(admin_api: AdminHarness) -> None:
    assert admin_api.ask("GET", "/livez", port=admin_api.probe_port).status == 200
    assert admin_api.ask("GET", "/metrics", port=admin_api.probe_port).status == 200
    assert admin_api.ask("GET", "/v1/status", port=admin_api.probe_port).status == 404


def test_token_is_stored_only_as_a_digest() -> None:
    token = Token(name="x", token="very-secret-indeed", role="admin")

    assert token.token.startswith("sha256:")
    assert "very-secret-indeed" not in repr(token)
    assert "sha256:" not in repr(token)
    assert find_token([token], "very-secret-indeed") is token
    assert find_token([token], token.token) is None
    assert find_token([token], "x" * 10_000_000) is None


# --- Register tokens --------------------------------------------------------------------------


def test_register_token_is_limited_to_leases_in_its_upstreams(admin_api: AdminHarness) -> None:
    mine = bearer("register")

    created = admin_api.ask("PUT", LEASED, {"ttl": "15s"}, **mine)
    again = admin_api.ask("PUT", LEASED, {"ttl": "15s", "weight": 2}, **mine)
    renewed = admin_api.ask("POST", f"{LEASED}/renew", **mine)
    removed = admin_api.ask("DELETE", LEASED, **mine)

    assert [each.status for each in (created, again, renewed, removed)] == [201, 200, 200, 200]


@pytest.mark.parametrize(
    ("method", "path", "body", "words"),
    [
        ("PUT", LEASED, {"weight": 2}, "must set a ttl"),
        ("PUT", LEASED, None, "must set a ttl"),
        ("PUT", FIRST, {"ttl": "15s"}, "no lease"),
        ("DELETE", FIRST, None, "no lease"),
        ("POST", f"{FIRST}/renew", None, "no lease"),
        ("DELETE", f"{LEASED}?force=true", None, "force"),
        ("PUT", "/v1/upstreams/images/backends/127.0.0.1:9100", {"ttl": "15s"}, "images"),
        ("PUT", "/v1/upstreams/none/backends/127.0.0.1:9100", {"ttl": "15s"}, "none"),
        ("PATCH", LEASED, {"weight": 2}, "role register"),
        ("GET", LEASED, None, "role register"),
    ],
)
def test_register_token_is_denied_other_operations(
    admin_api: AdminHarness, method: str, path: str, body: object, words: str
) -> None:
    lease(admin_api)
    before = admin_api.instance.store.registry

    response = admin_api.ask(method, path, body, **bearer("register"))

    assert (response.status, response.code) == (403, "insufficient-role")
    assert words in response.plain["detail"]
    assert admin_api.instance.store.registry is before


@pytest.mark.parametrize(
    ("method", "path"),
    [("GET", "/v1/deploys/images"), ("POST", "/v1/deploys/images"), ("POST", "/v1/deploys/app?force=true")],
)
def test_deploy_token_is_denied_other_upstreams_and_force(
    admin_api: AdminHarness, method: str, path: str
) -> None:
    body = {"addresses": ["10.0.0.9:80"]} if method == "POST" else None

    response = admin_api.ask(method, path, body, **bearer("deploy"))

    assert (response.status, response.code) == (403, "insufficient-role")


def test_another_spelling_of_an_address_is_the_same_backend(admin_api: AdminHarness) -> None:
    for spelling in ("127.0.0.1:09001", "127.0.0.1%3A9001"):
        path = f"{APP}/backends/{spelling}"
        response = admin_api.ask("PUT", path, {"ttl": "15s"}, **bearer("register"))
        assert response.status in (400, 403)
    assert admin_api.instance.store.registry.upstreams["app"].backends["127.0.0.1:9001"].ttl is None


# --- Hostile input ----------------------------------------------------------------------------

hostile = settings(max_examples=40, suppress_health_check=[HealthCheck.function_scoped_fixture])
WRITES = [(method, path) for method, path in ASKED if method != "GET"]
printable = st.text(string.printable.replace("\r", "").replace("\n", ""), max_size=40)
plain = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | printable,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(printable, inner, max_size=3),
    max_leaves=8,
)
FIELDS = ["address", "weight", "state", "ttl", "labels", "backup", "name", "backends", "method"]


def sound(response: AdminResponse) -> bool:
    """Whether a response is a success or a well-formed problem that is not an internal error."""
    if response.status < 400:
        return True
    return response.status != 500 and bool(response.code)


@hostile
@given(
    operation=st.sampled_from(WRITES),
    body=plain | st.dictionaries(st.sampled_from(FIELDS), plain, max_size=4),
)
def test_any_json_gets_a_valid_response(
    admin_api: AdminHarness, operation: tuple[str, str], body: object
) -> None:
    method, path = operation
    assert sound(admin_api.ask(method, concrete(path), body, **bearer("admin")))


@hostile
@given(operation=st.sampled_from(WRITES), data=st.binary(min_size=1, max_size=200))
def test_any_bytes_get_a_valid_response(
    admin_api: AdminHarness, operation: tuple[str, str], data: bytes
) -> None:
    method, path = operation
    response = admin_api.ask(
        method, concrete(path), data=data, Content_Type="application/json", **bearer("admin")
    )
    assert sound(response)


@hostile
@given(segment=st.text(min_size=1, max_size=60), query=printable)
def test_any_path_gets_a_valid_response(admin_api: AdminHarness, segment: str, query: str) -> None:
    quoted = "".join(f"%{byte:02X}" for byte in segment.encode("utf-8", "surrogatepass"))
    query = "".join(f"%{byte:02X}" for byte in query.encode())
    for method in ("GET", "PUT", "DELETE"):
        path = f"{APP}/backends/{quoted}?note={query}"
        assert sound(admin_api.ask(method, path, **bearer("admin")))


@hostile
@given(header=st.binary(max_size=60))
def test_any_authorization_is_401_or_400(admin_api: AdminHarness, header: bytes) -> None:
    clean = header.translate(None, b"\r\n\0")
    with socket.create_connection(("127.0.0.1", admin_api.port), WAIT_TIMEOUT_S) as sock:
        sock.sendall(
            b"GET /v1/status HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n"
            b"Authorization: Bearer " + clean + b"\r\n\r\n"
        )
        status = int(read_all(sock).split(b" ", 2)[1])
    assert status in (400, 401, 429)


def test_a_body_that_is_too_large_is_413(admin_api: AdminHarness) -> None:
    response = admin_api.ask(
        "PUT",
        LEASED,
        data=b" " * (middleware.BODY_BYTES_MAX + 1),
        Content_Type="application/json",
        **bearer("register"),
    )

    assert (response.status, response.code) == (413, "too-large")


def test_a_body_that_is_too_slow_is_408(admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(middleware, "BODY_TIMEOUT_S", 0.2)
    monkeypatch.setattr(connections, "LINGER_S", 0.0)
    head = (
        f"PUT {LEASED} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\n"
        f"Content-Length: 100\r\nAuthorization: Bearer {TOKENS['register']}\r\n\r\n{{"
    )
    with socket.create_connection(("127.0.0.1", admin_api.port), WAIT_TIMEOUT_S) as sock:
        sock.sendall(head.encode())
        assert sock.recv(65536).startswith(b"HTTP/1.1 408 ")
        read_all(sock)


@pytest.mark.parametrize(
    ("headers", "status", "code"),
    [
        ({"Content_Type": "text/plain"}, 415, "not-json"),
        ({"Content_Type": "multipart/form-data"}, 415, "not-json"),
        ({"Host": "evil.example"}, 403, "host-not-allowed"),
        ({"Host": "127.0.0.1.evil.example"}, 403, "host-not-allowed"),
        ({"Origin": "http://evil.example"}, 403, "origin-not-allowed"),
        ({"Origin": "null"}, 403, "origin-not-allowed"),
    ],
)
def test_forged_browser_requests_are_rejected(
    admin_api: AdminHarness, headers: dict[str, Any], status: int, code: str
) -> None:
    """This holds even with a valid token, because a page may have obtained a session."""
    named = {"Content_Type": "application/json", **headers, **bearer("admin")}

    response = admin_api.ask("PATCH", FIRST, data=b'{"weight": 9}', **named)

    assert (response.status, response.code) == (status, code)
    assert admin_api.instance.store.registry.upstreams["app"].backends["127.0.0.1:9001"].weight == 1


def test_unauthenticated_body_is_not_read(admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """401 is sent first, so that a caller without a token cannot exhaust memory."""
    monkeypatch.setattr(connections, "LINGER_S", 0.0)
    head = (
        f"PUT {LEASED} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\n"
        "Content-Length: 1000000\r\n\r\n"
    )
    with socket.create_connection(("127.0.0.1", admin_api.port), WAIT_TIMEOUT_S) as sock:
        sock.sendall(head.encode())
        assert sock.recv(65536).startswith(b"HTTP/1.1 401 ")
        read_all(sock)


# --- Caller identity --------------------------------------------------------------------------


def test_caller_is_identified() -> None:
    assert Caller("admin").name == ""
    assert Caller("admin", "ops").name == "ops"
    assert Caller("admin", "", "CN=alice").name == "CN=alice"
    assert Caller("admin", "ops", "CN=alice").name == "ops (CN=alice)"
