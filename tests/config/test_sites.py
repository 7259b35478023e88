"""What sites expand into, and the errors that keep a route from bypassing a site's protection."""

import tomllib
from collections.abc import Mapping
from textwrap import dedent

import pytest
import trustme

from config.harness import ConfigDir
from harness.worker_config import build_worker_config
from lb.config.load import ConfigErrors, LoadedConfig, load
from lb.config.sections.schema import Config
from lb.config.source.rollout import StoredRollout, describe_toml_error, inline_includes, strip_local_sections
from lb.config.validation.privileged_settings import find_settings_requiring_token
from lb.config.values.secrets import DUMP_PLAINTEXT
from lb.registry.splits import Split
from lb.registry.values import Actor, ChangeStamp

pytestmark = pytest.mark.usefixtures("maintenance_plugin")

SHOP = '[site.shop]\nhost = "example.com"\nbackends = "127.0.0.1:8000"\n'
PLAIN = f"{SHOP}tls = false\n"
OFFICE = '{ use = "ip_filter", allow = "10.0.0.0/8" }'
GUARDED = f"{SHOP}plugins = {OFFICE}\n"
ADMIN = f'{SHOP}route.admin = {{ path = "/admin/", plugins = {OFFICE} }}\n'
TWO_LISTENERS = 'listener.a.address = ":80"\nlistener.b = { address = ":8443", tls = true }\n'
SECRET = "marker-0123456789-abcdef-0123456789"


def write_certificate(workdir: ConfigDir, *names: str) -> str:
    pair = trustme.CA().issue_cert(*names)
    workdir.write(pair.cert_chain_pems[0].bytes(), "c.pem")
    workdir.write(pair.private_key_pem.bytes(), "k.pem")
    (workdir.path / "k.pem").chmod(0o600)
    return 'tls = { cert = "c.pem", key = "k.pem" }\n'


def test_three_lines_are_a_complete_https_config(workdir: ConfigDir) -> None:
    loaded = workdir.load(SHOP)
    config = loaded.config

    assert {name: each.address for name, each in config.listener.items()} == {
        "http": [":80"],
        "https": [":443"],
    }
    assert [each.acme for each in config.listener["https"].tls] == [["example.com"]]
    assert {name: each.listener for name, each in config.route.items()} == {
        "shop": ["https"],
        "_https": ["http"],
    }
    assert list(config.upstream) == ["shop"]
    assert loaded.warnings == ()


def test_a_site_without_tls_gets_only_a_plain_listener(workdir: ConfigDir) -> None:
    config = workdir.load(PLAIN).config

    assert (list(config.listener), list(config.route)) == (["http"], ["shop"])


def test_sites_share_one_redirect_and_one_acme_entry(workdir: ConfigDir) -> None:
    text = "".join(f'[site.s{each}]\nhost = "s{each}.example.com"\n' for each in range(3))
    config = workdir.load(text).config

    hosts = [f"s{each}.example.com" for each in range(3)]
    assert [each.acme for each in config.listener["https"].tls] == [hosts]
    assert [each.host for each in config.route.values() if each.plugins] == [hosts]


@pytest.mark.parametrize(
    ("host", "acme", "self_signed", "target"),
    [
        ("example.com", "", False, None),
        ("shop.internal", "", True, "https://{host}:8443{path}?{query}"),
        ("shop.internal", 'acme.directory = "https://ca.internal/"', False, None),
        ("127.0.0.1", "", True, "https://{host}:8443{path}?{query}"),
    ],
)
def test_the_name_decides_the_certificate_and_the_redirect_port(
    workdir: ConfigDir, host: str, acme: str, self_signed: bool, target: str | None
) -> None:
    config = workdir.load(f'{TWO_LISTENERS}{acme}\n[site.a]\nhost = "{host}"\n').config

    [entry] = config.listener["b"].tls
    assert (entry.self_signed, entry.acme) == (([host], []) if self_signed else ([], [host]))
    assert config.route["_https"].plugins[0].settings == ({"to": target} if target else {"https": True})
    assert not (workdir.path / "lb-data").exists(), "checking a config creates no files"


