"""Plugins in a running daemon: the tutorial, reloads under load, and failures."""

import http.client
import os
import re
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from e2e.conftest import Make, config_of
from harness.daemons.daemon import ROOT, Backend, Daemon, under_load, until
from harness.daemons.programs import lb
from harness.tested_build import IMPORT_PATH

PAGE = ROOT / "docs" / "guides" / "writing-plugins.md"
FILE = re.compile(r'^```(\w+) title="(\S+)"\n(.*?)^```', re.MULTILINE | re.DOTALL)
RELOADS = 3

MARK = """
from lb.plugin import Plugin


class Mark(Plugin[None]):
    name = "mark"

    def on_response(self, req, res):
        res.headers.set("X-Mark", "{mark}")
"""
TROUBLE = """
import os

from lb.plugin import Plugin, reply


class Trouble(Plugin[None]):
    name = "trouble"

    def on_request(self, req):
        if req.path == "/raise":
            raise LookupError("nothing there")
        if req.path == "/exit":
            os._exit(3)
        while req.path == "/loop":
            pass
        return reply(200, body=str(os.getpid()))
"""


def write_plugin(daemon: Daemon, name: str, text: str) -> None:
    directory = daemon.directory / "plugins"
    directory.mkdir(mode=0o755, exist_ok=True)
    (directory / f"{name}.py").write_text(text)
    (directory / f"{name}.py").chmod(0o644)


def with_plugins(backends: list[Backend], uses: str) -> str:
    return f'[plugins]\ndirs = ["plugins"]\nuse = [{uses}]\n' + config_of(backends)


def has_restarted(daemon: Daemon, times: int) -> bool:
    workers = daemon.admin("/v1/status").json()["workers"]
    return bool(sum(worker["restarts"] for worker in workers) == times)


def with_trouble(backends: list[Backend]) -> str:
    return (
        config_of(backends, listener='upstream = "app"') + '[plugins]\ndirs = ["plugins"]\n'
        '[route.bad]\npath = "/"\nheader = { x-bad = "1" }\nupstream = "app"\n'
        'plugins = ["trouble"]\n'
    )


def test_the_tutorial_as_it_is_written(daemon: Make, backends: list[Backend]) -> None:
    files = {name: text for _, name, text in FILE.findall(PAGE.read_text())}
    config = files.pop("lb.toml")
    made = daemon("")
    for name, text in files.items():
        write_plugin(made, Path(name).stem, text)
    more = (
        '[site.shop.route.shout]\npath = "/loud"\nplugins = ["shout", "patience"]\n'
        '[site.shop.route.first]\npath = "/first"\nbalance = "first"\n'
        'health = { type = "greeting", interval = "100ms", timeout = "200ms" }\n'
        f'panic_threshold = "0%"\nbackends = ["{backends[1].address}", "{backends[0].address}"]\n'
    )
    written = re.sub(r"\[instance\]\n.*\n", "", config)
    written = written.replace('"127.0.0.1:8080"', '"127.0.0.1:{port}"')
    written = written.replace("127.0.0.1:9001", backends[0].address)
    made.write(written + more)
    checked = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-c", os.devnull, "plugins"],
        cwd=made.directory, capture_output=True, text=True, check=False,
        env={**os.environ, "PYTHONPATH": str(IMPORT_PATH)},
    )  # fmt: skip
    assert checked.returncode == 0, checked.stdout
    assert "2 passed" in checked.stdout
    result = lb(made, "plugin", "test", "plugins/tea.py")
    assert "plugin tea: ok" in result.out, result
    made.start()

    assert (made.ask("/shop/coffee").status, made.ask("/shop/coffee").text) == (418, "I am a teapot.\n")
    assert made.ask("/shop/tea").text == "a"
    assert made.ask("/loud/x").text in ("a", "A")
    tea = made.directory / "plugins" / "tea.py"
    tea.write_text(tea.read_text().replace("I am a teapot", "Still a teapot"))
    made.admin("/v1/config/reload", "POST", body={})
    assert made.ask("/shop/coffee").text == "Still a teapot.\n"
    # These backends send no greeting, so the check finds them unhealthy.
    until(lambda: made.ask("/first").status == 503, "the plugin's health check has run")
    listed = made.admin("/v1/plugins").json()["plugins"]
    assert {each["name"] for each in listed} == {"tea", "shout", "patience", "first", "greeting"}


