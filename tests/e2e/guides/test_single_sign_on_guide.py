"""The recipes in the single sign-on guide, with stand-ins for the provider and for oauth2-proxy."""

import re
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import parse_qs

import pytest

from e2e.conftest import Shared
from harness.guide_sections import guide_section
from harness.sso import Answer, Browser, Call, Provider, echo_headers, running_provider, stand_in

PAGE = guide_section("access", "Single sign-on")
ONE_SITE, SUBDOMAINS, OAUTH2_PROXY = re.findall(r"^```toml\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)


@pytest.fixture(scope="module")
def app() -> Iterator[str]:
    with stand_in(echo_headers) as address:
        yield address


@pytest.fixture
def provider() -> Iterator[Provider]:
    with running_provider() as made:
        yield made


def without_tls(recipe: str, app: str) -> str:
    sites = re.sub(r'backends = "127.0.0.1:[83]000"', f'backends = "{app}"\ntls = false', recipe)
    return '[listener.web]\naddress = "127.0.0.1:{port}"\n' + sites


def with_provider(recipe: str, provider: Provider, directory: Path) -> str:
    (directory / "oidc.secret").write_text("secret")
    recipe = recipe.replace("oidc.secret", f"{directory}/oidc.secret")
    return recipe.replace("https://login.example.com", provider.url)


@pytest.mark.parametrize(
    ("recipe", "for_staff", "for_admins"),
    [
        (ONE_SITE, "http://wiki.example.com", "http://wiki.example.com/admin/"),
        (SUBDOMAINS, "http://wiki.corp.example.com", "http://metrics.corp.example.com/"),
    ],
    ids=["one site", "subdomains"],
)
def test_one_login_serves_both_rules_until_logout(
    shared: Shared, app: str, provider: Provider, tmp_path: Path, recipe: str, for_staff: str, for_admins: str
) -> None:
    port = shared(with_provider(without_tls(recipe, app), provider, tmp_path)).port
    admin, staff = Browser(port), Browser(port)

    provider.claims = {"groups": ["staff", "admins"]}
    assert [admin.open(for_admins).status, admin.get(f"{for_staff}/").status] == [200, 200]
    provider.claims = {"groups": ["staff"]}
    assert [staff.open(f"{for_staff}/").status, staff.get(for_admins).status] == [200, 403]

    assert provider.logins == 2
    admin.get(f"{for_staff}/-/logout")
    assert admin.get(for_admins).status == 302


def oauth2_proxy(call: Call) -> Answer:
    """Answer at the endpoints of oauth2-proxy, as for a user who is in the group staff."""
    path, _, query = call.target.partition("?")
    if path == "/oauth2/start":
        return 302, [("Location", parse_qs(query)["rd"][0]), ("Set-Cookie", "_oauth2_proxy=1")], b""
    if path == "/oauth2/sign_out":
        return 302, [("Location", "/"), ("Set-Cookie", "_oauth2_proxy=")], b""
    if path == "/oauth2/auth" and call.headers["Cookie"] == "_oauth2_proxy=1":
        return 202, [("X-Auth-Request-User", "ann"), ("X-Auth-Request-Groups", "staff,ops")], b""
    return 401, [], b"Unauthorized"


def test_the_oauth2_proxy_recipe_logs_in_denies_and_logs_out(shared: Shared, app: str) -> None:
    with stand_in(oauth2_proxy) as service:
        browser = Browser(shared(without_tls(OAUTH2_PROXY, app).replace("127.0.0.1:4180", service)).port)

        assert browser.open("/a?b=c").json()["x-auth-request-user"] == "ann"
        denial = browser.get("/admin/")
        assert (denial.status, 'href="/oauth2/sign_out?' in denial.text) == (403, True)
        browser.get("/oauth2/sign_out")
        assert browser.get("/").status == 302