def test_what_a_nested_route_inherits(workdir: ConfigDir) -> None:
    for name in ("site.html", "own.html", "www/index.html"):
        workdir.write("page", name)
    routes = workdir.load(f"""
        [site.a]
        host = "example.com"
        backends = "127.0.0.1:8000"
        cache = true
        body_max = "1MiB"
        timeout = "5s"
        error_pages = {{ 502 = "site.html", 503 = "site.html" }}
        plugins = [{OFFICE}, "request_id", {{ use = "sticky", secret = "{SECRET}" }}]
        route.same = {{ path = "/same/", body_max = "2MiB", error_pages.503 = "own.html" }}
        route.other = {{ path = "/other/", backends = "127.0.0.1:8001", plugins = "compress" }}
        route.files = {{ path = "/files/", files = "www", skip = "ip_filter" }}
        route.fixed = {{ path = "/fixed/", respond.status = 204 }}
    """).config.route

    def summary(name: str) -> tuple[object, ...]:
        route = routes[name]
        plugins = [each.use for each in route.plugins]
        return route.upstream, bool(route.cache), route.body_max, route.timeout, plugins

    assert summary("a.same") == ("a", True, 2 << 20, 5, ["ip_filter", "request_id", "sticky"])
    assert summary("a.other") == (
        "a.other",
        False,
        1 << 20,
        5,
        ["ip_filter", "request_id", "sticky", "compress"],
    )
    assert summary("a.files") == (None, False, None, 5, ["request_id"])
    assert summary("a.fixed") == (None, False, None, 0, ["ip_filter", "request_id"])
    pages = {status: name.rpartition("/")[2] for status, name in routes["a.same"].error_pages.items()}
    assert pages == {"502": "site.html", "503": "own.html"}


def test_a_runtime_split_moves_the_routes_that_inherit_the_destination(workdir: ConfigDir) -> None:
    config = workdir.load(f"""
        upstream.canary.backends = "127.0.0.1:8001"
        {PLAIN}
        route.same.path = "/same/"
        route.own = {{ path = "/own/", upstream = "shop" }}
    """).config
    shares = (("shop", 0.9), ("canary", 0.1))
    split = Split(shares=shares, changed=ChangeStamp(Actor(), 1, 0.0))

    routes = build_worker_config(config, "a", "lb", splits={"shop": split}).routes

    assert {each.name: each.split for each in routes} == {"shop": shares, "shop.same": shares, "shop.own": ()}


def test_the_expanded_config_survives_the_transfer_between_processes(workdir: ConfigDir) -> None:
    config = workdir.load(f'{GUARDED}deny = "/x/"\nroute.a.path = "/a/"\n').config

    copy = Config.model_validate(config.model_dump(mode="json", context=DUMP_PLAINTEXT, exclude_unset=True))

    assert build_worker_config(copy, "a", "lb") == build_worker_config(config, "a", "lb")
    assert "*" not in config.model_dump_json(include={"route"})


