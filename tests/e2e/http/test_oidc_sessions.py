"""oidc: where a session is valid, where a login returns to, and what a logout ends."""

from collections.abc import Iterator
from urllib.parse import parse_qs, urlsplit

import pytest

from e2e.conftest import Shared
from harness.daemons.daemon import free_ports
from harness.daemons.programs import lb
from harness.sso import Answer, Browser, Call, Provider, echo_headers, running_provider, stand_in
from harness.waiting import until

SHARED = 'cookie_domain = "example.com", callback_host = "wiki.example.com"'
WIKI, APPS = "http://wiki.example.com", "http://apps.example.com"


class Sites:
    """Builds configs whose sites use one provider, and one backend that echoes the request's headers."""

    def __init__(self, provider: Provider, backend: str) -> None:
        self.provider = provider
        self._backend = backend

    def oidc(self, *settings: str, client: str = "app") -> str:
        common = f'use = "oidc", issuer = "{self.provider.url}", client_id = "{client}"'
        if not any("allow" in each for each in settings):
            common += ", allow_any_account = true"
        return f"plugins = {{ {', '.join((common, *settings))} }}\n"

    def config(self, **sites: str) -> str:
        return '[listener.web]\naddress = "127.0.0.1:{port}"\n' + "".join(
            f'[site.{name}]\nhost = "{name}.example.com"\ntls = false\nbackends = "{self._backend}"\n{rest}'
            for name, rest in sites.items()
        )


@pytest.fixture
def sites() -> Iterator[Sites]:
    with running_provider() as provider, stand_in(echo_headers) as backend:
        provider.claims = {"email": "ann@example.com", "groups": ["staff"], "name": "Ann"}
        yield Sites(provider, backend)


def test_session_of_one_host_is_invalid_on_another(shared: Shared, sites: Sites) -> None:
    browser = Browser(shared(sites.config(wiki=sites.oidc(), apps=sites.oidc())).port)
    assert browser.open(f"{WIKI}/").status == 200
    assert browser.get(f"{APPS}/").status == 302, "this browser sends its cookies to every host"


@pytest.mark.parametrize("is_global", [False, True])
def test_two_sites_with_one_host_share_no_login(shared: Shared, sites: Sites, is_global: bool) -> None:
    [other] = free_ports(1)
    own = "" if is_global else sites.oidc()
    config = sites.config(wiki=f'{own}listener = "web"\n', apps=f'{own}listener = "other"\n')
    config = (
        config.replace("apps.example", "wiki.example") + f'[listener.other]\naddress = "127.0.0.1:{other}"\n'
    )
    if is_global:
        config += sites.oidc().replace("plugins", "[plugins]\nuse")
    browser = Browser(shared(config).port)
    assert browser.open(f"{WIKI}/").status == 200
    browser.port = other
    assert browser.get(f"{WIKI}/").status == 302
    assert browser.open(f"{WIKI}/").status == 200


def test_subdomains_share_one_login_but_keep_their_own_settings(shared: Shared, sites: Sites) -> None:
    sites.provider.claims["email_verified"] = False
    config = sites.config(
        wiki=sites.oidc(SHARED, 'claims.name = "x-name"'),
        apps=sites.oidc(SHARED, 'claims.email = "x-email"', "accept_unverified_email = true"),
        staff=sites.oidc(SHARED, 'allow.groups = "staff"', 'claims.email = "x-email"'),
        admin=sites.oidc(SHARED, 'allow.groups = "admins"'),
        blog="",
    )
    browser = Browser(shared(config).port)
    browser.cookies["theme"] = "dark"
    begun = browser.get(f"{APPS}/a?b=c")
    assert "; Domain=example.com;" in begun.headers["Set-Cookie"]
    callback = browser.get(begun.headers["Location"]).headers["Location"]
    assert callback.startswith(f"{WIKI}/-/login?")
    assert browser.get(callback).headers["Location"] == f"{APPS}/a?b=c"

    names = ("wiki", "apps", "staff", "blog")
    seen = {name: browser.get(f"http://{name}.example.com/").json() for name in names}
    assert {each["cookie"] for each in seen.values()} == {"theme=dark"}
    assert (seen["wiki"]["x-name"], seen["apps"]["x-email"]) == ("Ann", "ann@example.com")
    assert "x-email" not in seen["staff"], "this site does not accept an unverified address"
    assert browser.get("http://admin.example.com/").status == 403
    assert sites.provider.logins == 1

    deleted = browser.get(f"{APPS}/-/logout").headers.get_all("Set-Cookie", [])
    assert all("; Domain=example.com;" in each for each in deleted)
    assert browser.get(f"{WIKI}/").status == 302


