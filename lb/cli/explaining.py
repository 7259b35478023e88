"""`lb explain`: why a request goes where it goes, or went where it went."""

from __future__ import annotations

from typing import Any

import click

from lb.cli.client import find_admin, path_of
from lb.cli.options import admin_options, output_option
from lb.cli.output import answer, print_table, put, say
from lb.cli.units import HEADER


@click.command()
@admin_options
@output_option
@click.option("-H", "--header", "headers", type=HEADER, multiple=True, help="A request header.")
@click.option("--listener", metavar="NAME", help="Through which listener; else by the URL's port.")
@click.option("--client", metavar="ADDRESS", help="From where, for splits and plugins.")
@click.argument("method", metavar="METHOD|URL|ID")
@click.argument("url", required=False)
def explain(
    method: str,
    url: str | None,
    headers: tuple[tuple[str, str], ...],
    listener: str | None,
    client: str | None,
) -> None:
    """Why a request would go where it goes, or what became of a recent one.

    \b
    lb explain http://api.example.com/v1/users -H 'x-canary: 1'
    lb explain POST http://api.example.com/v1/users
    lb explain 9f3c21aa5d0e7b81c400000000000042

    Without METHOD: GET. Nothing is sent to any backend. An ID is X-Request-Id, or "id" in the
    access log.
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
    put(f"so        {status}{plain['reason']}")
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
    by = f"{plain['listener']} in {plain['proto']}"
    put(f"at        {plain['ts']}, from {plain['client']}, by {by}")
    put(f"through   {plain['node']}, worker {plain['worker']}")
    put(f"answer    {plain['status']}, {plain['outcome']}, in {plain['duration_ms']:.1f} ms")
    if plain.get("plugin"):
        put(f"plugin    {plain['plugin']} answered")
    if plain.get("cache"):
        put(f"cache     {plain['cache']}")
    why = f": {plain['reason']}" if plain["reason"] else ""
    put(f"route     {plain['route'] or 'none'}{why}")
    for each in plain["tries"]:
        at = f" at {each['endpoint']}" if "endpoint" in each else ""
        put(
            f"try       {each['backend']}{at}: {each['outcome']} after {each['duration_ms']:.1f} ms"
        )
    if plain["upstream"] and plain["candidates"]:
        put(f"upstream  {plain['upstream']}, {_how(plain)}; as it was then:")
        _print_candidates(plain)


def _of_cache(worker: dict[str, Any]) -> str:
    """Say whether a worker has the answer, or why not."""
    for each in worker["kept"]:
        left = each["left_s"]
        rest = f"good for {left} s" if left > 0 else "over: its backend will be asked about it"
        return f"has it, {each['age_s']} s old, {rest}"
    if worker["reason"]:
        return f"the last answer was not kept: {'; '.join(worker['reason'])}"
    return "nobody has asked for it yet"


def _how(plain: dict[str, Any]) -> str:
    return f"{plain['balance']}{', in HTTP/2' if plain.get('protocol') == 'h2' else ''}"


def _print_candidates(plain: dict[str, Any]) -> None:
    if plain["panic"]:
        say("too few backends are healthy: health is ignored (panic)")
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
        print_table(("BACKEND", "ADDRESS", "WEIGHT", "STATE", "HEALTH", "MAY BE CHOSEN"), rows)
    else:
        say("it has no backends")
