"""`lb plugin`: list plugins, test one, or create one from a template."""

from __future__ import annotations

import asyncio
import os
import tomllib
from pathlib import Path
from time import perf_counter
from typing import Any

import click

from lb.cli.options import CONFIG_HELP, output_option
from lb.cli.output import answer, print_json, print_table, put, say, wants_json
from lb.cli.root import CommandGroup
from lb.config.diagnostics import ConfigErrors
from lb.config.find import find_config
from lb.config.load import load
from lb.config.plugin_refs import uses_in
from lb.config.plugin_settings import check as check_settings
from lb.config.plugins import catalogue, problem_of, read
from lb.config.value_types import NAME
from lb.errors import OperatorError
from lb.plugin.api import HOOKS, Plugin, waits
from lb.plugin.loader import PluginError, class_of, described, line_in, module_of, registered_in

SLOW_S = 0.005
TRIED = (
    "GET /",
    "GET /a/b?c=d&e=%20\nAccept: text/html\nAccept-Encoding: gzip, br\nCookie: a=b; c=d",
    "HEAD /index.html\nUser-Agent: curl/8.0",
    "POST /form\nContent-Type: application/x-www-form-urlencoded\nOrigin: https://example.com",
    "OPTIONS /x\nOrigin: https://example.com\nAccess-Control-Request-Method: PUT",
    "PUT /upload\nAuthorization: Bearer x.y.z\nTransfer-Encoding: chunked",
    "GET /ws\nConnection: Upgrade\nUpgrade: websocket",
    "DELETE /v1/items/1\nX-Forwarded-For: 198.51.100.7\nAuthorization: Basic dTpw",
)
ANSWERS = (
    ('200 OK\nContent-Type: text/html; charset=utf-8\nETag: "1"', b"<p>" + b"x" * 4096),
    ("204 No Content", b""),
    ("404 Not Found\nContent-Type: text/plain", b"no"),
    ('304 Not Modified\nETag: "1"', b""),
)


@click.group(cls=CommandGroup)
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
    folders: list[str] = []
    enable: list[str] = []
    used: dict[str, list[str]] = {}
    if path is not None or os.environ.get("LB_CONFIG") or Path("lb.toml").exists():
        try:
            config = load(find_config(path, os.environ), os.environ).config
        except ConfigErrors as error:  # Probably a wrong plugin name, which this list helps fix.
            if path is not None:
                raise
            say(
                f"warning: listing only built-in plugins because {error.problems[0].file} has"
                " errors"
            )
        else:
            folders, enable = config.plugins.dirs, config.plugins.enable
            for place, use in uses_in(config.plugins, config.listener, config.route):
                used.setdefault(use.use, []).append(".".join(map(str, place[:2])))
    known = catalogue(folders, enable)
    if known.problems:
        raise ConfigErrors(known.problems)
    if known.findings:
        raise OperatorError(known.findings[0].message, known.findings[0].hint)
    rows: list[dict[str, Any]] = []
    for sort in ("plugin", "balancer", "health_check"):
        for name in known.names(sort):
            code = known.code(sort, name)
            assert code is not None, "internal error: the requested plugin was not looked up"
            own = "entry" not in code and code["file"] not in known.read
            rows.append(
                {
                    "name": name,
                    "kind": sort.replace("_", " "),
                    "from": "built-in" if own else code["file"],
                    "used": sorted(set(used.get(name, []))) if sort == "plugin" else [],
                    "about": _about(code, sort, name),
                }
            )
    table = [(r["name"], r["kind"], r["from"], ", ".join(r["used"]), r["about"]) for r in rows]
    headers = ("NAME", "KIND", "FROM", "USED BY", "DESCRIPTION")
    answer({"plugins": rows}, lambda: print_table(headers, table))


@plugin.command()
@click.argument("file")
@click.option(
    "--settings",
    metavar="TOML",
    default="",
    help=(
        "Plugin settings in TOML, as in the config file. Separate several settings with semicolons."
    ),
)
@output_option
def check(file: str, settings: str) -> None:
    """Load a plugin file and test it with sample requests.

    Reports errors and the average time that each synchronous hook takes.

    \b
    Examples:
      lb plugin check plugins/my_filter.py
      lb plugin check plugins/my_filter.py --settings 'blocked = ["/admin"]'
    """
    try:
        found = read(file, own=True)
        module = module_of(found.as_plain())
        names = [name for sort, name in found.names if sort == "plugin"]
        others = [each for each in found.names if each[0] != "plugin"]
        if not names and not others:
            raise PluginError("the file defines no plugin", "define a subclass of Plugin", file)
        for sort, name in others:
            if name not in registered_in(module, sort):
                raise PluginError(
                    f"{name} cannot be used: its registration appears in the plugin file "
                    "but did not run when the file was imported; register it at the top "
                    "level of the file",
                    file=file,
                )
        cls = class_of(found.as_plain(), names[0]) if names else None
        said = None if cls is None else _tried(cls, _settings(settings), file)
    except PluginError as error:
        raise ConfigErrors([problem_of(error)]) from None
    if wants_json():
        print_json({"ok": True, "file": file, "names": list(found.names), "hooks": said or {}})
        return
    for sort, name in found.names:
        put(f"{file}: {sort.replace('_', ' ')} {name}: ok")
    for hook, (calls, seconds) in (said or {}).items():
        put(f"  {hook}: {calls} calls, {seconds / calls * 1e6:.1f} us each")
        if seconds / calls > SLOW_S:
            say(
                f"warning: {hook} is slow and blocks all other requests in its worker; make it"
                " async or faster"
            )


