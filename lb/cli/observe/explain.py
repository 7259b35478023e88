"""`lb explain`: show how a request would be routed, or how a recent one was handled."""

import click

from lb.admin import api_types as api
from lb.cli.toolkit.admin_client import api_path, resolve_admin_client
from lb.cli.toolkit.formats import format_fraction
from lb.cli.toolkit.options import api_options
from lb.cli.toolkit.output import echo, echo_err, print_result, print_table
from lb.cli.toolkit.param_types import HEADER
from lb.config.display.toml_writer import format_value
from lb.errors import UsageError
from lb.ipc.worker_reports import WorkerCacheState


@click.command()
@api_options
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
    help="IP address of the client, or of a trusted proxy, for traffic splits, maintenance mode and plugins.",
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

    Given a URL, shows the listener, route, plugins and backends that would handle the request. If the URL
    belongs to a site, only that site's routes are listed. The output also shows the settings that the route
    inherits from its site, and the plugins that the route skips. METHOD defaults to GET. No request is sent
    to a backend. For a TCP listener or a passthrough route, use tcp://HOST:PORT, where HOST is the TLS
    server name.

    Given a request ID, shows what happened to that request, whichever instance handled it. The
    request's duration is broken down into phases: waiting for the client, running plugins, waiting in
    the queue, connecting, waiting for the backend, and sending the response. The ID is the value of the
    X-Request-Id header, or the "id" field in the access log.

    \b
    Examples:
      lb explain http://api.example.com/v1/users -H 'x-canary: 1'
      lb explain POST http://api.example.com/v1/users
      lb explain tcp://db.example.com:5432
      lb explain 9f3c21aa5d0e7b81c400000000000042
    """
    if url is None and (method.startswith("/") or "://" in method):
        method, url = "GET", method
    if url is None and (headers or listener or client):
        raise UsageError(
            "--header, --listener and --client apply only to a URL, not to a request ID",
            "to explain a URL, include its scheme, as in http://example.com/",
        )
    instance = resolve_admin_client()
    if url is None:
        record = instance.get(api.Request, api_path("v1", "requests", method))
        print_result(record, lambda: _print_request_record(record))
        return
    body: api.ExplainRequest = {"method": method, "url": url, "headers": [list(h) for h in headers]}
    if listener:
        body["listener"] = listener
    if client:
        body["client"] = client
    data = instance.request(api.Explanation, "POST", "/v1/explain", body).data
    status = 0 if data["action"] in ("forward", "respond") else 1
    print_result(data, lambda: _print_routing(data), status=status)


def _print_routing(data: api.Explanation) -> None:
    echo(f"{data['method']} {data['host'] or '(no host)'}{data['path']}")
    echo(f"listener  {data['listener']}")
    if data["site"]:
        echo(f"site      {data['site']}")
    for route in data["routes"]:
        echo(f"route     {route['name']}: {route['reason']}")
    for key, value in data.get("inherited", {}).items():
        echo(f"inherits  {key} = {format_value(value)}")
    if skipped := data.get("skipped"):
        echo(f"skips     {', '.join(skipped)}")
    for plugin in data["plugins"]:
        echo(f"plugin    {plugin['name']} ({plugin['config_path']}) {plugin['message']}")
    status = f"{data['status']}: " if data["status"] else ""
    echo(f"result    {status}{data['reason']}")
    for worker in data.get("cache") or ():
        upstream = "" if data["upstream"] else f", upstream {worker['upstream']}"
        echo(f"cache     worker {worker['worker']}{upstream}: {_format_cache_result(worker)}")
    if data["upstream"] is None:
        return
    if data["split"]:
        shares = ", ".join(f"{name} {share:.4g}" for name, share in data["split"].items())
        echo(f"split     {shares}: this request goes to {data['upstream']}")
    _print_tiers(data, data["upstream"], f", revision {data['revision']}")


def _print_request_record(data: api.Request) -> None:
    query = f"?{data['query']}" if data["query"] else ""
    request_line = f"{data['method']} {data['host'] or '(no host)'}{data['path']}{query}"
    echo(request_line)
    by = f"{data['listener']} over {data['proto']}"
    echo(f"received  {data['ts']}, from {data['client']}, on listener {by}")
    echo(f"instance  {data['instance']}, worker {data['worker']}")
    duration = f"{data['duration_ms']:.1f}"
    echo(f"response  {data['status']}, {_format_outcome(data)}, in {duration} ms")
    for index, (phase, ms) in enumerate(timing_phases(data).items()):
        echo(f"{'' if index else 'time':<9} {ms:>{len(duration)}.1f} ms  {phase}")
    if data.get("closed_by"):
        sizes = f"{data['bytes_in']} bytes from the client and {data['bytes_out']} from the backend"
        echo(f"closed    by the {data['closed_by']}, after {sizes}")
    if data.get("plugin"):
        echo(f"plugin    {data['plugin']} sent the response")
    if data.get("cache"):
        echo(f"cache     {data['cache']}")
    reason = f": {data['reason']}" if data["reason"] else ""
    echo(f"route     {data['route'] or 'none'}{reason}")
    for attempt in data["tries"]:
        at = f" at {attempt['endpoint']}" if "endpoint" in attempt else ""
        outcome = "responded" if attempt["outcome"] == "ok" and data["status"] >= 400 else attempt["outcome"]
        echo(f"attempt   {attempt['backend']}{at}: {outcome} after {attempt['duration_ms']:.1f} ms")
    if error := data.get("backend_error"):
        echo(f"error     {error}")
    if data["upstream"] and data["candidates"]:
        _print_tiers(data, data["upstream"], "; backends at the time of the request:")


def _print_tiers(data: api.Routing, upstream: str, suffix: str) -> None:
    """Print the tiers that the request skips, and then the one that serves it, with its backends."""
    for tier in data.get("skipped_tiers", ()):
        echo(f"upstream  {tier['upstream']} is skipped: {tier['reason']}")
    if "backups_reason" in data:
        echo(f"backups   of {data.get('failover', upstream)} serve: {data['backups_reason']}")
    serving = f"failover  {data['failover']}" if "failover" in data else f"upstream  {upstream}"
    echo(f"{serving}, {_format_algorithm_and_protocol(data)}{suffix}")
    _print_candidate_backends(data)


def timing_phases(data: api.Request) -> dict[str, float]:
    """Return a request's milliseconds by the name of each phase. A TCP connection has no phases."""
    timing = data.get("timing")
    if timing is None:
        return {}
    plugins = f"plugins ({timing['slowest_plugin']})" if timing["slowest_plugin"] else "plugins"
    return {
        "client": timing["client_ms"],
        plugins: timing["plugins_ms"],
        "queue": timing["queue_ms"],
        "connecting": timing["connect_ms"],
        "backend": timing["backend_ms"],
        "sending": timing["sending_ms"],
    }


