"""The fork server loads the config's built-in plugins and their libraries before it forks a worker."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from lb.config.load import load
from lb.control.workers.supervisor_client import preload_of
from lb.ipc import supervisor_messages as msg
from lb.ipc.message import encode_message
from lb.plugin.preload import preload_library, preload_plugin
from lb.support.typed_json import from_json
from lb.traits import BUILTIN_TRAITS

SITE = """
[listener.web]
address = "127.0.0.1:8080"
upstream = "app"
plugins = [{}]

[upstream.app]
backends = ["127.0.0.1:1"]
"""
JWT_SECRET = '{ use = "jwt", algorithms = "HS256", secret = "9f2c7d41b8e6035a9f2c7d41b8e6035a" }'
JWT_URL = (
    '{ use = "jwt", algorithms = "RS256", jwks_url = "https://127.0.0.1:1", issuer = [], audience = "a" }'
)


@pytest.mark.parametrize(
    ("entries", "expected"),
    [
        ("", msg.Preload()),
        (f'"request_id", {JWT_SECRET}', msg.Preload(("jwt", "request_id"), ("jwt",))),
        (JWT_URL, msg.Preload(("jwt",), ("aiohttp", "jwt"))),
    ],
)
def test_only_what_the_config_uses_is_preloaded(entries: str, expected: msg.Preload, tmp_path: Path) -> None:
    path = tmp_path / "lb.toml"
    path.write_text(SITE.format(entries))

    assert preload_of(load(str(path), {}).config) == expected


def test_settings_of_a_version_without_preloading_are_accepted() -> None:
    settings = msg.Settings(1, 0.0, 0.0, {"level": "info", "output": "stderr", "format": "text"})
    data = json.loads(encode_message(settings))
    del data["preload"]

    assert from_json(msg.Settings, data) == settings


def test_failed_preload_is_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "broken_library.py").write_text("raise SystemExit(1)")
    monkeypatch.syspath_prepend(tmp_path)

    preload_plugin("from_another_version")
    preload_library("missing_library")
    preload_library("broken_library")

    assert "broken_library" not in sys.modules


@pytest.mark.slow
def test_worker_finds_every_preloaded_plugin_and_none_starts_a_thread() -> None:
    script = """
import os, sys
from lb.ipc.supervisor_messages import Preload
from lb.plugin.loader import BUILTIN_DIRS, load_module
from lb.supervisor.fork_server import _preload_plugins
from lb.traits import BUILTIN_TRAITS

libraries = [name for each in BUILTIN_TRAITS.values() for name in each.libraries + each.service_libraries]
_preload_plugins(Preload(tuple(BUILTIN_TRAITS), tuple(libraries)))
assert len(os.listdir("/proc/self/task")) == 1
assert "aiohttp" in sys.modules
loaded = set(sys.modules)
for path in next(filter(os.path.isdir, BUILTIN_DIRS)).glob("*.py"):
    print(load_module({"stem": path.stem, "source": path.read_text(), "file": str(path)}).__name__ in loaded)
"""

    output = subprocess.check_output([sys.executable, "-c", script], text=True)

    assert output.split() == ["True"] * len(BUILTIN_TRAITS)


@pytest.mark.slow
def test_a_worker_builds_no_decoder_for_the_config_after_the_fork() -> None:
    script = """
from lb.ipc.supervisor_messages import Preload
from lb.model import Route
from lb.supervisor.fork_server import _prepare_workers
from lb.support import typed_json

_prepare_workers(Preload())
before = typed_json._converter.cache_info().misses
typed_json.prepare_converter(Route)
print(typed_json._converter.cache_info().misses - before)
"""

    assert subprocess.check_output([sys.executable, "-c", script], text=True) == "0\n"
