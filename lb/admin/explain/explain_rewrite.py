"""The part of `lb explain` that shows whether a `rewrite` leads to a protected page."""

from __future__ import annotations

from typing import Any

from lb.admin.explain.explain import DecodedSnapshot, ExplainRequest, router_of
from lb.admin.explain.explain_script import NO_UPSTREAM
from lb.errors import ClientError
from lb.http.access.rewrite_guards import create_file_rewrite_guard, create_rewrite_guard
from lb.http.rewriting import path_rewrite_rules, rewritten_target


def add_rewrite_explanation(
    result: dict[str, Any], request: ExplainRequest, decoded: DecodedSnapshot
) -> dict[str, Any]:
    """Turn an explanation into a refusal if its rewritten path is protected. This may build a router."""
    upstream = result["upstream"] or next(iter(result["split"] or ()), "")
    if not upstream or all(each["name"] != "rewrite" for each in result["plugins"]):
        return result
    config, router = decoded.config, router_of(decoded)
    listener = next(each for each in config.listeners if each.name == result["listener"])
    route = next((each for each in config.routes if each.name == result["route"]), None)
    guard = create_rewrite_guard(router, listener, route, upstream, config.plugins)
    guard = guard or create_file_rewrite_guard(router, listener, route, config.plugins)
    if guard is None:
        return result
    rules = path_rewrite_rules((*config.plugins, *listener.plugins, *(route.plugins if route else ())))
    refusal = result | NO_UPSTREAM | {"action": "refuse"}
    host, method, received = result["host"], request.method.upper(), result["path"] + request.query()
    try:
        rewritten = rewritten_target(rules, received)
        other = guard.find_forbidding_route(host, method, received, rewritten, request.values(rewritten))
    except ClientError as error:
        return refusal | {"status": error.status, "reason": error.message}
    if other is None:
        return result
    reason = f"{result['reason']}, but the rewritten path {rewritten} is protected by route {other.name}"
    return refusal | {"status": 403, "reason": reason}