def test_runtime_host_has_its_own_session_and_callback(shared: Shared, sites: Sites) -> None:
    apps = sites.oidc(SHARED) + 'runtime_hosts.allow = "*.example.com"\n'
    daemon = shared(sites.config(wiki=sites.oidc(SHARED), apps=apps))
    assert lb(daemon, "host", "add", "apps", "tenant.example.com", "--wait", "1m").status == 0
    browser, tenant = Browser(daemon.port), "http://tenant.example.com"
    assert browser.open(f"{APPS}/").status == 200

    begun = browser.get(f"{tenant}/")
    assert "Domain" not in begun.headers["Set-Cookie"]
    callback = browser.get(begun.headers["Location"]).headers["Location"]
    assert callback.startswith(f"{tenant}/-/login?")
    at_shared_callback = browser.get(callback.replace(tenant, WIKI))
    assert at_shared_callback.status == 400
    assert "tenant" not in at_shared_callback.text
    assert "cookie" not in browser.open(callback).json()
    assert lb(daemon, "host", "remove", "apps", "tenant.example.com").status == 0


def test_state_from_another_browser_cannot_choose_the_port(shared: Shared, sites: Sites) -> None:
    port = shared(sites.config(wiki=sites.oidc(SHARED), apps=sites.oidc(SHARED))).port
    begun = Browser(port).get("/x", {"Host": "apps.example.com:6666"})
    [state] = parse_qs(urlsplit(begun.headers["Location"]).query)["state"]
    victim = Browser(port)
    assert "6666" not in victim.get(f"{WIKI}/-/login?state={state}").text
    victim.open(f"{WIKI}/")
    assert victim.get(f"{WIKI}/-/login?state={state}").headers["Location"] == f"{WIKI}/x"


@pytest.mark.parametrize("client", ["app", "other"])
@pytest.mark.parametrize("domain", [(), (SHARED,)], ids=["host", "domain"])
def test_logout_ends_the_sessions_of_all_routes(
    shared: Shared, sites: Sites, client: str, domain: tuple[str, ...]
) -> None:
    own_paths = 'callback = "/admin/-/login", logout = "/admin/-/logout"'
    route = '[site.wiki.route.admin]\npath = "/admin/"\nskip = "oidc"\n'
    wiki = sites.oidc() + route + sites.oidc(own_paths, *domain, client=client)
    browser = Browser(shared(sites.config(wiki=wiki)).port)
    assert [browser.open(WIKI + path).status for path in ("/", "/admin/x")] == [200, 200]
    deleted = browser.get(f"{WIKI}/-/logout").headers.get_all("Set-Cookie", [])
    assert any("; Domain=example.com;" in each for each in deleted) == bool(domain)
    assert [browser.get(WIKI + path).status for path in ("/", "/admin/x")] == [302, 302]


def test_stricter_entry_of_a_route_uses_the_callback_of_its_site(shared: Shared, sites: Sites) -> None:
    route = '[site.wiki.route.admin]\npath = "/admin/"\nskip = "oidc"\n'
    wiki = sites.oidc() + route + sites.oidc('allow.groups = "staff"', 'claims.name = "x-name"')
    browser = Browser(shared(sites.config(wiki=wiki)).port)
    assert browser.open(f"{WIKI}/admin/x").json()["x-name"] == "Ann"
    assert browser.get(f"{WIKI}/").status == 200


@pytest.mark.parametrize("settings", [(), (SHARED,)], ids=["one host", "shared"])
def test_a_mirror_before_the_login_gets_no_session(
    shared: Shared, sites: Sites, settings: tuple[str, ...]
) -> None:
    cookies: dict[str, str] = {}

    def record(call: Call) -> Answer:
        cookies[call.target] = call.headers["Cookie"]
        return 200, [], b""

    with stand_in(record) as shadow:
        mirror = f'[plugins]\nuse = {{ use = "mirror", url = "http://{shadow}" }}\n'
        browser = Browser(shared(mirror + sites.config(wiki=sites.oidc(*settings))).port)
        browser.cookies["theme"] = "dark"
        browser.open(f"{WIKI}/")
        assert browser.get(f"{WIKI}/page").status == 200
        until(lambda: "/page" in cookies, "the copy")

    assert set(cookies.values()) == {"theme=dark"}
