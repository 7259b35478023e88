"""
Dry-run plugins against a request, for `lb explain`.

This module runs as a short-lived subprocess with fresh plugin instances, so plugin code cannot
disturb the controller or the workers. Asynchronous hooks are skipped, because they may call
external services. The state of the live plugins, such as their counters, is not available.
"""

from __future__ import annotations

import asyncio
import json
import sys
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from lb.errors import AccordError
from lb.http.client_info import direct
from lb.http.local_reply import Reply
from lb.model import PluginUse
from lb.plugin.api import Request, waits
from lb.plugin.loader import FAILURES, class_of, configure, described
from lb.testing import FakeContext, Origin, request_head

SECONDS_MAX: Final = 10.0
PASSES: Final = "allows the request"


async def try_plugins(
    uses: Sequence[PluginUse], code: Mapping[str, Mapping[str, str]], request: Mapping[str, str]
) -> list[dict[str, Any]]:
    """Run the plugins in a subprocess. Return their results, up to the first that responds."""
    question = {
        "uses": [(use.plugin, use.place, use.settings) for use in uses],
        "code": {use.plugin: dict(code[use.plugin]) for use in uses if use.plugin in code},
        "request": dict(request),
    }
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "lb.admin.plugin_dry_run"),
        stdin=PIPE,
        stdout=PIPE,
        stderr=DEVNULL,
    )
    try:
        async with asyncio.timeout(SECONDS_MAX):
            answer, _ = await process.communicate(json.dumps(question).encode())
        found: list[dict[str, Any]] = json.loads(answer)
    except (TimeoutError, ValueError):
        return [_said(use.plugin, use.place, "could not be evaluated") for use in uses]
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    return found


def trial(question: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Call each plugin's `on_request` in order, as a worker does, and yield the results."""
    asked = question["request"]
    origin = Origin(
        request_head(asked["head"]),
        direct(asked["client"], asked["scheme"].encode()),
        (asked["listener"], asked["route"], asked["upstream"]),
        b"explained",
        (),
    )
    req = Request(origin)
    for name, place, settings in question["uses"]:
        try:
            cls: Any = class_of(question["code"][name], name)
            plugin = cls(configure(cls, json.loads(settings)), FakeContext(config_path=place))
            plugin.start()
            if not hasattr(cls, "on_request"):
                yield _said(name, place, "does not inspect requests")
                continue
            if waits(cls.on_request):
                yield _said(name, place, "not evaluated, because it may call an external service")
                continue
            reply = plugin.on_request(req)
        except (AccordError, *FAILURES) as error:
            yield _said(name, place, f"fails: {described(error)}")
            continue
        if isinstance(reply, Reply):
            yield _said(name, place, f"returns {reply.status}", reply.status)
            return
        yield _said(name, place, PASSES)


def _said(name: str, place: str, says: str, status: int | None = None) -> dict[str, Any]:
    return {"name": name, "at": place, "says": says, "status": status}


if __name__ == "__main__":
    answers, sys.stdout = sys.stdout, sys.stderr  # Keep plugin output out of the JSON result.
    json.dump(list(trial(json.load(sys.stdin))), answers)
