"""The new version of an upgrade loads the running config with its own code, or is rolled back."""

import shutil
from pathlib import Path

import pytest

from e2e.conftest import Make
from e2e.lifecycle.test_upgrade import supervisors
from harness.daemons.daemon import ROOT, Daemon, copy_of_package, under_load, until
from harness.daemons.other_version import CONFIG, NEW_SETTING, make_other_version
from harness.daemons.programs import lb

FAILS_IN_WORKERS = """
def start(self, start=IpFilter.start):
    if type(self.ctx).__name__ == "WorkerContext":
        raise RuntimeError("planted")
    start(self)
IpFilter.start = start
"""
UPSTREAM = """
[upstream.app]
backends = ["127.0.0.1:1", "127.0.0.1:%d"]
"""


class Installation:
    """A copy of the package. It starts as the other version, and `install` makes it this one."""

    def __init__(self, directory: Path) -> None:
        package = copy_of_package(directory) / "lb"
        shutil.copytree(ROOT / "plugins", package / "_plugins", dirs_exist_ok=True)
        self.environ = {"PYTHONPATH": str(directory)}
        self._plugin = package / "_plugins/ip_filter.py"
        self._originals = make_other_version(package)

    def install(self, plugin_suffix: str = "") -> None:
        for path, text in self._originals.items():
            path.write_text(text + plugin_suffix if path == self._plugin else text)


@pytest.fixture
def installation(tmp_path: Path) -> Installation:
    return Installation(tmp_path)


def statuses(instance: Daemon) -> list[int]:
    return [instance.ask(path).status for path in ("/", "/filtered", "/denied")]


def failed_upgrade(instance: Daemon) -> str:
    """Try an upgrade that must be rolled back, and return its error message."""
    workers = instance.workers()
    result = lb(instance, "upgrade")
    assert result.status != 0
    until(lambda: supervisors(instance) == [instance.supervisor], "the new supervisor to exit")
    assert instance.workers() == workers
    return result.err


def test_fixes_take_effect_but_edits_that_were_not_reloaded_do_not(
    daemon: Make, installation: Installation
) -> None:
    instance = daemon(CONFIG, workers=1, environ=installation.environ).start()
    assert statuses(instance) == [200, 200, 200]
    instance.write(CONFIG.replace("200", "201"))
    installation.install()

    result = lb(instance, "upgrade")

    assert result.status == 0, result.err
    assert "applied edits" not in result.err
    instance.wait_upgraded()
    assert instance.wait() == 0
    assert statuses(instance) == [200, 403, 403]


def test_downgrade_is_rolled_back_until_its_config_and_plugins_work(
    daemon: Make, installation: Installation
) -> None:
    config = CONFIG.replace('allow = "127', f'{NEW_SETTING} = true, allow = "127')
    instance = daemon(config + UPSTREAM % 2, workers=1, environ=installation.environ).start()
    assert lb(instance, "backend", "drain", "app", "127.0.0.1:2").status == 0

    with under_load(instance.port, fresh=True) as load:
        installation.install(FAILS_IN_WORKERS)
        assert f'unknown key "{NEW_SETTING}"' in failed_upgrade(instance)

        instance.write(CONFIG + UPSTREAM % 3)
        assert "plugin ip_filter (listener.web) cannot be started" in failed_upgrade(instance)
        assert "drained" in lb(instance, "backend", "list").out

        installation.install()
        result = lb(instance, "upgrade")
        assert result.status == 0
        assert "applied edits that had not been reloaded" in result.err
        until(lambda: "127.0.0.1:3" in lb(instance, "backend", "list").out, "the edit of the backends")
        instance.wait_upgraded()
        assert instance.wait() == 0

    assert load.failures == []
    assert statuses(instance) == [200, 403, 403]
    assert "the new version rejects the running config, so it has loaded" in instance.log()
