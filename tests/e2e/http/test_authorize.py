"""One login for a site and a rule for a route, with each authentication plugin, in a running daemon."""

import base64
import uuid
from collections.abc import Iterator
from pathlib import Path

import bcrypt
import pytest
from plugins.jwt_harness import SECRET, secret_token

from e2e.conftest import Shared
from harness.daemons.daemon import until
from harness.sso import Answer, Browser, Call, Provider, echo_headers, running_provider, stand_in

pytestmark = pytest.mark.core

OFFICE, STRANGER = "127.0.0.5", "127.0.0.9"
HASH = bcrypt.hashpw(b"pw", bcrypt.gensalt(4)).decode()
MANY_GROUPS = [str(uuid.uuid5(uuid.NAMESPACE_DNS, str(number))) for number in range(400)]
ADMINS = 'allow.groups = "admins"'
JWT = f'use = "jwt", algorithms = "HS256", secret = "{SECRET}", claims.sub = "x-user"'


@pytest.fixture(scope="module")
def app() -> Iterator[str]:
    with stand_in(echo_headers) as address:
        yield address


@pytest.fixture
def provider() -> Iterator[Provider]:
    with running_provider() as made:
        yield made


@pytest.fixture(scope="module")
def service() -> Iterator[str]:
    """A service for `forward_auth`, which takes "USER GROUPS" from the Authorization header."""

    def answer(call: Call) -> Answer:
        user, _, groups = call.headers.get("Authorization", "").partition(" ")
        if call.headers["X-Forwarded-Uri"] == "/admin/a%2Fb":
            groups = ""
        return (200, [("Remote-User", user), ("Remote-Groups", groups)], b"") if user else (401, [], b"")

    with stand_in(answer) as address:
        yield f'use = "forward_auth", url = "http://{address}/", backend_headers = "remote-user"'


def wiki(app: str, login: str, rule: str = ADMINS, more: str = "") -> str:
    return f"""
        [listener.web]
        address = "127.0.0.1:{{port}}"
        [site.wiki]
        host = "wiki.example.com"
        tls = false
        backends = "{app}"
        plugins = {{ {login} }}
        {more}
        route.admin = {{ path = "/admin/", plugins = {{ use = "authorize", {rule} }} }}
    """


def oidc(provider: Provider, more: str = 'allow.groups = "staff"') -> str:
    if "allow" not in more:
        more += ", allow_any_account = true"
    return f'use = "oidc", issuer = "{provider.url}", client_id = "wiki", cookie_secret = "{SECRET}", {more}'


def basic(user: str) -> dict[str, str]:
    return {"Authorization": "Basic " + base64.b64encode(f"{user}:pw".encode()).decode()}


def bearer(**claims: object) -> dict[str, str]:
    return {"Authorization": f"Bearer {secret_token(claims)}"}


def test_one_login_serves_the_site_and_its_stricter_route(
    shared: Shared, app: str, provider: Provider
) -> None:
    daemon = shared(wiki(app, oidc(provider), more="cache = true"))
    admin, staff, guest = (Browser(daemon.port) for _ in range(3))

    provider.claims = {"groups": ["staff", "admins"]}
    assert [admin.open("/").status, admin.get("/admin/x").status] == [200, 200]
    provider.claims = {"groups": ["admins"]}
    assert [guest.open("/").status, guest.open("/admin/x").status] == [403, 403]
    provider.claims = {"groups": ["staff"], "preferred_username": "<bob>"}
    assert staff.open("/").status == 200
    denial = staff.get("/admin/x")

    assert (denial.status, provider.logins) == (403, 3)
    assert "&lt;bob&gt;" in denial.text
    assert 'href="/-/logout"' in denial.text
    until(lambda: "'<bob>': allow.groups is not met" in daemon.log(), "the log line")
    for path in ("/ADMIN/x", "/x/../admin/x", "/admin;a/x", "/admin%2Fx", "/%61dmin/x"):
        assert staff.get(path).status in (400, 403), path
    admin.get("/-/logout")
    assert admin.get("/admin/x").status == 302