# Each config has one error, on the line that ends with "#!".
ERRORS = [
    ('[site.a] #!\nbackends = "127.0.0.1:1"', "a site requires host"),
    (SHOP + '[site.b]\nhost = "EXAMPLE.com." #!', 'already belongs to site "shop"'),
    (SHOP + '[site.b]\nhost = "b.com"\nredirect_from = "example.com" #!', "already belongs"),
    (SHOP + 'redirect_from = "example.com" #!', "listed twice"),
    ('site.a = { host = "*", tls = false }\nsite.b = { host = "*", tls = false } #!', "already belongs"),
    ('[site.a]\nhost = "*" #!', "cannot be obtained automatically"),
    ('[site.a]\nhost = ["*", "a.com"] #!', "cannot be combined"),
    ('[site.a]\nhost = "*.a.com"\nredirect_from = "a.com" #!', "must not be a wildcard"),
    (SHOP + '[site.a]\nhost = [\n"a.com",\n"*.a.com", #!\n]', "requires the DNS-01 challenge"),
    ('[site."a.b"] #!\nhost = "a.com"', "must not contain a dot"),
    (SHOP + 'route._x.path = "/x" #!', "must not contain a dot"),
    (SHOP + f'route.{"x" * 60}.path = "/x" #!', "longer than 63"),
    (
        'route.shop = { host = "b.com", respond.status = 200 }\n[site.shop] #!\nhost = "a.com"',
        "already defined",
    ),
    ('upstream.a = {}\n[site.a]\nhost = "a.com"\nbackends = "127.0.0.1:1" #!', "already defined"),
    ('listener.web.address = ":80"\n[site.a] #!\nhost = "a.com"', "none of its listeners has TLS"),
    ('listener.web = { address = ":443", tls = true } #!\n' + PLAIN, "no site has one"),
    (SHOP + 'listener = "htps" #!', "no HTTP listener"),
    (SHOP + 'upstream = "shop" #!', "both backends and upstream"),
    (SHOP + 'route.a = { path = "/a", health.path = "/" } #!', "no effect without backends"),
    (SHOP + 'route.a = { path = "/a", host = "b.com" } #!', 'unknown key "host"'),
    (SHOP + 'route.a = { path = "/a", deny = "/a/b" } #!', 'unknown key "deny"'),
    (SHOP + '[site.shop.route.a] #!\ntimeout = "1s"', "requires a condition"),
    (SHOP + 'route.a = { path = "/a", upstream = "nope" } #!', "unknown upstream"),
    (SHOP + 'route.a.path = "/a"\nroute.b.path = "/a/" #!', "match the same requests"),
    (SHOP + 'route.a = { path = "/a", "*site" = "b" } #!', "unknown key"),
    (SHOP + 'plugins = { use = "cors", "*owner" = "x" } #!', "not a valid key"),
    (SHOP + 'fallback = "/a.html" #!\nroute.a.path = "/a"', "no effect without files"),
    (SHOP + 'plugins = "nope" #!\nroute.a.path = "/a"', "unknown plugin"),
    (
        GUARDED + '[site.shop.route.a]\npath = "/a"\nplugins = { use = "cors", x = 1, origins = "*" } #!',
        "unknown key",
    ),
    (SHOP + 'error_pages.502 = "none.html" #!\nroute.a = { path = "/a" }', "No such file"),
    (SHOP + 'replace_errors = 502 #!\nroute.a.path = "/a"', "no page for 502"),
    (SHOP + 'tls = { cert = "none.pem", key = "none.pem" } #!', "none.pem"),
    (SHOP + 'timeout = "${UNSET}" #!\nroute.a.path = "/a"', "UNSET"),
    (PLAIN + 'client_auth = "require" #!\nroute.a.path = "/a"', "uses plain HTTP"),
    (SHOP + 'client_auth = "require" #!', "does not ask clients for a certificate"),
    (SHOP + '[route.a] #!\nhost = "example.com"\nupstream = "shop"', "would bypass"),
    (SHOP + '[route.a] #!\nhost = "example.com"\nupstream = "shop"\npassthrough = true', "would bypass"),
    (
        PLAIN.replace('"ex', '"*.ex') + '[route.a] #!\nhost = "a.b.example.com"\nupstream = "shop"',
        "would bypass",
    ),
    (PLAIN.replace("example.com", "*") + '[route.a] #!\npath = "/a"\nupstream = "shop"', "would bypass"),
    (SHOP + '[route.a] #!\npath = "/.git"\nrespond.status = 403', "would not protect"),
    (
        SHOP + f'[route.a] #!\nhost = "*.com"\nmethod = "PUT"\nupstream = "shop"\nplugins = {OFFICE}',
        "not protect",
    ),
    (
        SHOP + f'[route.a]\nhost = "b.com"\nupstream = "shop"\nplugins = {OFFICE[:-1]}, id = "a" }} #!',
        "outside a",
    ),
    (GUARDED + 'route.a = { path = "/a", skip = "jwt" } #!', "not a plugin of site"),
    (
        SHOP + f'plugins = [{OFFICE}, {OFFICE}]\nroute.a = {{ path = "/a", skip = "ip_filter" }} #!',
        "ambiguous",
    ),
    (ADMIN + f'plugins = {OFFICE}\nroute.a = {{ path = "/admin/a", skip = "ip_filter" }} #!', "ambiguous"),
    (
        ADMIN + f'plugins = {OFFICE.replace("10.", "11.")}\nroute.a.path = "/admin/a" #!',
        "takes requests from shop.admin",
    ),
    (ADMIN + 'route.a.path = "=/admin/a" #!', "takes requests from shop.admin"),
    (ADMIN + 'route.a = { path = "/admin", method = "GET" } #!', "takes requests from shop.admin"),
    (ADMIN.replace("/admin/", "~[.]php$") + 'route.a.path = "/a/" #!', "takes requests from shop.admin"),
    (ADMIN.replace('path = "/admin/"', 'method = "PUT"') + 'route.a.path = "/a/" #!', "takes requests"),
    (SHOP + 'deny = "/a/"\nroute.a.path = ["/a/b", "=/a"] #!', "no request can reach"),
    (SHOP + "deny = '~/[.]'\nroute.a.path = '/.well-known/' #!", "no request can reach"),
]


