"""Validation of a route's cache settings."""

from pathlib import Path

import pytest

from harness.worker_config import build_worker_config
from lb.config.load import LoadedConfig, load
from lb.config.source.diagnostics import ConfigErrors
from lb.control.reload.reloader import keep_restart_only_settings
from lb.model import RouteCache

CONFIG = """
[listener.web]
address = "127.0.0.1:80"
[upstream.app]
backends = ["127.0.0.1:81"]
[route.app]
upstream = "app"
[route.app.cache]
"""


def load_cache(tmp_path: Path, settings: str) -> RouteCache | None:
    path = tmp_path / "lb.toml"
    path.write_text(CONFIG + settings)
    return build_worker_config(load(str(path), {}).config, "a", "lb-1").routes[0].cache


@pytest.mark.parametrize(("setting", "parent"), [("", "state/cache"), ('cache_dir = "media"', "media")])
def test_each_instance_has_its_own_cache_directory(tmp_path: Path, setting: str, parent: str) -> None:
    path = tmp_path / "lb.toml"
    path.write_text(f'{CONFIG}[cache]\ndisk = "1GiB"\n[instance]\n{setting}')
    config = load(str(path), {"STATE_DIRECTORY": str(tmp_path / "state")}).config
    disks = [build_worker_config(config, name, "lb-1").cache_disk for name in ("a", "b")]
    directories = {Path(each.directory) for each in disks if each is not None}
    assert [each.parent for each in directories] == [tmp_path / parent] * 2


def test_settings_reach_the_workers(tmp_path: Path) -> None:
    settings = 'ignore_cookies = "*"\nignore_query = ["utm_*", "a[]"]\nstale_if_error = "1m"'
    expected = RouteCache(stale_if_error=60.0, ignore_cookies=("*",), ignore_query=("utm_*", "a[]"))
    assert load_cache(tmp_path, settings) == expected


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ('ignore_cookies = "_ga, _gid"', "not a valid cookie name"),
        ('ignore_cookies = "_ga=1"', "not a valid cookie name"),
        ('ignore_cookies = ""', "not a valid cookie name"),
        ('ignore_query = "utm_.*"', "not a valid query parameter name"),
        ('ignore_query = "*_id"', "not a valid query parameter name"),
        ('ignore_query = "?ref"', "not a valid query parameter name"),
        ('stale = "1m"\nstale_if_error = "1m"', "stale_if_error has no effect"),
    ],
)
def test_setting_without_an_effect_is_rejected(tmp_path: Path, settings: str, message: str) -> None:
    with pytest.raises(ConfigErrors, match=message):
        load_cache(tmp_path, settings)


def load_with_files(tmp_path: Path, setting: str) -> LoadedConfig:
    """Load a config that serves the directory `www`, and has one setting in `[instance]`."""
    (tmp_path / "www").mkdir(exist_ok=True)
    path, files = tmp_path / "lb.toml", '[route.files]\npath = "/files/"\nfiles = "www"'
    path.write_text(f'{CONFIG}{files}\n[cache]\ndisk = "1GiB"\n[instance]\n{setting}')
    return load(str(path), {"STATE_DIRECTORY": str(tmp_path / "state")})


@pytest.mark.parametrize("key", ["cache_dir", "data_dir"])
def test_moved_directory_stays_private_until_the_restart(tmp_path: Path, key: str) -> None:
    running, wanted = (load_with_files(tmp_path, f'{key} = "{each}"').config for each in ("www/old", "new"))
    reloaded = keep_restart_only_settings(running, wanted)
    assert f"{tmp_path}/www/old/" in build_worker_config(reloaded, "a", "lb-1").private


@pytest.mark.parametrize(
    ("directory", "warns"), [(".", True), ("www", True), ("ww", False), ("www/a", False)]
)
def test_cache_directory_that_hides_a_site_is_reported(tmp_path: Path, directory: str, warns: bool) -> None:
    warnings = load_with_files(tmp_path, f'cache_dir = "{directory}"').warnings
    assert any("inside instance.cache_dir" in each for each in warnings) is warns