@plugin.command()
@click.argument("name")
@click.option(
    "--dir",
    "folder",
    metavar="DIR",
    default="plugins",
    show_default=True,
    help="Directory in which to create the files.",
)
def new(name: str, folder: str) -> None:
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
    place = Path(folder)
    files = {place / f"{stem}.py": SKELETON, place / f"test_{stem}.py": TEST}
    there = [str(each) for each in files if each.exists()]
    if there:
        raise OperatorError(f"{there[0]} already exists", "choose another name")
    try:
        place.mkdir(mode=0o755, parents=True, exist_ok=True)
        for each, text in files.items():
            words = text.replace("NAME", name).replace("STEM", stem).replace("CLASS", cls)
            each.write_text(words, encoding="utf-8")
            each.chmod(0o644)
    except OSError as error:
        raise OperatorError(f"cannot write to {place}: {error.strerror}") from None
    say(f"wrote {', '.join(map(str, files))}")
    say(f"test it with `lb plugin check {place / f'{stem}.py'}` and `python -m pytest {place}`")
    say(f'to use it, set dirs = ["{folder}"] in [plugins] and plugins = ["{name}"] in a route')


def _about(code: dict[str, str], sort: str, name: str) -> str:
    """Return the first line of a plugin's docstring, or the error if it cannot be loaded."""
    try:
        module = module_of(code)
    except PluginError as error:
        return error.message
    found = registered_in(module, sort).get(name) if sort != "plugin" else None
    text = (found.__doc__ if found is not None else module.__doc__) or ""
    return text.strip().partition("\n")[0]


def _settings(text: str) -> dict[str, Any]:
    try:
        return tomllib.loads(text.replace(";", "\n"))
    except tomllib.TOMLDecodeError as error:
        raise OperatorError(
            f"--settings is not valid TOML: {error}", "for example: 'rate = \"1/s\"'"
        ) from None


def _tried(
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
        said = f"{key}: {first['msg']}" if key else first["msg"]
        raise PluginError(
            f"invalid plugin settings: {said}",
            "pass settings with --settings 'key = \"value\"'",
            file,
        )
    took: dict[str, tuple[int, float]] = {}
    head = TRIED[0]

    async def tried() -> None:
        nonlocal head
        made = make(cls, settings, FakeContext())
        for hook in HOOKS:
            if hasattr(made, hook) and not waits(getattr(made, hook)):
                setattr(made, hook, _timed(getattr(made, hook), hook, took))
        for head in TRIED:
            for response, body in ANSWERS:
                await call_async(
                    made, head, body=b"abc" if "POST" in head else b"", response=response,
                    response_body=body,
                )  # fmt: skip
        made.stop()

    try:
        asyncio.run(tried())  # Use one loop, because a plugin may reuse connections.
    except (
        ValueError, TypeError, LookupError, AttributeError, ArithmeticError, OSError, RuntimeError,
    ) as error:  # fmt: skip
        first_line = head.partition("\n")[0]
        raise PluginError(
            f'the plugin failed on the request "{first_line}": {described(error)}',
            "",
            file,
            line_in(error, file),
        ) from None
    return took


def _timed(hook: Any, name: str, took: dict[str, tuple[int, float]]) -> Any:
    def timed(*arguments: Any) -> Any:
        start = perf_counter()
        try:
            return hook(*arguments)
        finally:
            calls, seconds = took.get(name, (0, 0.0))
            took[name] = (calls + 1, seconds + perf_counter() - start)

    return timed


SKELETON = '''"""Describe NAME in one line here. `lb plugin list` shows this line."""

from __future__ import annotations

from dataclasses import dataclass

from lb.plugin import Plugin, Reply, Request, Response, option, reply


class CLASS(Plugin["CLASS.Config"]):
    """Reject requests for blocked paths, and add a header to responses."""

    name = "NAME"

    @dataclass
    class Config:
        """Settings that the config file can specify next to `use = "NAME"`."""

        blocked: list[str] = option("Request paths to reject with 403.", [])
        header: str = option("Name of the header to add to responses.", "X-CLASS")

    def on_request(self, req: Request) -> Reply | None:
        """Return a reply to reject the request, or None to forward it."""
        if req.path in self.config.blocked:
            return reply(403)
        return None

    def on_response(self, req: Request, res: Response) -> None:
        """Add the header before the response is sent to the client."""
        res.headers.set(self.config.header, "seen")
'''

TEST = '''"""Tests for the NAME plugin. Run them with `python -m pytest`."""

from pathlib import Path

from lb.testing import call

PLUGIN = Path(__file__).with_name("STEM.py")


def test_blocked_path_is_rejected() -> None:
    outcome = call(PLUGIN, "GET /secret", config={"blocked": ["/secret"]})

    assert outcome.got.status == 403
    assert outcome.sent is None


def test_other_paths_are_forwarded_and_get_the_header() -> None:
    outcome = call(PLUGIN, "GET /", response="200 OK", response_body=b"hello")

    assert outcome.reply is None
    assert outcome.got.body == b"hello"
    assert outcome.got.headers.get("X-CLASS") == "seen"
'''
