"""
Explain how a request would be routed, without sending it (`lb explain`).

The explanation uses the workers' own routing code and the newest worker config snapshot. It does
not predict which backend is picked, because that depends on each worker's balancer state.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import urlsplit

from lb.admin.middleware import wall_time
from lb.admin.problems import ApiProblem
from lb.balance.health import eligible
from lb.balance.outlier import Ejected
from lb.config.addresses import BadAddressError, listen_address
from lb.errors import ClientError
from lb.http.paths import ACME_QUESTION, normalise
from lb.http.routing import Kind, Match, Router, host_in, pick_share
from lb.http1.start_lines import encoded
from lb.ipc.config_snapshot import Assembly, Edition
from lb.model import (
    UPGRADE,
    Endpoint,
    Health,
    Listener,
    PluginUse,
    Route,
    State,
    Upstream,
    WorkerConfig,
)
from lb.plugin import Networks

CANDIDATES_MAX = 1_000  # Maximum number of backends listed in one response.
HEADERS_MAX = 100

Headers = Sequence[tuple[str, str]]


@dataclass(frozen=True, slots=True)
class Question:
    """The parts of a request that affect routing. `client` is an IP address, or "" if unknown."""

    method: str
    url: str
    headers: Headers = ()
    listener: str = ""
    client: str = ""


@dataclass(frozen=True, slots=True)
class Serving:
    """A decoded worker config snapshot."""

    plans: WorkerConfig
    upstreams: Mapping[str, tuple[Endpoint, ...]]
    verdicts: Mapping[str, Mapping[str, Health]]
    revision: int
    ejections: Ejected = field(default_factory=dict)
    blocked: Networks = field(default_factory=lambda: Networks(()))


def serving_of(edition: Edition) -> Serving:
    """Decode a worker config snapshot, leaving out expired client blocks."""
    change = Assembly().load(edition)
    assert change.plans is not None, "internal error: the workers' config is missing a section"
    assert change.verdicts is not None
    upstreams, ejections = change.upstreams or {}, change.ejections or {}
    now, blocks = wall_time(), change.blocks or {}
    blocked = Networks(client for client, until in blocks.items() if until > now)
    return Serving(change.plans, upstreams, change.verdicts, edition.revision, ejections, blocked)


def question_in(body: Mapping[str, Any]) -> Question:
    """Parse the body of `POST /v1/explain`. Raise ApiProblem if it is invalid."""
    for name in body:
        if name not in Question.__slots__:
            known = ", ".join(Question.__slots__)
            raise ApiProblem(
                "bad-request",
                f'"{name}" is not a field of an explain request',
                f"valid fields: {known}",
            )
    texts = {name: body.get(name, "") for name in ("method", "url", "listener", "client")}
    for name, text in texts.items():
        if not isinstance(text, str):
            raise ApiProblem("bad-request", f"{name} must be a string")
    if not texts["method"] or not texts["url"]:
        raise ApiProblem("bad-request", 'the fields "method" and "url" are required')
    return Question(**texts, headers=_headers_in(body.get("headers", ())))


def explain(question: Question, serving: Serving, *, stopping: bool = False) -> dict[str, Any]:
    """Return the listener, each route's match result, the upstream and its eligible backends."""
    plans = serving.plans
    host, port, path = _parts(question)
    listener = _listener(question, plans.listeners, port)
    plain: dict[str, Any] = {
        "method": question.method,
        "host": host,
        "path": path,
        "listener": listener.name,
        "routes": [],
        "route": None,
        "upstream": None,
        "split": None,
        "candidates": [],
        "plugins": [],
    }
    # Workers compare the readiness path before normalizing it.
    asks_if_ready = path == listener.ready_path and "?" not in question.url
    try:
        path = plain["path"] = normalise(path)
    except ClientError as error:
        return plain | {"answer": "refuse", "status": error.status, "reason": error.message}
    if asks_if_ready:
        return plain | _readiness(stopping=stopping, isolated=plans.isolated)
    if host in plans.acme_hosts and ACME_QUESTION.fullmatch(path.encode()):
        because = "the request is an ACME HTTP-01 challenge, which Accord handles itself"
        return plain | {"answer": "respond", "status": 200, "reason": because}

    if question.client in serving.blocked:
        because = "the client is temporarily blocked; see `lb client list`"
        return plain | {"answer": "refuse", "status": 403, "reason": because}

    def values(name: str) -> list[str]:
        return [value for given, value in question.headers if given.lower() == name]

    router = Router(plans.routes, plans.listeners, [each.name for each in plans.upstreams])
    try:
        path = plain["path"] = router.reading(listener.name, host, path, question.method, values)
        asked = (listener.name, host, path, question.method, values)
        plain["routes"] = [
            {"name": reason.route, "matches": reason.matches, "reason": reason.why}
            for reason in router.explain(*asked)
        ]
        match = router.route(*asked)
    except ClientError as error:
        return plain | {"answer": "refuse", "status": error.status, "reason": error.message}
    plain |= _outcome(match, listener)
    if match.kind is Kind.FORWARD:
        plain["reason"] += _taken_off(match.route, values("upgrade"))
    uses = (*plans.plugins, *listener.plugins, *(match.route.plugins if match.route else ()))
    plain["plugins"] = [{"name": use.plugin, "at": use.place} for use in uses]
    upstream = match.upstream
    if match.route is not None and match.route.split:
        upstream = _share(match.route, question)
        plain["split"] = dict(match.route.split)
        if upstream is None:
            parts = " and ".join(f"{share * 100:g}% to {name}" for name, share in match.route.split)
            plain["reason"] += f", split by {match.route.split_by}: {parts}"
    return plain | (of_upstream(upstream, serving) if upstream is not None else {})