def _format_outcome(data: api.Request) -> str:
    """Return a request's outcome. "ok" means "sent in full", which would mislead next to an error status."""
    if data["outcome"] == "ok" and "grpc_status" in data:
        return f"gRPC status {data['grpc_status']} from the backend"
    if data["outcome"] != "ok" or data["status"] < 400:
        return data["outcome"]
    return "error from the backend" if data["backend"] else "error response"


def _format_cache_result(worker: WorkerCacheState) -> str:
    """Describe what a worker's cache would do with the request, and why."""
    text = f"{worker['result']}: {worker['detail']}"
    if entry := worker["entry"]:
        left = f", expires in {entry['ttl_s']} s" if worker["result"] == "hit" else ""
        text += f" ({entry['age_s']} s old{left})"
    if worker["reason"] and worker["result"] != "hit":
        text += f"; the last response was not cached: {worker['reason']}"
    return text


def _format_algorithm_and_protocol(data: api.Routing) -> str:
    over = {"h2": ", over HTTP/2", "fastcgi": ", over FastCGI"}.get(data.get("protocol", ""), "")
    return f"{data['balance']}{over}"


def _print_candidate_backends(data: api.Routing) -> None:
    if data.get("own_backends"):
        echo("backends  only those whose label host is this request's host")
    if wait_s := data.get("wait_s"):
        echo(f"queue     no backend is usable, so requests wait for one for up to {wait_s:g} s")
    if data["panic"]:
        echo_err("panic mode: too few backends are healthy, so health status is ignored")
    rows = [
        (
            backend["backend"],
            backend["address"],
            str(backend["weight"]),
            backend["state"],
            backend.get("role", backend["health"]),
            backend["reason"],
        )
        for backend in data["candidates"]
    ]
    if rows:
        print_table(("BACKEND", "ADDRESS", "WEIGHT", "STATE", "HEALTH", "ELIGIBLE"), rows)
    else:
        echo_err(f"the {'host' if data.get('own_backends') else 'upstream'} has no backends")
    for key, share in {each["backend"]: each.get("share") for each in data["candidates"]}.items():
        if share is not None and share["actual"] is not None:
            reason = share["reason"] and f": {share['reason']}"
            actual = format_fraction(share["actual"])
            configured = format_fraction(share["configured"])
            echo(f"share     {key} received {actual} of recent requests (configured: {configured}){reason}")
