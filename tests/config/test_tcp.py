"""Errors and warnings for TCP listeners and passthrough routes."""

import pytest
import trustme

from config.harness import ConfigDir
from lb.config.source.diagnostics import ConfigErrors

BASE = """
upstream.app.backends = "10.0.0.1:80"
upstream.db.backends = "10.0.0.2:5432"
listener.web.address = ":80"
listener.secure.address = ":443"
listener.secure.tls = { cert = "a.pem", key = "a.pem" }
listener.db.address = ":5432"
listener.db.protocol = "tcp"
route.site.upstream = "app"
route.db.listener = "db"
route.db.upstream = "db"
route.vault.listener = "secure"
route.vault.host = "vault.example.com"
route.vault.passthrough = true
route.vault.upstream = "db"
"""
CLOSE = 'upstream.db.health = { type = "tcp", close = true }'


@pytest.fixture(autouse=True)
def _certificate(workdir: ConfigDir) -> None:
    workdir.write(trustme.CA().issue_cert("example.com").private_key_and_cert_chain_pem.bytes(), "a.pem")
    (workdir.path / "a.pem").chmod(0o600)


@pytest.mark.parametrize(
    "extra",
    [
        "",
        'listener.db.allow = "10.0.0.0/8"\nroute.db.allow = "unix"\nroute.vault.allow = ["::1"]',
        'listener.db.tls = { cert = "a.pem", key = "a.pem" }',
        'listener.db.tls = { cert = "a.pem", key = "a.pem" }\nlistener.db.client_auth = "request"\n'
        'listener.db.client_ca = "a.pem"\nupstream.db.proxy_protocol = "v2"',
        f'{CLOSE}\nupstream.db.panic_threshold = "0%"',
        'upstream.db.drain = { soft_timeout = "1s", timeout = "5s" }\nupstream.db.timeouts.tunnel = "24h"',
        'upstream.db.stream_age_max = "1h"\nupstream.app.stream_age_max = "1h"\nupstream.app.protocol = "h2"',
        'upstream_defaults = { stream_age_max = "1h", health = { type = "tcp", close_streams = true } }',
        'upstream_defaults = { via = false, keepalive.idle_timeout = "1s" }',
        'upstream_defaults.drain.soft_timeout = "1s"\nupstream.app.drain.soft_timeout = "2s"',
    ],
)
def test_valid_configs_have_no_warnings(workdir: ConfigDir, extra: str) -> None:
    assert workdir.load(BASE + extra).warnings == ()


