"""An empty variable never widens a route, and no error shows a variable's value."""

import pytest

from config.harness import SMALLEST, ConfigDir

ROUTE = SMALLEST + "[route.a]\n"
TO_APP = ROUTE + 'upstream = "app"\n'
SITE = '[site.a]\nhost = "a.example"\ntls = false\nbackends = "127.0.0.1:9001"\n'


@pytest.mark.parametrize(
    "text",
    [
        ROUTE + 'files = "/srv/${X}"',
        ROUTE + 'files = "${X}/"',
        SITE + 'files = "/srv/${X}${X}/."',
        SITE + 'protocol = "fastcgi"\nfastcgi.root = "/srv/${X}"',
        SITE + 'route.b.path = ["/b", "/hooks/${X}/"]',
        TO_APP + 'path = "~^/hooks/${X}(/|$)"',
        TO_APP + 'header.authorization = "Bearer${X}*"',
        SITE + 'route.b.cookie.key = "=${X}"',
        SITE + 'route.b.query.key = "${X}"',
        SITE + 'plugins = { use = "rewrite", add_prefix = "/tenants/${X}" }',
        SITE + 'route.b = { path = "/b", plugins = [{ use = "rewrite", add_prefix = "/${X}/" }] }',
        SITE + 'plugins = { use = "authorize", allow.user = ["ann", "*${X}"] }',
        SITE + '[plugins]\nuse = { use = "authorize", allow.group = "${X}*" }',
    ],
)
def test_empty_variable_that_widens_a_route_is_refused(workdir: ConfigDir, text: str) -> None:
    problem = workdir.errors(text, {"X": ""})[0]

    assert problem.message.startswith("environment variable X is empty, so ")
    assert '"${X:-}"' in problem.hint


@pytest.mark.parametrize(
    ("setting", "warns"),
    [
        ('path = "${X}/api/"', True),
        ('path = "/api${X}"', True),
        ('host = "shop${X}.example"', True),
        ('plugins = { use = "headers", response.set.path = "v${X}" }', True),
        ('plugins = { use = "rewrite", add_prefix = "/v1${X}" }', True),
        ('plugins = { use = "rewrite", add_prefix = "/a/${X:-}" }', False),
        ('path = "/api/${X:-}"', False),
        ('header.x-key = "=${X:-}"', False),
    ],
)
def test_other_empty_variables_load(workdir: ConfigDir, setting: str, warns: bool) -> None:
    warnings = workdir.load(TO_APP + setting, {"X": ""}).warnings

    assert any("variable X is empty" in each for each in warnings) == warns


@pytest.mark.parametrize(
    "value", ["Zq9k", "Zq9k-0123456789", "Zq9k" * 60, "a.example:Zq9kZq9k, /Zq9kZq9k'\tb"]
)
@pytest.mark.parametrize(
    "text",
    [
        'include = "${X}"',
        'include = "conf/${X}.toml"\n' + SMALLEST,
        TO_APP + 'timeout = "${X}"',
        TO_APP + 'host = "x${X}/"',
        TO_APP + 'path = "x${X}"',
        TO_APP + 'error_pages.502 = "${X}"',
        TO_APP + 'plugins = { use = "basic_auth", file = "${X}" }',
        TO_APP + 'plugins = "${X}"',
        ROUTE + 'upstream = "${X}"',
        SITE + 'route.b = { path = "/b", backends = "${X}" }',
    ],
)
def test_errors_show_no_value_of_a_variable(workdir: ConfigDir, text: str, value: str) -> None:
    printed = "\n".join(map(str, workdir.errors(text, {"X": value})))

    assert "zq9k" not in printed.lower()


def test_error_quotes_a_value_as_it_is_written(workdir: ConfigDir) -> None:
    assert workdir.errors(TO_APP + 'timeout = "${X}x"', {"X": "1"})[0].message.startswith('"${X}x" is not')


def test_warning_about_an_include_shows_no_value(workdir: ConfigDir) -> None:
    (warning,) = workdir.load('include = "${X}/*.toml"' + SMALLEST, {"X": "Zq9k"}).warnings

    assert "Zq9k" not in warning


GUARDED = 'upstream = "app"\nplugins = { use = "ip_filter", allow = "10.0.0.0/8" }\n'


@pytest.mark.parametrize("value", ["Zq9k-0123456789", "Zq9k.01234/Zq9k"])
@pytest.mark.parametrize(
    "text",
    [
        f'{SMALLEST}[route.all]\nupstream = "app"\n[route.hook]\npath = "/hook/${{X}}"\n{GUARDED}',
        TO_APP + 'path = "~^/api/${X}$"\n[route.api]\npath = "/api/"\nupstream = "app"',
    ],
)
def test_warnings_show_no_value_of_a_variable(workdir: ConfigDir, text: str, value: str) -> None:
    (warning,) = workdir.load(text, {"X": value}).warnings

    assert "${X}" in warning
    assert "Zq9k" not in warning


def test_warning_names_a_table_that_is_named_like_a_value(workdir: ConfigDir) -> None:
    text = TO_APP + 'host = "${X}.example"\n[upstream.production]'

    (warning,) = workdir.load(text, {"X": "production"}).warnings

    assert warning.startswith("upstream.production is not used")
