"""A token whose backends could issue any identity causes a warning."""

from __future__ import annotations

import pytest

from config.harness import ConfigDir

OIDC = 'use = "oidc", allow.sub = "u1", client_id = "a", issuer = "https://login.example.com/sso"'
JWT = 'use = "jwt", algorithms = "RS256", jwks_url = "https://login.example.com/sso/keys"'
LOGIN = '[site.login]\nhost = "login.example.com"\n'
PROVIDER = f'{LOGIN}upstream = "login"\n'
CATCH_ALL = '[site.login]\nhost = "*"\ntls = false\nupstream = "login"\n'
SSO_ROUTE = 'route.sso = { path = "/sso/", upstream = "NAME" }\n'
CASES = [
    (OIDC, PROVIDER, True),
    (JWT, PROVIDER, True),
    (JWT, f'{LOGIN}upstream = {{ other = "90%", login = "10%" }}', True),
    (OIDC, f'{LOGIN}upstream = "other"\n{SSO_ROUTE.replace("NAME", "login")}', True),
    (OIDC, PROVIDER + SSO_ROUTE.replace("NAME", "other"), False),
    (JWT, '[site.login]\nruntime_hosts.allow = "*.example.com"\nupstream = "login"', True),
    (f'{OIDC}, internal_url = "http://10.0.0.5:8080"', PROVIDER, False),
    (JWT.replace(".com", ".com:8443"), PROVIDER, False),
    (OIDC, CATCH_ALL, False),
    (f'{OIDC}, internal_url = "http://localhost"', CATCH_ALL, True),
    (JWT.replace("login.example.com", "shop.example.com"), "", False),
    (
        'use = "forward_auth", url = "http://127.0.0.1:9091/verify"',
        '[listener.auth]\naddress = ":9091"\nprotocol = "tcp"\nupstream = "login"',
        True,
    ),
]


@pytest.mark.parametrize(("plugin", "serving", "is_reported"), CASES)
def test_a_token_that_can_replace_the_server_of_a_login_is_reported(
    workdir: ConfigDir, plugin: str, serving: str, is_reported: bool
) -> None:
    token = f'name = "ci", token = "{"0f" * 32}", role = "deploy", upstreams = ["login", "shop"]'
    warnings = workdir.load(f"""
        admin.tokens = [{{ {token}, networks = "10.0.0.0/8" }}]
        upstream.login.backends = "10.0.0.5:8080"
        upstream.other.backends = "10.0.0.6:8080"
        [site.shop]
        host = "shop.example.com"
        backends = "10.0.0.7:8080"
        plugins = {{ {plugin} }}
        route.api.path = "/api/"
        {serving}
    """).warnings

    found = [each.partition(",")[0] for each in warnings if "as any user" in each]
    assert found == (["admin.tokens: ci may add backends to upstream login"] if is_reported else [])
