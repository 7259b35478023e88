"""`lb plugin`: list plugins, test one, or create one from a template."""

import asyncio
import os
import shlex
import sys
from contextlib import redirect_stdout
from pathlib import Path
from time import perf_counter
from typing import Any

import click
import tomli

from lb.cli.toolkit.groups import SuggestingCommandGroup
from lb.cli.toolkit.options import CONFIG_HELP, output_option
from lb.cli.toolkit.output import echo, echo_err, print_result, print_table, wants_json
from lb.config.load import load
from lb.config.plugins.discovery import discover_plugins, plugin_error_to_diagnostic, read_plugin_file
from lb.config.plugins.plugin_settings import check_settings
from lb.config.sections.plugin_sections import iter_plugin_entries
from lb.config.source.diagnostics import ConfigErrors
from lb.config.source.find_file import find_config
from lb.config.values.value_types import NAME
from lb.errors import ExitCode, OperatorError, UsageError
from lb.plugin.api import HOOKS, Plugin, is_async_hook
from lb.plugin.loader import (
    PluginError,
    find_balancers_or_health_checks,
    format_error,
    innermost_line_number_in_file,
    load_module,
    load_plugin_class,
)

SLOW_HOOK_S = 0.005
SAMPLE_REQUESTS = (
    "GET /",
    "GET /a/b?c=d&e=%20\nAccept: text/html\nAccept-Encoding: gzip, br\nCookie: a=b; c=d",
    "HEAD /index.html\nUser-Agent: curl/8.0",
    "POST /form\nContent-Type: application/x-www-form-urlencoded\nOrigin: https://example.com",
    "OPTIONS /x\nOrigin: https://example.com\nAccess-Control-Request-Method: PUT",
    "PUT /upload\nAuthorization: Bearer x.y.z\nTransfer-Encoding: chunked",
    "GET /ws\nConnection: Upgrade\nUpgrade: websocket",
    "DELETE /v1/items/1\nX-Forwarded-For: 198.51.100.7\nAuthorization: Basic dTpw",
)
SAMPLE_RESPONSES = (
    ('200 OK\nContent-Type: text/html; charset=utf-8\nETag: "1"', b"<p>" + b"x" * 4096),
    ("204 No Content", b""),
    ("404 Not Found\nContent-Type: text/plain", b"no"),
    ('304 Not Modified\nETag: "1"', b""),
)


@click.group(cls=SuggestingCommandGroup)
def plugin() -> None:
    """List, test and create plugins.

    \b
    Examples:
      lb plugin list
      lb plugin new my_filter
    """


@plugin.command(name="list")
@click.option("-c", "--config", "path", metavar="FILE", help=CONFIG_HELP)
@output_option
def list_(path: str | None) -> None:
    """List the available plugins and where the config uses them.

    Includes built-in plugins, plugins in plugins.dirs, and enabled plugins from installed packages.

    \b
    Examples:
      lb plugin list -c lb.toml
    """
    directories: list[str] = []
    enable: list[str] = []
    used: dict[str, list[str]] = {}
    if path is not None or os.environ.get("LB_CONFIG") or Path("lb.toml").exists():
        try:
            config = load(find_config(path, os.environ), os.environ).config
        except ConfigErrors as error:  # Probably a wrong plugin name, which this list helps fix.
            if path is not None:
                raise
            echo_err(f"warning: listing only built-in plugins because {error.problems[0].file} has errors")
        else:
            directories, enable = config.plugins.dirs, config.plugins.enable
            for key_path, use in iter_plugin_entries(config.plugins, config.listener, config.route):
                used.setdefault(use.use, []).append(".".join(map(str, key_path[:2])))
    known = discover_plugins(directories, enable)
    if known.problems:
        raise ConfigErrors(known.problems)
    if known.findings:
        raise OperatorError(known.findings[0].message, known.findings[0].hint)
    rows: list[dict[str, Any]] = []
    for kind in ("plugin", "balancer", "health_check"):
        for name in known.names(kind):
            code = known.get_load_spec(kind, name)
            assert code is not None, "internal error: the requested plugin was not looked up"
            built_in = "entry" not in code and code["file"] not in known.paths_read
            rows.append(
                {
                    "name": name,
                    "kind": kind.replace("_", " "),
                    "file": "built-in" if built_in else code["file"],
                    "used_by": sorted(set(used.get(name, []))) if kind == "plugin" else [],
                    "description": _plugin_summary(code, kind, name),
                }
            )
    table = [(r["name"], r["kind"], r["file"], ", ".join(r["used_by"]), r["description"]) for r in rows]
    headers = ("NAME", "KIND", "FILE", "USED BY", "DESCRIPTION")
    print_result({"plugins": rows}, lambda: print_table(headers, table))