def test_plugin_code_reloads_under_load_without_failed_requests(
    daemon: Make, backends: list[Backend]
) -> None:
    made = daemon(with_plugins(backends, '"mark"'))
    write_plugin(made, "mark", MARK.format(mark="0"))
    made.start()
    with under_load(made.port) as load:
        for number in range(1, RELOADS + 1):
            write_plugin(made, "mark", MARK.format(mark=number))
            response = made.admin("/v1/config/reload", "POST", body={})
            assert response.status == 200, response.text
            assert response.json()["changed"] == ["plugin mark has new code"]
            assert made.ask().headers["X-Mark"] == str(number)
            load.wait_for_more(20)
    assert not load.failures


BROKEN = {
    "def broken(:\n": "plugins/mark.py:1:1: error: invalid Python",
    "import not_there_at_all\n" + MARK: "plugins/mark.py:1:1: error: cannot be imported",
    MARK.replace('"mark"', '"other"'): 'unknown plugin "mark"',
}


def test_bad_plugin_is_rejected_with_its_line_and_the_old_one_keeps_running(
    daemon: Make, backends: list[Backend]
) -> None:
    made = daemon(with_plugins(backends, '"mark"'))
    write_plugin(made, "mark", MARK.format(mark="good"))
    made.start()
    for broken, message in BROKEN.items():
        write_plugin(made, "mark", broken)
        done = lb(made, "reload")
        assert done.status == 3, done
        assert message in done.err
        assert made.ask().headers["X-Mark"] == "good"
    os.kill(made.workers()[0], 9)
    until(lambda: len(made.workers()) == 2, "another worker")
    assert {made.ask().headers["X-Mark"] for _ in range(20)} == {"good"}


def test_plugin_error_fails_only_its_own_requests(daemon: Make, backends: list[Backend]) -> None:
    made = daemon(with_trouble(backends), workers=1)
    write_plugin(made, "trouble", TROUBLE)
    made.start()
    bad = {"X-Bad": "1"}
    with under_load(made.port) as load:
        for _ in range(6):
            assert made.ask("/raise", fields=bad).status == 500
        load.wait_for_more(50)
    assert not load.failures
    assert re.search(r"plugin trouble \(route.bad\) failed in on_request at \S+trouble.py:12, "
                     r"request \S+: LookupError: nothing there", made.log())  # fmt: skip
    assert "is disabled" in made.log()
    (plugin,) = made.admin("/v1/plugins").json()["plugins"]
    assert plugin["errors"] >= 5
    assert plugin["uses"] == [{"config_path": "route.bad", "on_error": "closed"}]


@pytest.mark.heavy
@pytest.mark.expects_crash("worker .* (exited with status 3|was killed by SIGKILL)")
def test_worker_blocked_or_terminated_by_a_plugin_is_replaced(daemon: Make, backends: list[Backend]) -> None:
    made = daemon(with_trouble(backends))
    write_plugin(made, "trouble", TROUBLE)
    made.start()
    for restarts, path in enumerate(("/exit", "/loop"), 1):
        with pytest.raises((OSError, http.client.HTTPException)):
            made.ask(path, fields={"X-Bad": "1"}, timeout=1.0)
        until(partial(has_restarted, made, restarts), f"another worker after {path}", 30)
        until(lambda: len(made.children("worker")) == 2, "both workers", 30)
    assert {made.ask().status for _ in range(20)} == {200}
