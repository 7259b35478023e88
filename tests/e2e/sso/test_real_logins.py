"""Chromium follows the recipes of the single sign-on guide, on three instances with two workers each."""

import json
from typing import Any

import pytest
from playwright.sync_api import Page

from e2e.sso import servers
from e2e.sso.conftest import ONE_SITE, SUBDOMAINS, Deployment
from e2e.sso.servers import ISSUER
from harness.waiting import until
from harness.wire.tls import OTHER_CA, PEM_FILES, pem_of

pytestmark = [
    pytest.mark.long("The tests need a browser, two OpenID providers and a cluster, and take minutes."),
    pytest.mark.needs("chromium", "node", "redis-server", str(servers.GITEA), str(servers.OAUTH2_PROXY)),
]
only_node = pytest.mark.parametrize("provider", ["oidc-provider"], indirect=True)

WIKI = "https://wiki.example.com"
CORP_WIKI, CORP_METRICS = "https://wiki.corp.example.com", "https://metrics.corp.example.com"
LINK = f"{WIKI}/page?a=1&b=x%26y+z"
CONNECTIONS = 2  # To each instance. The kernel chooses the worker of each connection.
REFRESHES = 3
FETCH = """count => Promise.all(
    Array.from({length: count}, (_, n) => fetch(`api/${n}`).then(response => response.status))
)"""


def backend_saw(page: Page) -> dict[str, Any]:
    """Wait until the tab shows the application, and return the headers that the application received."""
    return dict(json.loads(page.inner_text("#headers")))


def status_of(page: Page, url: str) -> int:
    response = page.goto(url)
    assert response is not None
    return response.status


def log_in(sso: Deployment, user: str, url: str) -> Page:
    """Open `url` in a new browser, log in, and check that the browser returns there."""
    page = sso.new_browser()
    page.goto(url)
    assert page.url.startswith(ISSUER), page.content()
    sso.provider.log_in(page, user)
    backend_saw(page)
    assert page.url == url
    return page


def assert_valid_everywhere(sso: Deployment, page: Page, url: str) -> None:
    """Check that each instance accepts the session. A redirect could hide a new login, so none is allowed."""
    for instance in [*sso.cluster] * CONNECTIONS:
        sso.use(instance)
        response = page.goto(url)
        assert response is not None
        assert (response.status, response.request.redirected_from) == (200, None), instance.name
    sso.use(*sso.cluster)


def assert_denied(page: Page, url: str, user: str) -> None:
    assert status_of(page, url) == 403
    assert f"You are logged in as {user}" in page.inner_text("body")


def assert_has_no_session(page: Page, site: str) -> None:
    """Send a request from a script, because a navigation could log the user in again."""
    page.route(f"{site}/blank", lambda route: route.fulfill(content_type="text/html", body=""))
    page.goto(f"{site}/blank")
    assert page.evaluate(FETCH, 1) == [401]


def log_out(sso: Deployment, page: Page, site: str) -> None:
    page.goto(f"{site}/-/logout")
    if isinstance(sso.provider, servers.NodeProvider):
        assert "id_token_hint=" in page.url
        page.get_by_role("button", name="Yes, sign me out").click()
        page.wait_for_url(lambda url: "id_token_hint=" not in url)
    else:
        assert page.inner_text("body").strip() == "You are logged out."


# --- The oidc plugin ---


def test_one_login_serves_both_rules_until_logout(sso: Deployment) -> None:
    sso.run(ONE_SITE)
    a, b, _ = sso.cluster

    sso.use(a)
    ann = sso.new_browser()
    ann.goto(LINK)
    sso.use(b)  # Another instance finishes the login.
    sso.provider.log_in(ann, "ann")
    seen = backend_saw(ann)
    assert (ann.url, seen["x-user-email"], seen.get("cookie")) == (LINK, "ann@example.com", None)
    assert_valid_everywhere(sso, ann, f"{WIKI}/admin/")

    bob = log_in(sso, "bob", LINK)
    assert_denied(bob, f"{WIKI}/admin/", "bob")

    log_out(sso, ann, WIKI)
    assert_has_no_session(ann, WIKI)
    assert_has_no_session(ann, f"{WIKI}/admin")
    assert_valid_everywhere(sso, bob, LINK)


def test_subdomains_share_a_session_until_logout(sso: Deployment) -> None:
    sso.run(SUBDOMAINS)

    ann = log_in(sso, "ann", f"{CORP_METRICS}/graph?range=1h")
    assert "cookie" not in backend_saw(ann)
    assert_valid_everywhere(sso, ann, f"{CORP_WIKI}/")
    assert_denied(log_in(sso, "bob", f"{CORP_WIKI}/"), f"{CORP_METRICS}/", "bob")

    log_out(sso, ann, CORP_METRICS)
    assert_has_no_session(ann, CORP_WIKI)
    assert_has_no_session(ann, CORP_METRICS)