@plugin.command()
@click.argument("name")
@click.option(
    "--dir",
    "directory_name",
    metavar="DIR",
    default="plugins",
    show_default=True,
    help="Directory in which to create the files.",
)
def new(name: str, directory_name: str) -> None:
    """Create a working plugin and its test from a template.

    Writes NAME.py and test_NAME.py to the plugin directory.

    \b
    Examples:
      lb plugin new my_filter
    """
    if NAME.fullmatch(name) is None or not name.replace("-", "_").isidentifier():
        raise OperatorError(
            f'"{name}" is not a valid plugin name',
            "use letters, digits and underscores, and start with a letter",
        )
    stem = name.replace("-", "_")
    cls = "".join(part.capitalize() for part in stem.split("_"))
    directory = Path(directory_name)
    files = {directory / f"{stem}.py": PLUGIN_TEMPLATE, directory / f"test_{stem}.py": TEST_TEMPLATE}
    existing = [str(each) for each in files if each.exists()]
    if existing:
        raise OperatorError(f"{existing[0]} already exists", "choose another name")
    try:
        directory.mkdir(mode=0o755, parents=True, exist_ok=True)
        for each, text in files.items():
            content = text.replace("NAME", name).replace("STEM", stem).replace("CLASS", cls)
            each.write_text(content, encoding="utf-8")
            each.chmod(0o644)
    except OSError as error:
        raise OperatorError(f"cannot write to {directory}: {error.strerror}") from None
    echo_err(f"wrote {', '.join(map(str, files))}")
    echo_err(f"test it with `lb plugin test {shlex.join(map(str, files))}`")
    echo_err(f'to use it, set dirs = ["{directory_name}"] in [plugins] and plugins = ["{name}"] in a route')


@plugin.command(name="test")
@click.argument("paths", metavar="[PATH]...", nargs=-1)
@click.option(
    "--settings",
    metavar="TOML",
    default="",
    help="Settings for a plugin file, as in the config file. Separate several settings with semicolons.",
)
@output_option
def run_tests(paths: tuple[str, ...], settings: str) -> None:
    """Run the tests of your plugins, or try a plugin with sample requests.

    Each PATH is a file named test_*.py or *_test.py, a directory with files named test_*.py, or a plugin
    file. The default is the directory "plugins". Tests are functions named test_*, and do not need pytest.

    If PATH is a plugin file, the command loads the plugin and sends it sample requests. The command reports
    errors and the average time that each synchronous hook takes.

    \b
    Examples:
      lb plugin test
      lb plugin test plugins/test_my_filter.py
      lb plugin test plugins/my_filter.py --settings 'blocked = ["/admin"]'
    """
    plugin_files = [each for each in paths if _is_plugin_file(Path(each))]
    test_paths = [each for each in paths or ["plugins"] if each not in plugin_files]
    if settings and not plugin_files:
        raise UsageError("--settings has no effect on tests", "give the path of a plugin file, or remove it")
    reports = [_try_plugin_file(each, settings) for each in plugin_files]
    passed = not test_paths or _run_test_files(test_paths)
    print_result({"ok": passed, "plugins": reports}, status=ExitCode.OK if passed else ExitCode.FAILURE)


def _is_plugin_file(path: Path) -> bool:
    return path.suffix == ".py" and not (path.stem.startswith("test_") or path.stem.endswith("_test"))


def _run_test_files(paths: list[str]) -> bool:
    """Run the tests in these files and directories, and return whether all of them passed."""
    import unittest  # noqa: PLC0415  # Only this command needs it.

    from lb.cli.instance.plugin_tests import find_tests  # noqa: PLC0415

    if sys.flags.optimize:
        raise OperatorError("Python ignores assertions, so no test could fail", "unset PYTHONOPTIMIZE")
    with redirect_stdout(sys.stderr if wants_json() else sys.stdout):
        suite = unittest.TestSuite(find_tests(paths))
        # A failed `assert` does not show the values that it compared, but the local variables do.
        return unittest.TextTestRunner(sys.stdout, verbosity=2, tb_locals=True).run(suite).wasSuccessful()


def _try_plugin_file(file: str, settings: str) -> dict[str, Any]:
    """Run sample requests through a plugin file, print the timings, and return them for `-o json`."""
    try:
        found = read_plugin_file(file, builtin=True)
        module = load_module(found.to_dict())
        names = [name for kind, name in found.names if kind == "plugin"]
        others = [each for each in found.names if each[0] != "plugin"]
        if not names and not others:
            raise PluginError("the file defines no plugin", "define a subclass of Plugin", file)
        for kind, name in others:
            if name not in find_balancers_or_health_checks(module, kind):
                raise PluginError(
                    f"{name} cannot be used: its registration appears in the plugin file "
                    "but did not run when the file was imported; register it at the top "
                    "level of the file",
                    file=file,
                )
        cls = load_plugin_class(found.to_dict(), names[0]) if names else None
        timings = None if cls is None else _run_sample_requests(cls, _parse_settings(settings), file)
    except PluginError as error:
        raise ConfigErrors([plugin_error_to_diagnostic(error)]) from None
    report = {"file": file, "names": list(found.names), "hooks": timings or {}}
    if wants_json():
        return report
    for kind, name in found.names:
        echo(f"{file}: {kind.replace('_', ' ')} {name}: ok")
    for hook, (calls, seconds) in (timings or {}).items():
        echo(f"  {hook}: {calls} calls, {seconds / calls * 1e6:.1f} us each")
        if seconds / calls > SLOW_HOOK_S:
            echo_err(
                f"warning: {hook} is slow and blocks all other requests in its worker; make it"
                " async or faster"
            )
    return report