def _readiness(*, stopping: bool, isolated: bool) -> dict[str, Any]:
    status, because = 200, "the path is the listener's ready_path"
    if stopping or isolated:
        why = "stopping" if stopping else "this instance cannot reach any backend"
        status, because = 503, f"{because}, and the instance is not ready: {why}"
    return {"answer": "respond", "status": status, "reason": because}


def _outcome(match: Match, listener: Listener) -> dict[str, Any]:
    route = match.route
    named = {"route": None if route is None else route.name}
    match match.kind:
        case Kind.RESPOND:
            assert route is not None
            assert route.respond is not None
            because = f"route {route.name} returns a fixed response"
            return named | {
                "answer": "respond",
                "status": route.respond.status,
                "reason": because,
            }
        case Kind.METHOD_NOT_ALLOWED:
            because = (
                f"a route matches the path but not the method; allowed: {', '.join(match.allow)}"
            )
            return named | {"answer": "refuse", "status": 405, "reason": because}
        case Kind.NOT_FOUND:
            because = f"no route matches, and listener {listener.name} has no upstream"
            return named | {"answer": "refuse", "status": 404, "reason": because}
        case Kind.FORWARD:
            if route is not None:
                because = f"route {route.name} is the most specific match"
            elif listener.upstream is not None:
                because = (
                    f"no route matches, so the default upstream of listener {listener.name} is used"
                )
            else:
                because = "the config has one upstream and no routes"
            return named | {"answer": "forward", "status": None, "reason": because}


def _taken_off(route: Route | None, asked: Sequence[str]) -> str:
    """Return a note if the Upgrade header is stripped, which can look like a backend fault."""
    allowed = UPGRADE if route is None else route.upgrade
    if not asked or asked[0].lower() in allowed:
        return ""
    return (
        f"; the header Upgrade: {asked[0]} is removed because the route's `upgrade` setting does "
        "not list it"
    )