@pytest.mark.parametrize(("text", "message"), ERRORS, ids=[message for _, message in ERRORS])
def test_an_error_is_reported_once_at_the_written_line(workdir: ConfigDir, text: str, message: str) -> None:
    line = text[: text.index("#!")].count("\n") + 1

    problems = workdir.errors(text)

    assert [(each.line, message in each.message) for each in problems] == [(line, True)], problems


@pytest.mark.parametrize(
    "text",
    [
        ADMIN + 'route.a = { path = "/admin/a", skip = "ip_filter" }',
        ADMIN + f'route.a = {{ path = "/admin/a", plugins = {OFFICE} }}',
        ADMIN + 'route.a = { path = "/admin/a", respond.status = 204 }',
        ADMIN + 'route.a.path = ["/administration/", "~[.]css$"]',
        ADMIN.replace("/admin/", "~^/(a|b)x").replace("^/", "^/admin/") + 'route.a.path = "/a/"',
        SHOP + f'plugins = [{OFFICE}, {OFFICE[:-1]}, id = "b" }}]\nroute.a = {{ path = "/a", skip = "b" }}',
        SHOP + 'deny = "~[.]php$"\nroute.a.path = "/a.php/"',
        SHOP + '[site.b]\nhost = "*.com"\ntls = false',
        SHOP + '[route.a]\nhost = "*.example.com"\nupstream = "shop"',
        PLAIN.replace("example.com", "*") + '[route.a]\nhost = "a.com"\nupstream = "shop"',
        SHOP + 'plugins = { use = "rewrite", strip_prefix = "/v1" }\nroute.a.path = "/a/"',
        SHOP + '[listener.db]\naddress = ":5432"\nprotocol = "tcp"\nupstream = "shop"',
    ],
)
def test_deliberate_exceptions_are_accepted_without_a_warning(workdir: ConfigDir, text: str) -> None:
    assert workdir.load(text).warnings == ()


def test_a_route_must_not_run_the_fallback_without_a_client_certificate(workdir: ConfigDir) -> None:
    write_certificate(workdir, "a.com")
    text = f"""
        listener.web = {{ address = ":443", tls = true, client_auth = "request", client_ca = "c.pem" }}
        {SHOP}
        protocol = "fastcgi"
        fastcgi.root = "/srv"
        client_auth = "require"
        route.hooks = {{ path = "/hooks/", client_auth = "none" }}
    """

    assert any("runs /index.php without the client_auth" in each for each in workdir.messages(text))