def _plugin_summary(code: dict[str, str], kind: str, name: str) -> str:
    """Return the first line of a plugin's docstring, or the error if it cannot be loaded."""
    try:
        module = load_module(code)
    except PluginError as error:
        return error.message
    found = find_balancers_or_health_checks(module, kind).get(name) if kind != "plugin" else None
    text = (found.__doc__ if found is not None else module.__doc__) or ""
    return text.strip().partition("\n")[0]


def _parse_settings(text: str) -> dict[str, Any]:
    try:
        return tomli.loads(text.replace(";", "\n"))
    except tomli.TOMLDecodeError as error:
        raise OperatorError(
            f"--settings is not valid TOML: {error}", "for example: 'rate = \"1/s\"'"
        ) from None


def _run_sample_requests(
    cls: type[Plugin[Any]], settings: dict[str, Any], file: str
) -> dict[str, tuple[int, float]]:
    """
    Run sample requests through a plugin. Return (calls, total seconds) by synchronous hook.

    Raises:
        PluginError: The settings are invalid, or a hook failed.
    """
    # only this command needs it
    from lb.testing import FakeContext, call_async, make  # noqa: PLC0415

    values = check_settings(cls, settings)
    if isinstance(values, list):
        first = values[0]
        key = ".".join(map(str, first["loc"]))
        message = f"{key}: {first['msg']}" if key else first["msg"]
        raise PluginError(
            f"invalid plugin settings: {message}", "pass settings with --settings 'key = \"value\"'", file
        )
    timings: dict[str, tuple[int, float]] = {}
    head = SAMPLE_REQUESTS[0]

    async def run_samples() -> None:
        nonlocal head
        instance = make(cls, settings, FakeContext())
        for hook in HOOKS:
            if hasattr(instance, hook) and not is_async_hook(getattr(instance, hook)):
                setattr(instance, hook, _wrap_with_timer(getattr(instance, hook), hook, timings))
        for head in SAMPLE_REQUESTS:
            for response, body in SAMPLE_RESPONSES:
                await call_async(
                    instance, head, body=b"abc" if "POST" in head else b"", response=response,
                    response_body=body,
                )  # fmt: skip
        instance.stop()

    try:
        asyncio.run(run_samples())  # Use one loop, because a plugin may reuse connections.
    except (
        ValueError, TypeError, LookupError, AttributeError, ArithmeticError, OSError, RuntimeError,
    ) as error:  # fmt: skip
        first_line = head.partition("\n")[0]
        raise PluginError(
            f'the plugin failed on the request "{first_line}": {format_error(error)}',
            "",
            file,
            innermost_line_number_in_file(error, file),
        ) from None
    return timings


def _wrap_with_timer(hook: Any, name: str, timings: dict[str, tuple[int, float]]) -> Any:
    def timed(*arguments: Any) -> Any:
        start = perf_counter()
        try:
            return hook(*arguments)
        finally:
            calls, seconds = timings.get(name, (0, 0.0))
            timings[name] = (calls + 1, seconds + perf_counter() - start)

    return timed


PLUGIN_TEMPLATE = '''"""Describe NAME in one line here. `lb plugin list` shows this line."""

from __future__ import annotations

from dataclasses import dataclass

from lb.plugin import Plugin, Reply, Request, Response, option, reply


class CLASS(Plugin["CLASS.Config"]):
    """Answer one path with a greeting, and add a header to responses."""

    name = "NAME"

    @dataclass
    class Config:
        """Settings that the config file can specify next to `use = "NAME"`."""

        path: str = option("Request path to answer with a greeting.", "/hello")
        header: str = option("Name of the header to add to responses.", "X-CLASS")

    def on_request(self, req: Request) -> Reply | None:
        """Return a reply to answer the request, or None to forward it."""
        if req.path == self.config.path:
            return reply(200, body="Hello")
        return None

    def on_response(self, req: Request, res: Response) -> None:
        """Add the header before the response is sent to the client."""
        res.headers.set(self.config.header, "seen")
'''

TEST_TEMPLATE = '''"""Tests for the NAME plugin. Run them with `lb plugin test`."""

from pathlib import Path

from lb.testing import call

PLUGIN = Path(__file__).with_name("STEM.py")


def test_the_path_gets_a_greeting() -> None:
    outcome = call(PLUGIN, "GET /hi", config={"path": "/hi"})

    assert outcome.received.status == 200
    assert outcome.received.body == b"Hello"
    assert outcome.sent is None


def test_other_paths_are_forwarded_and_get_the_header() -> None:
    outcome = call(PLUGIN, "GET /", response="200 OK", response_body=b"hello")

    assert outcome.reply is None
    assert outcome.received.body == b"hello"
    assert outcome.received.headers.get("X-CLASS") == "seen"
'''
