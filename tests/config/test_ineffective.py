"""A setting that would be ignored is rejected with the reason, unless it is harmless."""

import pytest

from config.harness import ConfigDir
from lb.config.display.key_docs import render_config

pytestmark = pytest.mark.usefixtures("maintenance_plugin")

BASE = {
    "listener.web.address": '":8080"',
    "route.r.upstream": '"app"',
    "upstream.app.backends": '"127.0.0.1:9"',
}
FIXED = "route.f.path = '/f'; route.f.respond.status = 404; "
UNIX = "listener.web.address = 'unix:/run/a.sock'; "
CLUSTER = f"cluster.address = '127.0.0.1:9901'; cluster.secret = '{'0f' * 16}'; "
SECRET = f"'{'s' * 32}'"
OIDC = f"use = 'oidc', allow.a = 'b', issuer = 'https://a.example', client_id = 'a', cookie_secret = {SECRET}"
STRIP = "route.r.plugins = { use = 'rewrite', strip_prefix = '/api/' }; route.r.path = "
JWT = f"use = 'jwt', algorithms = 'HS256', secret = {SECRET}"


def config_with(settings: str) -> str:
    """Return a config with these `; `-separated settings. `u.` is short for `upstream.app.`."""
    pairs = (each.split(" = ", 1) for each in settings.split("; "))
    values = {(f"upstream.app{key[1:]}" if key.startswith("u.") else key): value for key, value in pairs}
    return "\n".join(f"{key} = {value}" for key, value in (BASE | values).items())


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ("u.hash_load_factor = 1.25", "hash_load_factor has no effect"),
        ("u.retries = { attempts = 1, timed_out = true }", "retries.timed_out has no effect"),
        ("u.hash_by = 'path'", "hash_by has no effect"),
        ("u.balance = 'hash'; u.slow_start = '5s'", "slow_start has no effect"),
        ("upstream_defaults.balance = 'hash'; u.slow_start = '5s'", "slow_start has no effect"),
        ("u.limits = { wait_for_backend = true, queue = 0 }", "limits.wait_for_backend has no effect"),
        ("u.limits.queue = 5", "limits.queue has no effect"),
        ("u.limits.queue_timeout = '5s'", "limits.queue_timeout has no effect"),
        ("u.retries = { attempts = 1, statuses = 503 }", "retries.statuses has no effect"),
        ("u.protocol = 'h2'; u.websocket_age_max = '1h'", "websocket_age_max has no effect"),
        ("upstream_defaults.outlier.errors = 0; u.outlier.eject = '1m'", "outlier.eject has no effect"),
        ("u.protocol = 'h2'; u.keepalive.idle_max = 0", "keepalive.idle_max has no effect"),
        ("u.tls.server_name = 'a.example'", "would be sent as plain text"),
        ("u.backends = 'srv://_a._tcp.b'; u.tls = { discovered = false, verify = false }", "as plain text"),
        ("u.health = {}", "health has no effect"),
        ("u.health.interval = '1s'", "health has no effect"),
        ("u.health = { type = 'tcp', path = '/' }", "health.path has no effect"),
        ("u.health = { type = 'grpc', protocol = 'http/1.1' }", "health.protocol has no effect"),
        ("u.health = { type = 'tcp', host = 'a' }", "health.host has no effect"),
        ("u.health = { type = 'grpc', body = 'ok' }", "health.body has no effect"),
        ("u.health = { type = 'grpc', expect = 200 }", "health.expect has no effect"),
        ("u.health = { path = '/', service = 'a' }", "health.service has no effect"),
        ("u.backends = 'unix:/a'; u.health = { path = '/', port = 1 }", "health.port has no effect"),
        (FIXED + "route.f.split_by = 'cookie:a'", "split_by has no effect"),
        (FIXED + "route.f.body_max = '1KiB'", "body_max has no effect"),
        (FIXED + "route.f.response_timeout = '1s'", "response_timeout has no effect"),
        (FIXED + "route.f.respond.status = 444; route.f.respond.body = 'a'", "body has no effect"),
        (FIXED + "route.f.respond.status = 444; route.f.respond.location = '/'", "location has no effect"),
        ("listener.web.error_pages.444 = 'a.html'", "status 444 sends no response"),
        (FIXED + "route.f.timeout = '1s'", "timeout has no effect"),
        (FIXED + "route.f.upgrade = 'spdy/3.1'", "upgrade has no effect"),
        ("u.protocol = 'h2'; route.r.upgrade = 'spdy/3.1'", "upgrade has no effect"),
        ("route.r.method = 'OPTIONS'; route.r.cache = true", "cache has no effect"),
        ("route.r.method = 'POST'; route.r.files = '.'", "files has no effect"),
        (STRIP + "'/v1'", "strip_prefix has no effect"),
        (STRIP + "['/apis', '/v1/api']", "strip_prefix has no effect"),
        (STRIP + "'/ap'", "strip_prefix has no effect"),
        (STRIP + "'=/'", "strip_prefix has no effect"),
        (STRIP + "'~^/v[12]/api'", "strip_prefix has no effect"),
        ("listener.web.limits.request_line_size = '64KiB'", "above limits.header_size"),
        (UNIX + "listener.web.limits.connections_per_client = 5", "on a Unix socket"),
        (UNIX + "listener.web.proxy_protocol = true; listener.web.trusted_proxies = '::1'", "rejects every"),
        ("access_log.redact = 'client'", "is a field of the access log"),
        ("access_log = { format = 'combined', fields = 'status' }", "has no effect with this format"),
        ("access_log.fields = ['default', 'status']", 'already one of the "default" fields'),
        ("access_log.reveal = 'cookie'", "is not logged"),
        ("access_log.reveal = 'query:page'", "is not masked by default"),
        ("access_log.reveal = ['query', 'query:token']", "has no effect beside"),
        ("access_log = { reveal = 'query:token', redact = 'query' }", "because redact masks it"),
        ("access_log = { fields = 'header:accept', reveal = 'accept' }", "is not masked by default"),
        ("access_log = { fields = 'header:cookie', reveal = 'cookie', redact = 'cookie' }", "also in redact"),
        ("access_log.output = 'syslog:server=10.0.0.1'", "not a valid log destination"),
        ("admin.tokens = { name = 'a', token = 'a', role = 'write', hosts_max = 5 }", "hosts_max has no"),
        ("admin.tokens = { name = 'a', token = 'a', role = 'write', weight_max = 5 }", "weight_max has no"),
        ("kubernetes = { server = 'http://127.0.0.1:8001', ca = 'a.pem' }", "ca has no effect"),
        (CLUSTER + "cluster.store = 'etcd://a'; cluster.store_password = 'a'", "has no user name"),
        (FIXED + f"route.f.plugins = {{ use = 'sticky', secret = {SECRET} }}", "sticky plugin has no effect"),
        (FIXED + "route.f.plugins = { use = 'rewrite', add_prefix = '/a' }", "rewrite plugin has no effect"),
        (
            "u.host_header = 'backend'; route.r.plugins = { use = 'rewrite', host = 'a' }",
            "host has no effect",
        ),
        (f"route.r.path = '/app'; route.r.plugins = {{ {OIDC} }}", "no login can finish"),
        ("plugins.use = { use = 'trace', sample = '5%' }", "sample has no effect"),
        # Values that can never match or be sent.
        ("route.r.host = '[a.example, b.example]'", "is not an IPv6 address"),
        ("route.r.path = '~^api/'", "every path starts with /"),
        ("route.r.upgrade = '*'", "not a wildcard"),
        ("access_log.redact = ['query', 'query:key']", "masks the whole query string"),
        ("access_log.redact = 'query:utm_*'", "does not name one query parameter"),
        ("access_log.redact = 'query:'", "does not name one query parameter"),
        ("access_log.redact = 'x-*'", "not a wildcard"),
        ("access_log.format = '{header:user agent}'", "not a valid header name"),
        ("u.tls.server_name = 'https://a.example'", "is not a host"),
        ("u.health = { path = '/', host = 'http://a' }", "is not a host"),
        ("u.health = { path = '/', interval = '0.1ms' }", "too short"),
        ("u.host_header = '::1'", "is not a host"),
        ("kubernetes.server = 'http://['", "is not an http:// or https:// URL"),
        ("kubernetes.server = 'https://a.example/?a'", "must not have a user name, a query"),
        ("kubernetes.server = 'http://127.0.0.1@example'", "must not have a user name, a query"),
        ("acme.directory = 'https://'", "is not an https:// URL"),
        (CLUSTER + "cluster.join = 'srv://_lb._tcp.example'", "not a valid member address"),
        # Fields that only Accord's own processes exchange.
        ("instance.'*public_files' = true", "is not a valid key"),
        ("instance.'*private' = []", "is not a valid key"),
        ("listener.web.'*pages' = {}", "is not a valid key"),
        ("listener.web.tls = { acme = 'a.example', '*directory' = '/' }", "is not a valid key"),
        ("plugins.'*code' = {}", "is not a valid key"),
    ],
)
def test_setting_without_effect_is_rejected(workdir: ConfigDir, settings: str, message: str) -> None:
    [problem] = workdir.errors(config_with(settings))

    assert message in problem.message
    assert problem.hint
    assert problem.line


