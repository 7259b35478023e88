"""Tokens whose backends could issue any identity, or would get a health check's credentials."""

import pytest

from config.harness import ConfigDir

OIDC = 'use = "oidc", allow.sub = "u1", client_id = "a", issuer = "https://login.example.com/sso"'
JWT = 'use = "jwt", algorithms = "RS256", jwks_url = "https://login.example.com/sso/keys", issuer = []'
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
    (f'{OIDC}, internal_url = "http://10.0.0.9:8080"', "", False),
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


TOKEN = f'name = "ci", token = "{"0f" * 32}", role = "deploy", upstreams = ["login", "shop"]'
NETWORKS = ', networks = "10.0.0.0/8"'
ANY_NETWORK = ", networks = []"


def config_with(plugin: str, serving: str, networks: str) -> str:
    return f"""
        admin.tokens = [{{ {TOKEN}{networks} }}]
        upstream.login.backends = "10.0.0.5:8080"
        upstream.other.backends = "10.0.0.6:8080"
        [site.shop]
        host = "shop.example.com"
        backends = "10.0.0.7:8080"
        plugins = {{ {plugin} }}
        route.api.path = "/api/"
        {serving}
    """


@pytest.mark.parametrize(("plugin", "serving", "is_reported"), CASES)
def test_a_token_that_can_replace_the_server_of_a_login_is_reported(
    workdir: ConfigDir, plugin: str, serving: str, is_reported: bool
) -> None:
    warnings = workdir.load(config_with(plugin, serving, NETWORKS)).warnings

    found = [each.partition(",")[0] for each in warnings if "as any user" in each]
    assert found == (["admin.tokens: ci may add backends to upstream login"] if is_reported else [])


@pytest.mark.parametrize(("plugin", "serving", "is_reported"), CASES)
def test_only_such_a_token_must_set_networks(
    workdir: ConfigDir, plugin: str, serving: str, is_reported: bool
) -> None:
    text = config_with(plugin, serving, ANY_NETWORK)

    if is_reported:
        [error] = workdir.errors(text)
        assert error.message.startswith("token ci has no networks, and may add any server to upstream login")
    else:
        assert workdir.load(text).config.admin.tokens[0].networks == []


@pytest.mark.parametrize(
    "plugin",
    [
        f'{OIDC}, internal_url = "http://10.0.0.9:8080"',
        'use = "forward_auth", url = "http://10.0.0.5:8080/verify"',
        'use = "jwt", algorithms = "RS256", jwks_url = "https://10.0.0.5:8080/keys", issuer = []',
    ],
)
def test_a_token_for_the_login_pages_must_set_networks(workdir: ConfigDir, plugin: str) -> None:
    """Accord reaches the provider directly, but the users send their passwords to the upstream."""
    assert not any("as any user" in w for w in workdir.load(config_with(plugin, PROVIDER, NETWORKS)).warnings)

    [error] = workdir.errors(config_with(plugin, PROVIDER, ANY_NETWORK))

    assert error.message.startswith("token ci has no networks, and may add any server to upstream login")


@pytest.mark.parametrize("table", ["upstream.shop", "upstream_defaults"])
@pytest.mark.parametrize(
    ("health", "has_credentials"),
    [
        ('path = "/up", headers.X-Api-Key = "abc"', True),
        ('path = "/up", headers_file = "secret"', True),
        ('path = "/up?token=abc"', True),
        ('type = "redis", password = "abc"', True),
        ('type = "redis", password_file = "secret"', True),
        ('type = "tcp", send = "AUTH abc\\r\\n"', True),
        ('type = "tcp", send = "PING\\r\\n"', False),
        ('path = "/auth/up?full=1"', False),
    ],
)
def test_a_token_must_set_networks_if_a_health_check_sends_credentials(
    workdir: ConfigDir, table: str, health: str, has_credentials: bool
) -> None:
    workdir.write("X-Api-Key: abc\n", "secret")
    text = f"""
        listener.db = {{ address = ":6379", protocol = "tcp", upstream = "shop" }}
        upstream.shop.backends = "10.0.0.7:6379"
        {table}.health = {{ {health} }}
    """
    workdir.load(f"{text}admin.tokens = [{{ {TOKEN}{NETWORKS} }}]")
    text += f"admin.tokens = [{{ {TOKEN}{ANY_NETWORK} }}]"

    if has_credentials:
        [error] = workdir.errors(text)
        assert "upstream shop, whose health check would send its credentials" in error.message
    else:
        assert workdir.load(text).config.admin.tokens[0].networks == []