def test_sessions_survive_a_provider_outage_and_a_restart(sso: Deployment) -> None:
    sso.run(ONE_SITE)
    ann = log_in(sso, "ann", LINK)

    sso.provider.kill()
    assert_valid_everywhere(sso, ann, LINK)
    sso.restart()
    assert_valid_everywhere(sso, ann, LINK)
    bob = sso.new_browser()
    assert status_of(bob, LINK) == 502

    sso.provider.start()
    bob.get_by_role("link", name="Try again").click()
    sso.provider.log_in(bob, "bob")
    assert (backend_saw(bob)["x-user-email"], bob.url) == ("bob@example.com", LINK)


@only_node
def test_an_expired_session_is_renewed_without_a_password(sso: Deployment) -> None:
    sso.run(ONE_SITE.replace("claims.email", 'session_ttl = "10s"\nclaims.email'))
    ann = log_in(sso, "ann", LINK)

    until(lambda: ann.evaluate(FETCH, 1) == [401], "the end of the session")
    ann.reload()

    assert (backend_saw(ann)["x-user-email"], ann.url) == ("ann@example.com", LINK)


@only_node
def test_an_internal_url_a_private_ca_400_groups_and_the_return_after_logout(sso: Deployment) -> None:
    ca_file = sso.directory / "private-ca.pem"
    ca_file.write_bytes(PEM_FILES["other"])
    sso.provider.kill()
    sso.provider.pem.write_bytes(pem_of(OTHER_CA.issue_cert("127.0.0.1", "wiki.example.com")))
    sso.provider.start()
    settings = f'internal_url = "https://127.0.0.1:{sso.provider.port}"\nca_file = "{ca_file}"\n'
    sso.run(ONE_SITE.replace("claims.email", f'{settings}after_logout = "/"\nclaims.email'))
    page = log_in(sso, "max", f"{WIKI}/admin/")

    log_out(sso, page, WIKI)

    sso.provider.log_in(page, "bob")  # The site has sent the browser back to the login form.
    assert (backend_saw(page)["x-user-email"], page.url) == ("bob@example.com", f"{WIKI}/")


@only_node
def test_stale_cookies_of_the_same_names_do_not_prevent_a_login(sso: Deployment) -> None:
    sso.run(SUBDOMAINS)
    page = log_in(sso, "ann", f"{CORP_WIKI}/")
    names = [each["name"] for each in page.context.cookies(CORP_WIKI)]
    page.context.clear_cookies(domain=".corp.example.com")
    page.context.add_cookies([{"name": name, "value": "stale", "url": CORP_WIKI} for name in names])

    assert status_of(page, f"{CORP_WIKI}/") == 200


# --- oauth2-proxy ---


def test_oauth2_proxy_logs_in_denies_and_logs_out(sso: Deployment) -> None:
    sso.run_with_oauth2_proxy()

    ann = log_in(sso, "ann", LINK)
    assert backend_saw(ann)["x-auth-request-email"] == "ann@example.com"
    assert_valid_everywhere(sso, ann, f"{WIKI}/admin/")

    bob = log_in(sso, "bob", LINK)
    assert_denied(bob, f"{WIKI}/admin/", "bob")
    bob.get_by_role("link", name="Log out").click()
    bob.wait_for_url(f"{WIKI}/oauth2/sign_in")
    assert bob.evaluate("() => fetch('/').then(response => response.status)") == 401
    bob.get_by_role("button", name="Sign in").click()
    backend_saw(bob)


@pytest.mark.parametrize(("store", "concurrency"), [("cookie", 1), ("redis", 8)])
def test_oauth2_proxy_refreshes_tokens(sso: Deployment, store: str, concurrency: int) -> None:
    """With the cookie store, each new refresh token must reach the browser."""
    service = sso.run_with_oauth2_proxy("--cookie-refresh=2s", f"--session-store-type={store}")
    ann = log_in(sso, "ann", LINK)

    def has_refreshed() -> bool:
        assert ann.evaluate(FETCH, concurrency) == [200] * concurrency, service.log()
        return service.log().count("Refreshing session") >= REFRESHES

    until(has_refreshed, service.log)
    assert "Unable to refresh" not in service.log()


@only_node
def test_oauth2_proxy_sessions_survive_outages_and_a_restart(sso: Deployment) -> None:
    service = sso.run_with_oauth2_proxy()
    ann = log_in(sso, "ann", LINK)

    service.kill()
    assert status_of(ann, LINK) == 503
    service.start()
    sso.provider.kill()
    sso.restart()

    assert_valid_everywhere(sso, ann, LINK)


@only_node
def test_oauth2_proxy_admits_a_user_with_400_groups(sso: Deployment) -> None:
    sso.run_with_oauth2_proxy()
    assert_valid_everywhere(sso, log_in(sso, "max", LINK), f"{WIKI}/admin/")


# --- Both ---


@only_node
@pytest.mark.parametrize("plugin", ["oidc", "forward_auth"])
def test_several_tabs_log_in_concurrently(sso: Deployment, plugin: str) -> None:
    if plugin == "oidc":
        sso.run(ONE_SITE)
    else:
        sso.run_with_oauth2_proxy()
    first = sso.new_browser()
    second = first.context.new_page()
    first.goto(f"{WIKI}/first")
    second.goto(f"{WIKI}/second")

    sso.provider.log_in(first, "ann")

    backend_saw(first)
    assert first.url == f"{WIKI}/first"
