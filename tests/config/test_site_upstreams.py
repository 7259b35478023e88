"""A site, or a site's route with its own backends, accepts the keys of an upstream."""

import tomllib

import pytest

from config.harness import ConfigDir, schema_validator
from lb.config.display import toml_writer
from lb.config.display.diff import diff
from lb.config.display.key_docs import describe_key, dump_without_secrets
from lb.config.display.reference import render_page
from lb.config.display.sites_display import with_written_sites
from lb.config.sections.routes import RouteHandling
from lb.config.sections.sites_schema import UPSTREAM_OPTIONS, Site
from lb.config.sections.upstreams import Upstream
from lb.config.validation.privileged_settings import find_settings_requiring_token
from lb.config.values.section import config_keys

SITE = '[site.a]\nhost = "*"\ntls = false\n'
BACKENDS = 'backends = "https://127.0.0.1:9001"\n'
ROUTE = '[site.a.route.b]\npath = "/b/"\n'
OPTIONS = """\
balance = "hash"
hash_by = "path"
health = { path = "/up", headers = { X-Key = "marker" } }
outlier.errors = 2
panic_threshold = "0%"
retries.attempts = 3
timeouts = { connect = "1s", response_header = "5s" }
limits.wait_for_backend = true
buffer.request = "64KiB"
host_header = "backend"
via = false
backend_tls.verify = false
"""


def test_no_key_of_an_upstream_is_forgotten_or_ambiguous() -> None:
    others = config_keys(Upstream).keys() - UPSTREAM_OPTIONS.values()

    assert others == {"backends", "primary", "without_quorum"}
    assert UPSTREAM_OPTIONS.keys().isdisjoint(config_keys(RouteHandling))
    for key, name in UPSTREAM_OPTIONS.items():
        assert Site.model_fields[key].annotation == Upstream.model_fields[name].annotation


@pytest.mark.parametrize(("table", "name"), [(SITE, "a"), (SITE + ROUTE, "a.b")])
def test_keys_mean_the_same_as_in_an_upstream(workdir: ConfigDir, table: str, name: str) -> None:
    flat = f'{SITE}upstream = "x"\n[upstream.x]\n{BACKENDS}{OPTIONS.replace("backend_tls", "tls")}'

    assert workdir.load(table + BACKENDS + OPTIONS).config.upstream == {
        name: workdir.load(flat).config.upstream["x"]
    }


def test_keys_belong_to_the_backends_next_to_them(workdir: ConfigDir) -> None:
    own = f'[site.a.route.c]\npath = "/c/"\n{BACKENDS}'
    config = workdir.load(SITE + BACKENDS + OPTIONS + ROUTE + own).config

    assert config.route["a.b"].upstream == "a"
    assert config.upstream["a.c"] == Upstream(backends=config.upstream["a"].backends)


def test_runtime_hosts_with_their_own_backends(workdir: ConfigDir) -> None:
    text = '[site.a]\nruntime_hosts = { allow = "*", own_backends = true }\nbalance = "least_requests"'

    assert workdir.load(text).config.upstream["a"].balance == "least_requests"


def test_keys_are_validated_together_with_the_defaults(workdir: ConfigDir) -> None:
    text = f'{SITE}{BACKENDS}drain.soft_timeout = "10m"\n[upstream_defaults]\ndrain.timeout = "1h"'
    drain = workdir.load(text).config.upstream["a"].drain

    assert (drain.soft_timeout, drain.timeout) == (600, 3600)


@pytest.mark.parametrize(
    ("before", "line", "expected"),
    [
        ('files = "."\n', 'balance = "random"', "balance has no effect without backends"),
        ('upstream = "x"\n', "retries.attempts = 3", "retries has no effect with upstream"),
        (BACKENDS + ROUTE, 'timeouts.connect = "1s"', "timeouts has no effect without backends"),
        (BACKENDS + ROUTE, "backend_tls.verify = false", "backend_tls has no effect without backends"),
        (BACKENDS, 'balance = "least_conn"', 'the default, "auto"'),
        (BACKENDS, 'hash_by = "path"', "hash_by has no effect"),
        (BACKENDS, "retries.attempts = 0", "between 1 and 10"),
        (BACKENDS, "timeouts = 3", "is not a table"),
        (BACKENDS, 'timeouts.total = "1s"', 'timeout = "30s"'),
        (BACKENDS, 'primary = "elect"', "only to TCP connections"),
        (BACKENDS, 'lb_policy = "random"', "write balance"),
        (BACKENDS, 'backend_tls.ca = "missing.pem"', "missing.pem"),
        (ROUTE + BACKENDS, 'backend_tls.cert = "a.pem"', "cert requires key"),
        (ROUTE + BACKENDS, "tls.verify = false", "write backend_tls"),
        ('backends = "127.0.0.1:1"\n', "backend_tls.verify = false", "no backend uses TLS"),
        ('[site.c]\nhost = "c.test"\n', "tls = { verify = false }", "write backend_tls"),
        (f'{BACKENDS}response_timeout = "1s"\n', 'timeouts.stall = "2s"', "response_timeout overrides it"),
        (f'response_timeout = "1s"\n{ROUTE}{BACKENDS}', 'timeouts.stall = "2s"', "overrides it"),
        ("", 'respond = { body = "hi" }', "add status = 200"),
    ],
)
def test_error_is_at_the_line_in_the_site(workdir: ConfigDir, before: str, line: str, expected: str) -> None:
    [problem] = workdir.errors(f"{SITE}{before}{line}\n[upstream.x]\n{BACKENDS}")

    assert problem.line == (SITE + before).count("\n") + 1
    assert expected in f"{problem.message}; {problem.hint}"


def test_shown_site_has_the_written_keys_without_secrets(workdir: ConfigDir) -> None:
    config = workdir.load(SITE + BACKENDS + OPTIONS + ROUTE + BACKENDS + OPTIONS).config

    shown = with_written_sites(dump_without_secrets(config), config, "lb.toml", {})

    expected = tomllib.loads(OPTIONS.replace("X-Key", "x-key").replace("marker", "***"))
    for table in (shown["site"]["a"], shown["site"]["a"]["route"]["b"]):
        assert {key: value for key, value in table.items() if key in UPSTREAM_OPTIONS} == expected
    assert workdir.load(toml_writer.dumps(shown).replace("***", "marker")).config.upstream == config.upstream


def test_new_health_check_is_reported_without_its_defaults(workdir: ConfigDir) -> None:
    old, new = (workdir.load(SITE + BACKENDS + each).config for each in ("", 'health.path = "/up"'))

    assert diff(old, new).changed == ['upstream.a.health set to { path = "/up" }']


def test_schema_and_documentation() -> None:
    for table in (SITE, SITE + ROUTE):
        text = f'listener.w.address = ":1"\n{table}balance = "fastest"'
        assert not schema_validator().is_valid(tomllib.loads(text))
    assert "default: 2" in describe_key("site.route.retries.attempts")
    assert render_page().count("balance) |") == 1


def test_backend_tls_files_need_a_token_in_a_rollout() -> None:
    assert any(find_settings_requiring_token(tomllib.loads(f'{SITE}{ROUTE}backend_tls.ca = "/a"')))