@pytest.mark.parametrize(
    ("extra", "message"),
    [
        ('route.vault.path = "/a"', "path has no effect on a passthrough route"),
        ('route.vault.method = "GET"', "method has no effect on a passthrough route"),
        ('route.vault.header.a = "b"', "header has no effect on a passthrough route"),
        ("route.vault.cache = true", "cache has no effect on a passthrough route"),
        ('route.vault.plugins = "request_id"', "plugins has no effect on a passthrough route"),
        ('route.db.timeout = "1s"', "timeout has no effect on a route of a TCP listener"),
        ('route.db.split_by = "cookie:a"', "split_by has no effect on a route of a TCP listener"),
        ('route.x = { listener = "db", host = "x", respond.status = 404 }', "respond has no effect"),
        ('route.x = { host = "x", passthrough = true, upstream = "db" }', "requires listener"),
        ('route.x = { listener = ["db", "web"], host = "x", upstream = "db" }', "both a TCP listener and"),
        ('route.x = { listener = "web", host = "x", passthrough = true, upstream = "db" }', "plain HTTP"),
        ('route.x = { listener = "db", upstream = "app" }', 'routes "db" and "x" match the same'),
        ('route.site.allow = "::1"', "allow has no effect on an HTTP route"),
        ('listener.web.allow = "::1"', "allow has no effect on an HTTP listener"),
        ('listener.db.ready_path = "/r"', "ready_path has no effect on a TCP listener"),
        ('listener.db.plugins = "request_id"', "plugins has no effect on a TCP listener"),
        ('listener.db.timeouts.idle = "1s"', "timeouts.idle has no effect on a TCP listener"),
        ('listener.x = { address = ":1", protocol = "tcp" }', 'listener "x" has no upstream'),
        ('listener.x = { address = "10.0.0.2:5432", protocol = "tcp", upstream = "db" }', "would loop"),
        (
            'route.x = { listener = "secure", host = "x", passthrough = true, upstream = "x" }\n'
            'upstream.x.backends = "127.0.0.1:443"',
            "would loop",
        ),
        (
            'listener.db.tls = { cert = "a.pem", key = "a.pem" }\nlistener.db.client_ca = "a.pem"\n'
            'listener.db.client_auth = "request"',
            "client_auth has no effect on a TCP listener",
        ),
        (
            'route.x = { listener = "secure", host = "vault.example.com", path = "/a", upstream = "app" }',
            'host has no effect for "vault.example.com", because route "vault" passes',
        ),
        ('listener.secure.client_auth = "require"\nlistener.secure.client_ca = "a.pem"', "would bypass"),
        ('upstream.db.balance = "hash"\nupstream.db.hash_by = "path"', "hash_by has no effect on TCP"),
        ('upstream.db.protocol = "h2"', "protocol has no effect on an upstream that only TCP"),
        ('upstream.app.stream_age_max = "1h"', "stream_age_max has no effect without TCP connections"),
        (CLOSE.replace("close", "close_streams"), "health.close_streams has no effect on an upstream"),
        (CLOSE, "health.close conflicts with panic mode"),
        (CLOSE.replace(".db", ".app"), "health.close has no effect on an upstream that only HTTP"),
    ],
)
def test_settings_that_cannot_work_are_errors(workdir: ConfigDir, extra: str, message: str) -> None:
    [problem] = workdir.errors(BASE + extra)

    assert message in problem.message
    assert problem.hint
    assert problem.line > 0


ELECT = 'upstream.db.primary = "elect"\nupstream.db.health.type = "tcp"\n'


@pytest.mark.parametrize(
    ("extra", "message"),
    [
        ('upstream.db.primary = "elect"', "primary requires an active health check"),
        ('upstream.db.primary = "elect"\nupstream.db.health = {}', "primary requires an active health check"),
        (ELECT.replace("elect", "follow"), "requires a check that only the primary passes"),
        (ELECT.replace(".db.", ".app."), "primary applies only to TCP connections"),
        (ELECT + 'route.x = { host = "x", upstream = "db" }', "primary applies only to TCP connections"),
        (ELECT + 'upstream.db.balance = "random"', "balance has no effect with primary"),
        (ELECT + 'upstream.db.slow_start = "5s"', "slow_start has no effect with primary"),
        (ELECT + "upstream.db.outlier.errors = 2", "outlier has no effect with primary"),
        (ELECT + 'upstream.db.panic_threshold = "0%"', "panic_threshold has no effect with primary"),
        (ELECT + "upstream.db.health.close = true", "health.close has no effect with primary"),
        (ELECT.replace('"elect"', "true"), "primary must say how the primary is chosen"),
        (ELECT.replace('"elect"', "false"), "primary cannot be false"),
        ('upstream.db.without_quorum = "stop"', "without_quorum has no effect without primary"),
        (
            ELECT + 'route.x = { listener = "db", host = "x", upstream = { db = "50%", app = "50%" } }',
            "a split would send writes to two backends",
        ),
    ],
)
def test_primary_is_refused_where_it_cannot_work(workdir: ConfigDir, extra: str, message: str) -> None:
    [problem] = workdir.errors(BASE + extra)

    assert message in problem.message
    assert problem.hint
    assert problem.line > 0


