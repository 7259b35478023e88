"""Settings that have no safe default, and so must be written."""

import re

import pytest
import trustme

from config.harness import SMALLEST, ConfigDir
from lb.config.display.key_docs import render_config

DATABASE = 'listener.db.address = ":6379"\nlistener.db.protocol = "tcp"\nlistener.db.upstream = "db"\n'
SERVERS = 'upstream.db.backends = ["10.0.0.5:6379", "10.0.0.6:6379"]\n'
REDIS = 'upstream.db.health.type = "redis"\n'
ELECT = 'upstream.db.primary = "elect"\nupstream.db.health.type = "tcp"\n'
CLUSTER = f'cluster = {{ address = "10.0.0.1:9901", join = "10.0.0.2:9901", secret = "{"0f" * 32}" }}\n'
SITE = '[site.a]\nhost = ["a.test", "www.a.test"]\ntls = false\nbackends = "10.0.0.5:80"\n'
ALLOW = '{ use = "ip_filter", allow = ["192.0.2.0/24"] }'
LOGIN = f'{{ use = "jwt", algorithms = "HS256", secret = "{"s" * 40}" }}'
PASSTHROUGH = """
listener.tls.address = ":443"
listener.tls.tls = { cert = "a.pem", key = "a.pem" }
route.vault.listener = "tls"
route.vault.host = "vault.test"
route.vault.passthrough = true
route.vault.upstream = "db"
"""


@pytest.mark.parametrize(
    "backends",
    [SERVERS, 'upstream.db.backends = "srv://_redis._tcp.example.com"\n', "upstream.db.backends = []\n", ""],
)
def test_a_redis_check_requires_primary(workdir: ConfigDir, backends: str) -> None:
    [error] = workdir.errors(DATABASE + backends + REDIS)

    assert error.hint.startswith('add primary = "follow";')
    workdir.load(f'{DATABASE}{backends}{REDIS}upstream.db.primary = "follow"')


def test_closing_connections_does_not_replace_primary(workdir: ConfigDir) -> None:
    closing = 'upstream.db.health.close = true\nupstream.db.panic_threshold = "0%"'

    [error] = workdir.errors(DATABASE + SERVERS + REDIS + closing)

    assert 'add primary = "follow" in place of panic_threshold and health.close' in error.hint


@pytest.mark.parametrize(
    ("settings", "threshold"),
    [
        (REDIS, 0),
        ('upstream_defaults.health.type = "redis"', 0),
        (REDIS + 'upstream.db.panic_threshold = "30%"', 0.3),
        (REDIS + 'upstream_defaults.panic_threshold = "10%"', 0.1),
        ('upstream_defaults.health.type = "redis"\nupstream.db.health.type = "tcp"', 0.3),
        ('upstream.db.health = { type = "tcp", send = "PING\\r\\n", body = "PONG" }', 0.3),
    ],
)
def test_a_single_redis_server_has_no_panic_mode(workdir: ConfigDir, settings: str, threshold: float) -> None:
    loaded = workdir.load(f'{DATABASE}upstream.db.backends = "redis.internal:6379"\n{settings}')

    assert loaded.config.upstream["db"].panic_threshold == threshold
    assert loaded.warnings == ()


def test_an_elected_primary_in_a_cluster_requires_without_quorum(workdir: ConfigDir) -> None:
    text = DATABASE + SERVERS + ELECT
    [error] = workdir.errors(text + CLUSTER)

    workdir.load(text)
    workdir.load(f'{DATABASE}{SERVERS}{REDIS}{CLUSTER}upstream.db.primary = "follow"')
    remedies = re.findall(r'without_quorum = "\w+"', error.hint)
    assert len(remedies) == 2
    for each in remedies:
        workdir.load(f"{text}{CLUSTER}upstream.db.{each}")
        workdir.load(f"{text}{CLUSTER}upstream_defaults.{each}")


def test_keys_from_a_url_require_an_issuer(workdir: ConfigDir) -> None:
    entry = 'use = "jwt", algorithms = "RS256", jwks_url = "https://login.test/keys"'

    [error] = workdir.errors(f'{SITE}plugins = {{ {entry} }}\nroute.api.path = "/api/"')

    assert (error.line, error.message[:24]) == (5, "jwks_url requires issuer")
    for issuer in '"https://login.test"', "[]":
        workdir.load(f"{SITE}plugins = {{ {entry}, issuer = {issuer} }}")


