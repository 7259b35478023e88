"""Static file routes: valid key combinations, and files that are never served."""

from pathlib import Path

import pytest

from harness.worker_config import build_worker_config
from lb.config.load import ConfigErrors, load

ROUTE = '[listener.web]\naddress = ":8080"\n[route.site]\nfiles = "site"\n'


def loaded(workdir: Path, text: str):  # type: ignore[no-untyped-def]
    """Load a config next to a site directory."""
    (workdir / "site").mkdir(exist_ok=True)
    (workdir / "lb.toml").write_text(text)
    return load(str(workdir / "lb.toml"), {})


def test_state_and_output_files_are_private(tmp_path: Path) -> None:
    text = '[log]\noutput = "lb.log"\n[access_log]\noutput = "logs/access.log"\n' + ROUTE
    found = build_worker_config(loaded(tmp_path, text).config, "a", "lb")
    assert {"lb.toml", "lb.log", "logs/access.log"} <= {
        each.removeprefix(f"{tmp_path}/") for each in found.private
    }
    assert f"{tmp_path}/lb-data/" in found.private
    assert found.routes[0].files is not None
    assert found.routes[0].files.directory == f"{tmp_path}/site"


@pytest.mark.parametrize(
    ("more", "message"),
    [
        ('fallback = "/a.html"\nupstream = "app"', "both fallback and upstream"),
        ("respond = { status = 404 }", "both files and respond"),
        ('fallback = "/.env"', "not the path of a file"),
        ('fallback = "/404"', "not the path of a file"),
        ('types = { "tar.gz" = "a/b" }', "not a valid file extension"),
        ('types = { x = "binary" }', "is not a MIME type"),
        ('cache_control = "max-age=\\u00fc"', "ASCII"),
        ('allow_dotfiles = "*.js"', "no name that starts with a dot"),
        ('allow_dotfiles = "**/.a"', "not supported"),
        ('allow_dotfiles = "../.a"', "segment"),
        ('allow_dotfiles = "/"', "segment"),
        ('internal = true\nupstream = "app"', "upstream has no effect on an internal route"),
        ('internal = true\nfallback = "/a.html"', "fallback has no effect on an internal route"),
        ('internal = true\nplugins = ["request_id"]', "plugins has no effect on an internal route"),
        ('x_accel_redirect = "site"', "no effect without upstream"),
        ('upstream = "app"\nx_accel_redirect = "site"', "is not an internal route"),
        ('upstream = "app"\nx_accel_redirect = "other"', "unknown route"),
        ('[route.a]\npath = "/a"\nupstream = "app"\ninternal = true', "internal has no effect without files"),
        ('[route.a]\npath = "/a"\nfiles = "site/"\ninternal = true', "any client could download"),
        (
            'plugins = { use = "ip_filter", deny = "192.0.2.1" }\n'
            '[route.a]\npath = "/a"\nfiles = "site/"\ninternal = true',
            "any client could download",
        ),
        (
            'internal = true\nhost = "a"\n[route.b]\nhost = "b"\nupstream = "app"\nx_accel_redirect = "site"',
            "no host in common",
        ),
    ],
)
def test_incompatible_keys_are_rejected(tmp_path: Path, more: str, message: str) -> None:
    with pytest.raises(ConfigErrors, match=message):
        loaded(tmp_path, f'{ROUTE}{more}\n[upstream.app]\nbackends = ["127.0.0.1:1"]\n')


def test_missing_directory_causes_a_warning(tmp_path: Path) -> None:
    warnings = loaded(tmp_path, ROUTE.replace('"site"', '"dist"')).warnings
    assert any("route.site.files" in each and "no such file" in each for each in warnings)


def test_hidden_chunk_causes_a_warning_until_it_is_allowed(tmp_path: Path) -> None:
    (tmp_path / "site/assets").mkdir(parents=True)
    for name in (".env", ".config.js", "assets/.DS_Store", "assets/.eslintrc.js", "assets/.pnpm-a.js"):
        (tmp_path / "site" / name).touch()
    [warning] = loaded(tmp_path, ROUTE).warnings
    assert "assets/.pnpm-a.js" in warning
    assert "allow_dotfiles" in warning
    assert not loaded(tmp_path, ROUTE + 'allow_dotfiles = ".pnpm-*"').warnings


def test_internal_route_that_nothing_names_causes_a_warning(tmp_path: Path) -> None:
    [warning] = loaded(tmp_path, ROUTE + "internal = true").warnings
    assert "route.site is internal and no x_accel_redirect names it" in warning


SITE = '[listener.web]\naddress = ":8080"\n[site.a]\nhost = "a.test"\ntls = false\nfiles = "site"\n'
APP = '[upstream.app]\nbackends = ["127.0.0.1:1"]\n[route.app]\npath = "/app/"\nupstream = "app"\n'
API = 'route.api = { path = "/api/", backends = "127.0.0.1:1" }\n'


@pytest.mark.parametrize(
    ("text", "has_backends"),
    [
        (SITE, False),
        (SITE + 'backends = "127.0.0.1:1"', True),
        (SITE + API, True),
        (SITE + '[site.b]\nhost = "b.test"\ntls = false\nbackends = "127.0.0.1:1"', False),
        (ROUTE, False),
        (ROUTE + APP, True),
        (ROUTE + APP + 'host = "b.test"', True),
        (ROUTE + 'host = "a.test"\n' + APP + 'host = "*.test"', True),
        (ROUTE + 'host = "*.test"\n' + APP + 'host = "b.test"', True),
        (ROUTE + 'host = "a.test"\n' + APP + 'host = "b.test"', False),
        (
            ROUTE.replace("[route", 'upstream = "app"\n[route')
            + 'path = "/a/"\n'
            + APP.partition("[route")[0],
            True,
        ),
    ],
)
def test_a_route_knows_whether_its_site_has_backends(tmp_path: Path, text: str, has_backends: bool) -> None:
    (tmp_path / "site").mkdir()

    routes = build_worker_config(loaded(tmp_path, text).config, "a", "lb").routes

    assert [each.files.beside_backends for each in routes if each.files] == [has_backends]


def test_withheld_fallback_causes_a_warning(tmp_path: Path) -> None:
    [warning] = loaded(tmp_path, SITE + API + 'fallback = "/index.php"').warnings

    assert "site.a.fallback: /index.php is not served" in warning