def of_upstream(name: str, serving: Serving) -> dict[str, Any]:
    """Describe an upstream's backends: which are eligible, and why the others are not."""
    plan = next(each for each in serving.plans.upstreams if each.name == name)
    verdicts = serving.verdicts.get(name, {})
    default = Health.CHECKING if plan.checked else Health.UNCHECKED
    endpoints = serving.upstreams.get(name, ())
    judged = [(endpoint, verdicts.get(endpoint.id, default)) for endpoint in endpoints]
    ejections = serving.ejections.get(name, {})
    out = [endpoint for endpoint in endpoints if endpoint.id in ejections]
    chosen, panic = eligible(judged, plan.panic_threshold, out)
    judged = [
        (endpoint, Health.UNHEALTHY if health is Health.STARTING else health)
        for endpoint, health in judged
    ]
    taking = {id(endpoint) for endpoint in chosen}
    primaries = any(not endpoint.backup for endpoint in chosen)
    return {
        "upstream": name,
        "balance": plan.balance,
        "protocol": plan.protocol,
        "hash_key": plan.hash_key if plan.balance == "hash" else None,
        "revision": serving.revision,
        "panic": panic,
        "candidates": [
            _candidate(
                endpoint,
                health,
                _why(endpoint, health, plan, endpoint in out, id(endpoint) in taking, primaries),
            )
            for endpoint, health in judged[:CANDIDATES_MAX]
        ],
    }


def _why(
    endpoint: Endpoint, health: Health, plan: Upstream, ejected: bool, taken: bool, primaries: bool
) -> str:
    if endpoint.state is not State.ACTIVE:
        return f"no: {endpoint.state}"
    if endpoint.weight == 0:
        return "no: weight 0, only sticky traffic" if endpoint.address else "no: no address"
    if not taken:
        # Each worker keeps using a backend that it already used, which only that worker knows.
        but = "only if it was already receiving traffic" if health is Health.CHECKING else "no"
        return "no: ejected" if ejected else f"{but}: {health}"
    if endpoint.backup and primaries:
        return "only if all others fail: backup"
    if health is Health.UNHEALTHY:
        return (
            f"yes: fewer than {plan.panic_threshold:.0%} of backends are healthy, so health is "
            "ignored (panic mode)"
        )
    return "yes: ejected, but no other backend is available" if ejected else "yes"


def _candidate(endpoint: Endpoint, health: Health, why: str) -> dict[str, Any]:
    return {
        "backend": endpoint.key,
        "address": endpoint.address,
        "weight": endpoint.weight,
        "state": endpoint.state.value,
        "backup": endpoint.backup,
        "health": health.value,
        "eligible": why.startswith("yes"),
        "reason": why,
    }


def asked_of_cache(plain: Mapping[str, Any], question: Question, plans: WorkerConfig) -> str:
    """Return the path and query for the cache lookup, or "" if the request bypasses the cache."""
    routes = [each for each in plans.routes if each.name == plain["route"] and each.cache]
    if not routes or plain["answer"] != "forward" or question.method not in ("GET", "HEAD"):
        return ""
    url = urlsplit(question.url if "//" in question.url else f"//{question.url.lstrip('/')}")
    query = f"?{url.query}" if url.query else ""
    return encoded(f"{url.path or '/'}{query}".encode(errors="replace")).decode()


# Plugin results


def uses_in(plain: Mapping[str, Any], plans: WorkerConfig) -> list[PluginUse]:
    """Return the plugin uses that an explanation lists, in the same order."""
    sections: tuple[Any, ...] = (plans, *plans.listeners, *plans.routes)
    known = {(use.plugin, use.place): use for each in sections for use in each.plugins}
    return [known[each["name"], each["at"]] for each in plain["plugins"]]


def as_plugins_see_it(question: Question, plain: Mapping[str, Any]) -> dict[str, str]:
    """Convert an explained request to the input format of `plugin_trial`."""
    url = urlsplit(question.url if "://" in question.url else f"//{question.url.lstrip('/')}")
    query = f"?{url.query}" if url.query else ""
    fields = [f"{name}: {value}" for name, value in question.headers if name.lower() != "host"]
    host = f"Host: {plain['host'] or 'localhost'}"
    return {
        "head": "\n".join([f"{question.method} {plain['path']}{query}", host, *fields]),
        "client": question.client or "127.0.0.1",
        "scheme": url.scheme or "http",
        "listener": plain["listener"],
        "route": plain["route"] or "",
        "upstream": plain["upstream"] or "",
    }