def test_a_route_must_confirm_that_it_drops_a_client_certificate_check(workdir: ConfigDir) -> None:
    write_certificate(workdir, "a.com")
    text = f"""
        listener.web = {{ address = ":443", tls = true, client_auth = "request", client_ca = "c.pem" }}
        {SHOP}
        route.admin = {{ path = "/admin/", client_auth = "require" }}
        route.a.path = "/admin/a"
    """

    [problem] = workdir.errors(text)
    assert "without requiring a client certificate" in problem.message
    assert workdir.load(text + 'route.a.client_auth = "none"').config.route["shop.a"].client_auth == "none"


def test_site_warnings(workdir: ConfigDir) -> None:
    text = f"""
        {SHOP}{write_certificate(workdir, "example.com")}
        redirect_from = "www.example.com"
    """

    [uncovered] = workdir.load(text).warnings
    assert "is valid for www.example.com" in uncovered
    [no_port] = workdir.load('listener.a = { address = ":443", tls = true }\n' + SHOP).warnings
    assert "no plain HTTP listener" in no_port


def test_errors_in_included_files_name_the_file(workdir: ConfigDir) -> None:
    workdir.write(SHOP, "sites/a.toml")
    workdir.write('[site.b]\nhost = "b.com"\ntls = { cert = "x.pem", key = "x.pem" }\n', "sites/b.toml")

    [problem] = workdir.errors('include = "sites/*.toml"\n')
    assert (problem.file, problem.line) == ("sites/b.toml", 3)
    workdir.write('[site.shop.route.a]\npath = "/a"\n', "sites/b.toml")
    [problem] = workdir.errors('include = "sites/*.toml"\n')
    assert problem.message == "[site.shop] is defined twice"


# Rollouts and secrets.


def roll_out(workdir: ConfigDir, text: str, environ: Mapping[str, str] | None = None) -> LoadedConfig:
    workdir.write(SECRET, "ops.token")
    workdir.write(PLAIN + '[admin]\ntokens = { name = "ops", token_file = "ops.token", role = "admin" }\n')
    return load("lb.toml", environ or {}, rolled_out=lambda _: StoredRollout(1, "new.toml", dedent(text)))


@pytest.mark.slow
def test_a_rollout_of_many_files_has_errors_at_the_written_line(workdir: ConfigDir) -> None:
    for each in range(1000):
        workdir.write(
            f'# A site.\n[site.s{each}]\nhost = "s{each}.example.com"\n', f"new/sites/{each:03}.toml"
        )
    workdir.write('include = "sites/*.toml"\n[instance]\nworkers = 1\n', "new/lb.toml")

    def merged() -> str:
        return strip_local_sections(inline_includes("new/lb.toml"))[0]

    assert len(roll_out(workdir, merged()).config.route) == 1001
    workdir.write('[site.a]\nhost = "s700.example.com"\n', "new/sites/999.toml")
    workdir.write('\n[site.b]\nhost = "b.com"\nupstream = "none"\n', "new/sites/000.toml")
    with pytest.raises(ConfigErrors) as raised:
        roll_out(workdir, merged())
    places = [(each.file, each.line) for each in raised.value.problems]
    assert places == [("sites/000.toml", 4), ("sites/999.toml", 2)]


def test_a_site_in_two_files_of_a_rollout_is_reported_in_the_second(workdir: ConfigDir) -> None:
    workdir.write('include = "more/all.toml"\n' + SHOP)
    workdir.write('include = "b.toml"\n', "more/all.toml")
    workdir.write("\n" + SHOP, "more/b.toml")
    text = inline_includes("lb.toml")

    with pytest.raises(tomllib.TOMLDecodeError) as raised:
        tomllib.loads(text)
    message = describe_toml_error(text, "etc/lb.toml", raised.value)
    assert message.startswith("etc/more/b.toml: not valid TOML")
    assert "(at line 2," in message


FILE_SETTINGS = [
    'files = "ops.token"',
    'error_pages.503 = "ops.token"',
    'plugins = { use = "basic_auth", file = "ops.token" }',
    'plugins = [{ use = "maintenance", page = "ops.token" }]',
]
TABLES = [PLAIN, PLAIN + '[site.shop.route.a]\npath = "/a"\n']