@pytest.mark.parametrize("role", ["register", "deploy"])
def test_a_token_that_adds_backends_requires_networks(workdir: ConfigDir, role: str) -> None:
    text = f'{SMALLEST}[[admin.tokens]]\nname = "ci"\ntoken = "{"0f" * 16}"\n'
    text += f'role = "{role}"\nupstreams = "app"\n'

    [error] = workdir.errors(text)

    remedies = re.findall(r"networks = \[.*?\]", error.hint)
    assert remedies == ['networks = ["10.2.0.0/16"]', "networks = []"]
    assert [workdir.load(text + each).warnings for each in remedies] == [(), ()]


def redirect(to: str) -> str:
    return f"{{ use = 'redirect', to = {to} }}"


@pytest.mark.parametrize(
    ("to", "kept"),
    [
        ("https://b.test{path}", "https://b.test{path}?{query}"),
        ("{scheme}://b.test:{port}/a{path}#top", "{scheme}://b.test:{port}/a{path}?{query}#top"),
        ("https://shop.{host}{path}", "https://shop.{host}{path}?{query}"),
    ],
)
@pytest.mark.parametrize("start", [f"{SITE}plugins = ", f"{SMALLEST}[plugins]\nuse = "])
def test_a_redirect_to_another_host_must_say_what_becomes_of_the_query(
    workdir: ConfigDir, start: str, to: str, kept: str
) -> None:
    [error] = workdir.errors(start + redirect(f'"{to}"'))

    remedies = re.findall(r'to = ("\S+")', error.hint)
    assert remedies == [f'"{kept}"', f'"{kept.replace("{query}", "")}"']
    for each in remedies:
        workdir.load(start + redirect(each))


@pytest.mark.parametrize(
    "to", ["/en{path}", "https://A.test{path}", "https://{host}:8443{path}", "https://b.test/"]
)
def test_a_redirect_on_the_same_host_or_to_a_fixed_target_loads(workdir: ConfigDir, to: str) -> None:
    workdir.load(f"{SITE}route.b = {{ path = '/b/', plugins = {redirect(repr(to))} }}")


def test_a_route_for_any_host_may_remove_a_parameter(workdir: ConfigDir) -> None:
    entry = redirect('"https://a.test{path}"')

    workdir.load(f"{SMALLEST}[route.clean]\nquery.gclid = '*'\nupstream = 'app'\nplugins = {entry}")


@pytest.mark.parametrize(
    ("relay", "table", "entry", "outcome"),
    [
        (DATABASE, "plugins.use", ALLOW, "error"),
        (DATABASE, "plugins.use", LOGIN, "warning"),
        (DATABASE, "plugins.use", '{ use = "ip_filter", deny = "192.0.2.1" }', "warning"),
        (DATABASE, "plugins.use", '{ use = "ip_filter", allow_file = "list" }', "warning"),
        (DATABASE, "plugins.use", '["compress", { use = "headers", response.set.A = "b" }]', ""),
        (PASSTHROUGH, "plugins.use", ALLOW, "error"),
        (PASSTHROUGH, "plugins.use", LOGIN, "error"),
        (PASSTHROUGH, "listener.tls.plugins", LOGIN, "error"),
        (PASSTHROUGH, "listener.web.plugins", LOGIN, ""),
    ],
)
def test_a_relay_beside_protected_requests(workdir: ConfigDir, relay, table, entry, outcome) -> None:
    workdir.write(trustme.CA().issue_cert("a.test").private_key_and_cert_chain_pem.bytes(), "a.pem")
    (workdir.path / "a.pem").chmod(0o600)
    workdir.write("192.0.2.1\n", "list")
    place = "listener.db" if relay == DATABASE else "route.vault"
    text = f'{relay}{SERVERS}listener.web.address = ":80"\nroute.all.respond.status = 200\n'
    text += f"{table} = {entry}\n"

    if outcome == "error":
        [error] = workdir.errors(text)
        remedies = re.findall(r"allow = \[.*?\]", error.hint)
        assert [workdir.load(f"{text}{place}.{each}").warnings for each in remedies] == [(), ()]
    else:
        assert [place in each for each in workdir.load(text).warnings] == [True] * bool(outcome)


def test_prefer_zone_is_refused_for_tcp_connections(workdir: ConfigDir) -> None:
    text = DATABASE + SERVERS

    [error] = workdir.errors(f"{text}upstream.db.prefer_zone = true")

    assert error.message.startswith("prefer_zone has no effect on an upstream that only TCP")
    workdir.load(f"{text}upstream_defaults.prefer_zone = true")
    workdir.load(render_config(workdir.load(text).config))