def test_primary_changes_only_the_defaults_that_are_not_set(workdir: ConfigDir) -> None:
    plain = workdir.load(BASE + ELECT).config.upstream["db"]
    assert plain.health is not None
    assert (plain.health.interval, plain.limits.queue, plain.limits.queue_timeout) == (1.0, 1000, 10.0)

    shared = (
        'upstream_defaults = { balance = "random", limits.queue = 7 }\nupstream.db.health.interval = "3s"'
    )
    tuned = workdir.load(BASE + ELECT + shared).config.upstream["db"]
    assert tuned.health is not None
    assert (tuned.health.interval, tuned.limits.queue, tuned.limits.wait_for_backend) == (3.0, 7, True)


def test_stop_with_two_voters_is_reported(workdir: ConfigDir) -> None:
    cluster = (
        f'instance.name = "a"\ncluster.secret = "{"0f" * 32}"\ncluster.address = "10.0.0.1:9901"\n'
        'cluster.members = { a = "10.0.0.1:9901", b = "10.0.0.2:9901" }\n'
    )
    warnings = workdir.load(BASE + ELECT + cluster + 'upstream.db.without_quorum = "stop"').warnings
    assert any("in a cluster of two voters" in each for each in warnings)


@pytest.mark.parametrize(
    ("role", "upstream", "warning"),
    [
        ("register", "db", "can make its own server the primary"),
        ("deploy", "db", "cannot deploy"),
        ("register", "app", ""),
        ("deploy", "app", ""),
    ],
)
def test_limited_token_for_an_upstream_with_primary_is_reported(
    workdir: ConfigDir, role: str, upstream: str, warning: str
) -> None:
    token = f'name = "agent", token = "{"0f" * 32}", role = "{role}", upstreams = "{upstream}"'
    token += ', networks = "10.0.0.0/8"'
    warnings = workdir.load(BASE + ELECT + f"admin.tokens = [{{ {token} }}]").warnings
    assert [warning in each for each in warnings if "agent" in each] == ([True] if warning else [])


def test_plugins_that_do_not_protect_tcp_connections_are_reported(workdir: ConfigDir) -> None:
    text = BASE + 'plugins.use = { use = "ip_filter", deny = ["10.0.0.0/8"] }\n'

    passthrough, listener = workdir.load(text).warnings

    assert "(ip_filter) do not run for the TCP connections of route.vault" in passthrough
    assert "(ip_filter) do not run for the TCP connections of listener.db" in listener
    assert workdir.load(text + 'listener.db.allow = "::1"\nroute.vault.allow = "::1"').warnings == ()


@pytest.mark.parametrize("setting", ["deny_file", "allow_file"])
@pytest.mark.parametrize("table", ["route.site", "listener.web"])
def test_tcp_connections_that_an_address_list_does_not_cover_are_reported(
    workdir: ConfigDir, table: str, setting: str
) -> None:
    workdir.write("192.0.2.1\n", "list.txt")
    text = BASE + f'{table}.plugins = {{ use = "ip_filter", {setting} = "list.txt" }}\n'

    passthrough, listener = workdir.load(text).warnings

    assert "lists of ip_filter do not cover the TCP connections of route.vault" in passthrough
    assert "lists of ip_filter do not cover the TCP connections of listener.db" in listener
    assert workdir.load(text + 'route.db.allow = "::1"\nroute.vault.allow = "::1"').warnings == ()


def test_only_an_admin_api_with_tokens_may_be_relayed_to(workdir: ConfigDir) -> None:
    text = BASE + (
        'admin.address = "127.0.0.1:9900"\nroute.x = { listener = "db", host = "x", upstream = "x" }\n'
        'upstream.x.backends = "127.0.0.1:9900"\n'
    )
    tokens = f'admin.tokens = [{{ name = "ops", token = "{"0f" * 32}", role = "admin" }}]'

    assert workdir.load(text + tokens).config.admin.tokens
    with pytest.raises(ConfigErrors, match="this is the admin API"):
        workdir.load(text)


def test_a_backend_with_the_scheme_of_another_protocol_points_to_tcp_listeners(workdir: ConfigDir) -> None:
    with pytest.raises(ConfigErrors, match=r'without the scheme.*protocol = "tcp"'):
        workdir.load(BASE + 'upstream.x.backends = "redis://10.0.0.3:6379"')
