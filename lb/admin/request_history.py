"""
`GET /v1/requests/{id}`: the outcome of a recent request, and how it was routed.

Workers remember their recent access log records. The worker config snapshot that was active at the
time shows which backends were eligible. An unknown request ID is looked up on the other members.
"""

from __future__ import annotations

import asyncio
from datetime import datetime
from typing import Any, Final

from aiohttp import web

from lb.admin.controller_api import Instance
from lb.admin.explain import Question, explain, of_upstream, serving_of
from lb.admin.member_views import ask_members
from lb.admin.middleware import respond
from lb.admin.operations import Need, Operation
from lb.admin.problems import ApiProblem
from lb.errors import AccordError
from lb.ipc.config_snapshot import Edition
from lb.support.gc_control import young_only

ASK_SECONDS_MAX: Final = 2.0
SHOWN_MAX: Final = 100

Plain = dict[str, Any]


class Exchanges:
    """Handlers for `/v1/requests`, and the peer call behind them."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance

    @Operation("GET", "/v1/requests", Need.READ, "Requests")
    async def list(self, request: web.Request) -> web.Response:
        """List this instance's recent failed requests, newest first."""
        found = await self._instance.ask_workers("exchanges", id="")
        found.sort(key=lambda each: str(each["ts"]), reverse=True)
        return respond({"requests": found[:SHOWN_MAX]})

    @Operation("GET", "/v1/requests/{id}", Need.READ, "Request")
    async def get(self, request: web.Request) -> web.Response:
        """Get the outcome of a recent request, and which backends were eligible for it."""
        id_ = request.match_info["id"]
        params = {"id": id_}
        if found := await self.told(None, params):
            return respond(found)
        said = await ask_members(self._instance, "exchange", params, ASK_SECONDS_MAX)
        if found := next((each for each in said.values() if "id" in each), {}):
            return respond(found)
        silent = ", ".join(sorted(name for name, each in said.items() if "error" in each))
        raise ApiProblem(
            "not-found",
            f"no record of request {id_[:80]} was found"
            + (f"; these members could not be reached: {silent}" if silent else ""),
            "each worker remembers its last 2,000 requests; if access_log.output is off, "
            "it remembers only failed ones",
        )

    async def told(self, _: object, params: Plain) -> Plain:
        """Peer call: return this instance's record of a request, or an empty dict."""
        match params:
            case {"id": str(id_)} if id_:
                found = await self._instance.ask_workers("exchanges", id=id_)
            case _:
                raise ApiProblem("bad-request", "looking up an in-flight request requires an id")
        if not found:
            return {}
        exchange = max(found, key=lambda each: str(each["ts"]))
        began = datetime.fromisoformat(exchange["ts"]).timestamp() - exchange["duration_ms"] / 1000
        # Decoding a snapshot is slow with thousands of upstreams.
        return await asyncio.to_thread(_explained, exchange, self._instance.edition_at(began))


def _explained(exchange: Plain, edition: Edition) -> Plain:
    """Add the routing reasons and each backend's eligibility to a request record."""
    with young_only():
        serving = serving_of(edition)
    query = f"?{exchange['query']}" if exchange["query"] else ""
    question = Question(
        method=exchange["method"],
        url=exchange["path"] + query,
        headers=[("host", exchange["host"])],
        listener=exchange["listener"],
        client=exchange["client"],
    )
    shown: Plain = {"reason": "", "routes": [], "candidates": []}
    try:
        told = explain(question, serving)
    except AccordError:
        told = shown  # The request was invalid, or its listener has been removed.
    if (told.get("route") or "") == exchange["route"]:
        shown |= {"reason": told["reason"], "routes": told["routes"]}
    else:
        shown["reason"] = "the route depended on request headers, which are not recorded"
    name = exchange["upstream"]
    if any(plan.name == name for plan in serving.plans.upstreams):
        shown |= of_upstream(name, serving)
        ends = {each["backend"]: each["outcome"] for each in exchange["tries"]}
        for each in shown["candidates"]:
            each["tried"] = ends.get(each["backend"])
    return {**exchange, **shown}
