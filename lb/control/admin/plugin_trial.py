"""
What plugins would say to a request, for `lb explain`.

This module, run by itself, makes each plugin anew, in a process that ends with the answer:
whatever their code does, the controller and the workers go on. A hook that waits for somebody
else is not called, so nothing leaves this machine; and what live ones have counted or learnt is
not known here.
"""

from __future__ import annotations

import asyncio
import json
import sys
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from lb.errors import AccordError
from lb.http1.client_info import direct
from lb.http1.replies import Reply
from lb.model import PluginUse
from lb.plugin.api import Request, waits
from lb.plugin.code import FAILURES, class_of, configure, described
from lb.testing import FakeContext, Origin, request_head

SECONDS_MAX: Final = 10.0
PASSES: Final = "allows the request"


async def try_plugins(
    uses: Sequence[PluginUse], code: Mapping[str, Mapping[str, str]], request: Mapping[str, str]
) -> list[dict[str, Any]]:
    """Return what each use says, in their order, up to the first that answers."""
    question = {
        "uses": [(use.plugin, use.place, use.settings) for use in uses],
        "code": {use.plugin: dict(code[use.plugin]) for use in uses if use.plugin in code},
        "request": dict(request),
    }
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "lb.control.admin.plugin_trial"),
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
    """Ask one plugin after the other, as a worker does."""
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
    answers, sys.stdout = sys.stdout, sys.stderr  # What plugins print is no answer.
    json.dump(list(trial(json.load(sys.stdin))), answers)