@pytest.mark.parametrize("setting", FILE_SETTINGS)
@pytest.mark.parametrize("table", TABLES, ids=["site", "route"])
def test_the_rollout_rules_cover_the_files_of_sites(workdir: ConfigDir, table: str, setting: str) -> None:
    assert not list(find_settings_requiring_token(tomllib.loads(table)))
    assert list(find_settings_requiring_token(tomllib.loads(table + setting)))
    with pytest.raises(ConfigErrors, match="a rollout must not use"):
        roll_out(workdir, table + setting)


@pytest.mark.parametrize(
    "text",
    [
        *(table + 'plugins = { use = "headers", response.set.A = "${A}" }' for table in TABLES),
        *(table + 'plugins = ["cors", { use = "redirect", to = "/${A}" }]' for table in TABLES),
        GUARDED + 'route.a = { path = "/a", plugins = [{ use = "redirect", to = "/${A}" }] }',
        PLAIN + 'route.a = { path = "/a", respond = { status = 200, body = "${A}" } }',
        '[site.a]\nhost = "${A}.com"\nredirect_from = "b.com"',
        '[site.a]\nhost = ["b.test", "${A}.test"]',
    ],
)
def test_a_rollout_cannot_send_a_variable_to_clients(workdir: ConfigDir, text: str) -> None:
    with pytest.raises(ConfigErrors, match="this value is sent to clients") as raised:
        roll_out(workdir, text.replace('"cors"', '"request_id"'), {"A": "hidden-value"})
    assert "hidden-value" not in str(raised.value)


def test_files_named_in_nested_routes_are_never_served(workdir: ConfigDir) -> None:
    workdir.write("a:$2b$04$" + "a" * 53, "users")
    workdir.write("page", "503.html")
    text = f"""
        {PLAIN}
        route.a = {{ path = "/a", files = ".", error_pages.503 = "503.html" }}
        route.b = {{ path = "/b", plugins = {{ use = "basic_auth", file = "users" }} }}
    """

    private = workdir.load(text).config.instance.private
    assert str(workdir.path / "users") in private
    assert str(workdir.path / "503.html") not in private


def test_plugin_secrets_of_sites_are_masked(workdir: ConfigDir) -> None:
    entry = f'{{ use = "jwt", algorithms = "HS256", secret = "{SECRET}" }}'
    text = f'{SHOP}plugins = {entry}\nroute.a = {{ path = "/a", skip = "jwt", plugins = {entry} }}\n'

    assert SECRET not in workdir.load(text).config.model_dump_json()
    problems = workdir.errors(text.replace("HS256", "HS1"))
    assert len(problems) == 2
    assert all(SECRET not in repr(each) and "HS1" in each.source_line for each in problems)


def test_sites_with_different_listeners_can_have_one_host(workdir: ConfigDir) -> None:
    loaded = workdir.load("""
        [listener]
        a.address = ":80"
        b = { address = ":443", tls = true }
        c.address = ":8080"
        d = { address = ":8443", tls = true }
        e.address = ":9090"
        [site]
        one = { host = ["example.com", "one.com"], listener = ["a", "b"], backends = "127.0.0.1:1" }
        two = { host = "example.com", listener = ["c", "d"], backends = "127.0.0.1:2" }
    """)
    routes = loaded.config.route

    assert [(each.host, each.listener) for each in routes.values() if each.refusal] == [
        (["example.com"], ["e"]),
        (["one.com"], ["c", "d", "e"]),
    ]
    ports = [routes[name].plugins[0].settings.get("https_port") for name in ("_https", "_https.2")]
    assert ports == [None, 8443], "each site redirects to its own port"
    assert loaded.warnings == ()


def test_sites_with_one_host_must_not_share_even_a_redirecting_listener(workdir: ConfigDir) -> None:
    with pytest.raises(ConfigErrors, match='already belongs to site "shop" on listener "a"'):
        workdir.load(TWO_LISTENERS + SHOP + PLAIN.replace("shop", "plain") + 'listener = "a"')