@pytest.mark.slow
@pytest.mark.parametrize(
    ("entry", "message"),
    [
        ("use = 'compress', types = []", "must not be empty"),
        ("use = 'compress', types = '*/json'", "not a valid MIME type pattern"),
        ("use = 'cors', origins = 'https://a.example:443'", 'write "https://a.example"'),
        ("use = 'cors', origins = 'https://user@a.example'", "not an origin that a browser can send"),
        ("use = 'cors', origins = '*', methods = 'put'", 'write "PUT"'),
        ("use = 'cors', origins = 'https://a', credentials = true, expose = '*'", "browsers then ignore"),
        ("use = 'fault', abort = '1%', delay = '2s'", "delay has no effect"),
        ("use = 'fault', delay_share = '1%', status = 500", "status has no effect"),
        ("use = 'fault', header = 'x-request-id'", "plugins cannot read"),
        ("use = 'headers'", "no change is configured"),
        ("use = 'headers', errors = true, request.remove = 'a'", "errors has no effect"),
        ("use = 'headers', response.remove = 'x-debug-*'", "not a wildcard"),
        ("use = 'headers', request.remove = '*'", "not a wildcard"),
        ("use = 'headers', response.set.x-ip = '$remote_addr'", "is not replaced"),
        ("use = 'headers', response.set.x-ip = '{http.request.host}'", "not a valid placeholder"),
        (JWT + ", refresh = '1h'", "refresh has no effect"),
        (JWT + ", header = 'proxy-authorization'", "plugins cannot read"),
        (JWT + ", cookie = 'a=b'", "not a valid cookie name"),
        ("use = 'maintenance', page = 'lb.toml', body = 'a'", "body has no effect"),
        ("use = 'maintenance', exempt_paths = '/api/*'", "not a wildcard"),
        (OIDC + ", logout = '/-/login'", "must be different"),
        (OIDC + ", callback = '/a//b'", 'write "/a/b"'),
        (OIDC + ", allow.groups = []", "no user could meet the rule"),
        ("use = 'rate_limit', rate = '1/s', by = 'header:api_key'", "underscore"),
        ("use = 'redirect', match = '(.*)', to = '/new$1'", "$1 is not replaced"),
        ("use = 'rewrite', match = '(.*)', to = '/new$1'", "$1 is not replaced"),
        ("use = 'rewrite', match = '(.*)', to = '/a b'", "%20"),
        ("use = 'rewrite', strip_prefix = '/api/*'", "not a wildcard"),
        (f"use = 'sticky', secret = {SECRET}, cookie = '__Host-a', path = '/a'", "browsers reject"),
        (f"use = 'sticky', secret = {SECRET}, header = 'content-length'", "Accord manages this header"),
    ],
)
def test_plugin_setting_without_effect_is_rejected(workdir: ConfigDir, entry: str, message: str) -> None:
    [problem] = workdir.errors(config_with(f"plugins.use = {{ {entry} }}"))

    assert message in problem.message


