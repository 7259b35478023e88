"""`lb explain`: show how a request would be routed, or how a recent one was handled."""

from __future__ import annotations

from typing import Any

import click

from lb.cli.admin_client import find_admin, path_of
from lb.cli.options import admin_options, output_option
from lb.cli.output import answer, print_table, put, say
from lb.cli.param_types import HEADER


@click.command()
@admin_options
@output_option
@click.option(
    "-H",
    "--header",
    "headers",
    type=HEADER,
    multiple=True,
    help="Request header, written as 'Name: value'. Can be repeated.",
)
@click.option(
    "--listener",
    metavar="NAME",
    help="Listener that receives the request. By default, the URL's port selects it.",
)
@click.option(
    "--client",
    metavar="ADDRESS",
    help="Client IP address to assume for traffic splits and plugins.",
)
@click.argument("method", metavar="METHOD|URL|ID")
@click.argument("url", required=False)
def explain(
    method: str,
    url: str | None,
    headers: tuple[tuple[str, str], ...],
    listener: str | None,
    client: str | None,
) -> None:
    """Explain how a request would be routed, or how a recent request was handled.

    Given a URL, shows the listener, route, plugins and backends that would handle the request.
    METHOD defaults to GET. No request is sent to a backend.

    Given a request ID, shows what happened to that request. The ID is the value of the X-Request-Id
    header, or the "id" field in the access log.

    \b
    Examples:
      lb explain http://api.example.com/v1/users -H 'x-canary: 1'
      lb explain POST http://api.example.com/v1/users
      lb explain 9f3c21aa5d0e7b81c400000000000042
    """
    if url is None and (method.startswith("/") or "://" in method):
        method, url = "GET", method
    instance = find_admin()
    if url is None:
        told = instance.ask("GET", path_of("v1", "requests", method)).plain
        answer(told, lambda: _print_exchange(told))
        return
    body: dict[str, Any] = {"method": method, "url": url, "headers": [list(h) for h in headers]}
    if listener:
        body["listener"] = listener
    if client:
        body["client"] = client
    plain = instance.ask("POST", "/v1/explain", body).plain
    status = 0 if plain["answer"] in ("forward", "respond") else 1
    answer(plain, lambda: _print(plain), status=status)


def _print(plain: dict[str, Any]) -> None:
    put(f"{plain['method']} {plain['host'] or '(no host)'}{plain['path']}")
    put(f"listener  {plain['listener']}")
    for route in plain["routes"]:
        put(f"route     {route['name']}: {route['reason']}")
    for plugin in plain["plugins"]:
        put(f"plugin    {plugin['name']} ({plugin['at']}) {plugin['says']}")
    status = f"{plain['status']}: " if plain["status"] else ""
    put(f"result    {status}{plain['reason']}")
    for worker in plain.get("cache") or ():
        put(f"cache     worker {worker['worker']}: {_of_cache(worker)}")
    if plain["upstream"] is None:
        return
    if plain["split"]:
        shares = ", ".join(f"{name} {share:.4g}" for name, share in plain["split"].items())
        put(f"split     {shares}: this request goes to {plain['upstream']}")
    put(f"upstream  {plain['upstream']}, {_how(plain)}, revision {plain['revision']}")
    _print_candidates(plain)


def _print_exchange(plain: dict[str, Any]) -> None:
    query = f"?{plain['query']}" if plain["query"] else ""
    asked = f"{plain['method']} {plain['host'] or '(no host)'}{plain['path']}{query}"
    put(asked)
    by = f"{plain['listener']} over {plain['proto']}"
    put(f"received  {plain['ts']}, from {plain['client']}, on listener {by}")
    put(f"instance  {plain['node']}, worker {plain['worker']}")
    put(f"response  {plain['status']}, {plain['outcome']}, in {plain['duration_ms']:.1f} ms")
    if plain.get("plugin"):
        put(f"plugin    {plain['plugin']} sent the response")
    if plain.get("cache"):
        put(f"cache     {plain['cache']}")
    why = f": {plain['reason']}" if plain["reason"] else ""
    put(f"route     {plain['route'] or 'none'}{why}")
    for each in plain["tries"]:
        at = f" at {each['endpoint']}" if "endpoint" in each else ""
        put(
            f"attempt   {each['backend']}{at}: {each['outcome']} after {each['duration_ms']:.1f} ms"
        )
    if plain["upstream"] and plain["candidates"]:
        put(f"upstream  {plain['upstream']}, {_how(plain)}; backends at the time of the request:")
        _print_candidates(plain)


def _of_cache(worker: dict[str, Any]) -> str:
    """Describe a worker's cached response, or why it has none."""
    for each in worker["kept"]:
        left = each["left_s"]
        rest = (
            f"fresh for another {left} s" if left > 0 else "stale: the next request revalidates it"
        )
        return f"cached, {each['age_s']} s old, {rest}"
    if worker["reason"]:
        return f"the last response was not cached: {'; '.join(worker['reason'])}"
    return "not cached: not requested yet"


def _how(plain: dict[str, Any]) -> str:
    return f"{plain['balance']}{', over HTTP/2' if plain.get('protocol') == 'h2' else ''}"


def _print_candidates(plain: dict[str, Any]) -> None:
    if plain["panic"]:
        say("panic mode: too few backends are healthy, so health status is ignored")
    rows = [
        (
            each["backend"],
            each["address"],
            str(each["weight"]),
            each["state"],
            each["health"],
            each["reason"],
        )
        for each in plain["candidates"]
    ]
    if rows:
        print_table(("BACKEND", "ADDRESS", "WEIGHT", "STATE", "HEALTH", "ELIGIBLE"), rows)
    else:
        say("the upstream has no backends")