def with_plugins(plain: dict[str, Any], said: list[dict[str, Any]]) -> dict[str, Any]:
    """Add plugin results to an explanation. The first plugin that responds decides the outcome."""
    plain = plain | {"plugins": said}
    first = next((each for each in said if each["status"]), None)
    if first is None:
        return plain
    because = (
        f"plugin {first['name']} ({first['at']}) responds before the request reaches a backend"
    )
    nobody: dict[str, Any] = {"upstream": None, "split": None, "candidates": []}
    return plain | nobody | {"answer": "respond", "status": first["status"], "reason": because}


# Parsing the request to explain


def _parts(question: Question) -> tuple[str, int | None, str]:
    """Return the request's host (lower case, without a port), port and path."""
    url = question.url if "://" in question.url or question.url[:1] == "/" else f"//{question.url}"
    try:
        parts = urlsplit(url)
        port = parts.port or {"http": 80, "https": 443}.get(parts.scheme)
    except ValueError as error:
        raise ApiProblem("bad-request", f'"{question.url}" is not a valid URL: {error}') from None
    host = next((value for name, value in question.headers if name.lower() == "host"), "")
    host = host_in((host or parts.netloc.rpartition("@")[2]).encode("latin-1", "replace"))
    path = encoded((parts.path or "/").encode(errors="replace")).decode()
    return host, port, path


def _listener(question: Question, listeners: Sequence[Listener], port: int | None) -> Listener:
    """Select the listener: the named one, the only one, or the one on the URL's port."""
    if question.listener:
        named = [each for each in listeners if each.name == question.listener]
        if not named:
            raise ApiProblem("not-found", f'there is no listener "{question.listener}"')
        return named[0]
    if len(listeners) == 1:
        return listeners[0]
    by_port = [each for each in listeners if port in map(_port_of, each.addresses)]
    if not by_port and port in (80, 443):  # A proxy or NAT may map these to other ports.
        by_port = [each for each in listeners if (each.tls is not None) == (port == 443)]
    if port is None or len(by_port) != 1:
        names = ", ".join(each.name for each in listeners)
        raise ApiProblem(
            "bad-request",
            "cannot determine the listener from the URL's port",
            f"choose one with --listener: {names}" if names else "the config has no listener",
        )
    return by_port[0]


def _port_of(address: str) -> int | None:
    try:
        return listen_address(address).port or None
    except BadAddressError:
        return None


def _share(route: Route, question: Question) -> str | None:
    """Return the upstream that a traffic split picks, or None if the split key is unknown."""
    kind, _, name = route.split_by.partition(":")
    given = [(header.lower(), value) for header, value in question.headers]
    key = ""
    if kind == "header":
        key = ",".join(value for header, value in given if header == name)
    elif kind == "cookie":
        key = next((_cookie(value, name) for header, value in given if header == "cookie"), "")
    key = key or question.client
    return pick_share(route, key.encode("latin-1", "replace")) if key else None


def _cookie(header: str, name: str) -> str:
    for pair in header.split(";"):
        key, _, value = pair.strip().partition("=")
        if key == name:
            return value.strip('"')
    return ""


def _headers_in(headers: Any) -> Headers:
    if isinstance(headers, dict):
        headers = list(headers.items())
    if not isinstance(headers, list | tuple) or len(headers) > HEADERS_MAX:
        raise ApiProblem("bad-request", f"headers must be a list of at most {HEADERS_MAX} pairs")
    for pair in headers:
        if not isinstance(pair, list | tuple) or len(pair) != 2:
            raise ApiProblem("bad-request", "each header must be a pair of name and value")
        if not all(isinstance(part, str) for part in pair):
            raise ApiProblem("bad-request", "header names and values must be strings")
    return [(name, value) for name, value in headers]