@pytest.mark.parametrize("more", ['allow.groups = "*"', 'claims.groups = "x-groups"'])
def test_a_user_with_400_groups_can_log_in(shared: Shared, app: str, provider: Provider, more: str) -> None:
    browser = Browser(shared(wiki(app, oidc(provider, more))).port)
    provider.claims = {"groups": [*MANY_GROUPS, "admins"]}

    seen = browser.open("/admin/").json()

    assert "cookie" not in seen
    assert seen.get("x-groups") == (",".join(provider.claims["groups"]) if "claims" in more else None)
    browser.get("/-/logout")
    assert not any("session" in name for name in browser.cookies)


def test_a_changed_rule_applies_to_existing_sessions(shared: Shared, app: str, provider: Provider) -> None:
    provider.claims = {"groups": ["staff", "admins"], "realm_access": {"roles": ["editor"]}}
    browser = Browser(shared(wiki(app, oidc(provider))).port)
    assert browser.open("/admin/").status == 200

    shared(wiki(app, oidc(provider), 'allow.realm_access.roles = "editor"'))
    assert (browser.get("/").status, provider.logins) == (200, 1)
    assert (browser.open("/admin/").status, provider.logins) == (200, 2)

    shared(wiki(app, oidc(provider), 'allow.groups = "owners"'))
    assert [browser.open("/admin/").status for _ in range(2)] == [403, 403]
    assert provider.logins == 3


def test_the_log_names_an_unverified_address(shared: Shared, app: str, provider: Provider) -> None:
    daemon = shared(wiki(app, oidc(provider, 'allow.email = "*@example.com"')))
    provider.claims = {"email": "a@example.com", "email_verified": False}

    assert Browser(daemon.port).open("/").status == 403
    until(lambda: "has not verified the email address" in daemon.log(), "the log line")


@pytest.mark.parametrize("plugin", ["basic_auth", "jwt", "forward_auth", "oidc"])
def test_an_exempt_client_has_no_identity_and_must_log_in_for_a_rule(
    shared: Shared, app: str, provider: Provider, service: str, plugin: str
) -> None:
    users = f'use = "basic_auth", users.ann = "{HASH}", users.bob = "{HASH}", user_header = "x-user"'
    login, rule, ann, bob = {
        "basic_auth": (users, 'allow.user = "ann"', basic("ann"), basic("bob")),
        "jwt": (JWT, ADMINS, bearer(groups=[*MANY_GROUPS, "admins"]), bearer(groups=["staff"])),
        "forward_auth": (
            service.replace("remote-user", "x-user"),
            'allow.Remote-Groups = "admins"',
            {"Authorization": "ann staff, admins"},
            {"Authorization": "bob staff"},
        ),
        "oidc": (oidc(provider, 'claims.sub = "x-user", allow.groups = "admins"'), ADMINS, {}, {}),
    }[plugin]
    login += f', exempt = "{OFFICE}"'
    port = shared(wiki(app, login, rule)).port
    office, challenge = Browser(port, OFFICE), 302 if plugin == "oidc" else 401

    assert "x-user" not in office.get("/", {"X-User": "ann", **ann}).json()
    assert Browser(port, STRANGER).get("/").status == challenge
    assert office.get("/admin/").status == challenge
    if plugin == "oidc":
        provider.claims = {"groups": ["admins"]}
        assert office.open("/admin/").json()["x-user"] == "u1"
        assert office.get("/").json().keys().isdisjoint({"x-user", "cookie"})
    else:
        assert [office.get("/admin/", each).status for each in (ann, bob)] == [200, 403]

    shared(wiki(app, login, f'{rule}, exempt = "127.0.0.0/24"'))
    assert Browser(port, OFFICE).get("/admin/").status == 200
    assert Browser(port, STRANGER).get("/admin/").status == challenge