@pytest.mark.parametrize(
    "settings",
    [
        "u.hash_by = 'client_ip'; u.limits.queue = 100",
        "upstream_defaults = { hash_by = 'path', limits.queue = 5 }",
        "upstream_defaults.keepalive.idle_max = 1; u.protocol = 'h2'",
        "upstream_defaults.slow_start = '5s'; u.balance = 'hash'",
        "upstream_defaults.health = { path = '/', body = 'ok' }; u.health.type = 'tcp'",
        "upstream_defaults.retries.statuses = 503; u.retries.attempts = 1",
        "u.outlier = { errors = 0, eject = '1m' }",
        "access_log = { output = 'off', format = 'combined', redact = ['query', 'Authorization'] }",
        "access_log = { reveal = 'query', redact = 'query:token' }",
        "access_log.reveal = 'query:page_token'",
        "access_log = { output = 'syslog://logs', fields = 'header:Cookie', reveal = 'cookie' }",
        "access_log = { format = '{header:host}', redact = 'host' }",
        "access_log.redact = ['query:apiKey', 'query:user[pin]']",
        "listener.web.limits.header_size = '4KiB'",
        "upstream_defaults.tls.server_name = 'a.example'",
        "u.backends = 'srv://_a._tcp.b'; u.tls.verify = false",
        "route.r.split_by = 'cookie:a'",
        "route.r.method = 'POST'; route.r.cache = true",
        *(STRIP + path for path in ("'/'", "'=/api'", "'/%61pi/v1'", "['/v1', '/api']")),
        *(STRIP + path for path in ("'~^/ap'", "'~^/x?api'", "'~^/v1|^/api'", "'~[.]php$'")),
        STRIP + "'/v1'; listener.web.plugins = { use = 'rewrite', add_prefix = '/api' }",
        "route.r.path = '~^a?/b'",
        FIXED + "route.f.upgrade = []",
        "u.host_header = '[::1]:80'; u.health = { path = '/', host = '10.0.0.1:80' }",
        "plugins.use = { use = 'trace', endpoint = '${OTLP:-}', sample = '5%' }",
        f"route.r.path = ['/app', '/-/']; route.r.plugins = {{ {OIDC} }}",
    ],
)
def test_harmless_setting_is_accepted_and_can_be_shown(workdir: ConfigDir, settings: str) -> None:
    loaded = workdir.load(config_with(settings))

    assert loaded.warnings == ()
    if "secret" not in settings:  # A redacted secret cannot be loaded again.
        assert workdir.load(render_config(loaded.config)).warnings == ()


@pytest.mark.parametrize(
    ("settings", "warning"),
    [
        ("cache.memory = '1GiB'", "[cache] is not used"),
        ("cache.memory = '0'; route.r.cache = true", "route.r.cache is not used"),
        ("acme.email = 'ops@example.com'", "[acme] is not used, because no site gets its certificate"),
        (CLUSTER + "cluster.store = 'etcd://a'; cluster.voters = 5", "cluster.voters is not used"),
        ("listener.web.upstream = 'b'; upstream.b.backends = []", "listener.web.upstream is not used"),
    ],
)
def test_unused_shared_setting_causes_a_warning(workdir: ConfigDir, settings: str, warning: str) -> None:
    assert any(each.startswith(warning) for each in workdir.load(config_with(settings)).warnings)
