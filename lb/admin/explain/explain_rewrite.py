"""The part of `lb explain` that shows whether a `rewrite` connects a request with a protected target."""

from typing import Any

from lb.admin.explain.explain import DecodedSnapshot, ExplainRequest, router_of
from lb.admin.explain.explain_script import NO_UPSTREAM, with_refusal
from lb.errors import ClientError
from lb.http.access.rewrite_guards import RewriteGuardFactory
from lb.http.rewriting import path_rewrite_rules, rewritten_target
from lb.http.routes.route_patterns import path_matches


def add_rewrite_explanation(
    result: dict[str, Any], request: ExplainRequest, decoded: DecodedSnapshot, *, on_disk: bool
) -> dict[str, Any]:
    """
    Turn an explanation into a refusal if the request's target is protected. This may build a router.

    Like a worker, call this with `on_disk` before the file lookup, and without it afterwards.
    """
    if result["action"] != "forward":
        return result
    config = decoded.config
    listener = next(each for each in config.listeners if each.name == result["listener"])
    routes = [each for each in config.routes if each.name == result["route"]]  # There is one for each path.
    route = max(routes, key=lambda each: path_matches(each.path, result["path"]), default=None)
    guards = RewriteGuardFactory(router_of(decoded), config.routes, config.plugins)
    guard = guards.for_route(listener, route, on_disk=on_disk)
    if guard is None:
        return result
    host, method, received = result["host"], request.method.upper(), result["path"] + request.query()
    try:
        target = rewritten_target(path_rewrite_rules(guards.plugins_of(listener, guard.route)), received)
        with request.budget:
            refusal = guard.check(host, method, received, target, request.values(target)).refusal
    except ClientError as error:
        return result | NO_UPSTREAM | {"action": "refuse", "status": error.status, "reason": error.message}
    return result if refusal is None else with_refusal(result, refusal, guard.status)