def test_a_client_with_an_unknown_address_is_never_exempt(shared: Shared, app: str) -> None:
    everyone = 'exempt = "0.0.0.0/0"'
    proxy = 'trusted_proxies = "127.0.0.1"\nclient_ip_header = "CF-Connecting-IP"\n[site.wiki]'
    config = wiki(app, f"{JWT}, {everyone}", f"{ADMINS}, {everyone}").replace("[site.wiki]", proxy)
    browser = Browser(shared(config).port)

    assert browser.get("/admin/", {"CF-Connecting-IP": "192.0.2.1"}).status == 200
    assert [browser.get("/").status, browser.get("/admin/", bearer()).status] == [401, 403]


def test_an_unverified_token_of_an_exempt_client_is_not_forwarded(shared: Shared, app: str) -> None:
    office = Browser(shared(wiki(app, f'{JWT}, cookie = "t", exempt = "{OFFICE}"')).port, OFFICE)
    office.cookies = {"t": "a.b.c", "theme": "dark"}

    seen = office.get("/", {"Authorization": "Bearer a.b.c"}).json()

    assert (seen.get("authorization"), seen["cookie"]) == (None, "theme=dark")
    assert office.get("/?access_token=a.b.c").status == 401


def test_only_lists_of_the_service_are_split_and_every_reading_counts(
    shared: Shared, app: str, service: str
) -> None:
    rule = 'allow.remote-groups = "admins", allow.remote-user = "ann"'
    browser = Browser(shared(wiki(app, f'{service}, group_separator = "|", logout_url = "/out"', rule)).port)

    def status(credentials: str, path: str = "/admin/") -> int:
        return browser.get(path, {"Authorization": credentials}).status

    assert [status("ann a|admins"), status("ann a,admins"), status("eve|ann admins")] == [200, 403, 403]
    assert status("ann admins", "/admin/a%2Fb") == 403
    assert 'as eve.</p><p><a href="/out">' in browser.get("/admin/", {"Authorization": "eve"}).text


def test_oidc_keeps_the_basic_credentials_that_an_earlier_plugin_has_set(
    shared: Shared, app: str, provider: Provider
) -> None:
    own = '[plugins]\nuse = { use = "headers", request.append.Authorization = "Basic b3du" }'
    browser = Browser(shared(own + wiki(app, oidc(provider, f'exempt = "{OFFICE}"'))).port, OFFICE)

    assert browser.get("/", basic("root")).json()["authorization"] == "Basic b3du"


def test_files_below_a_rule_are_withheld_under_other_urls(shared: Shared, tmp_path: Path) -> None:
    (tmp_path / "admin").mkdir()
    (tmp_path / "admin" / "a.txt").write_text("secret")
    (tmp_path / "b.txt").symlink_to("admin/a.txt")
    browser = Browser(shared(wiki("-", JWT).replace('backends = "-"', f'files = "{tmp_path}"')).port)

    assert browser.get("/admin/a.txt", bearer(groups="admins")).text == "secret"
    assert browser.get("/b.txt", bearer(groups="staff")).status in (403, 404)


CUSTOM_LOGIN = """
from lb.plugin import Identity, Plugin

class ByAddress(Plugin):
    name = "by_address"
    authenticates = True

    def on_request(self, req):
        req.identity = Identity(req.client, {"groups": ["admins"] if req.client.endswith("5") else []})
"""


def test_a_custom_plugin_can_set_the_identity_and_the_cache_separates_users(
    shared: Shared, tmp_path: Path
) -> None:
    (tmp_path / "by_address.py").write_text(CUSTOM_LOGIN)
    calls: list[Call] = []

    def answer(call: Call) -> Answer:
        calls.append(call)
        return echo_headers(call)

    with stand_in(answer) as app:
        config = wiki(app, 'use = "by_address"', more="cache = true") + f'[plugins]\ndirs = "{tmp_path}"'
        port = shared(config).port
        office, stranger = Browser(port, OFFICE), Browser(port, STRANGER)

        assert [each.get("/").status for each in (office, office, stranger)] == [200, 200, 200]
        assert len(calls) == 2
        assert [each.get("/admin/").status for each in (office, stranger)] == [200, 403]
