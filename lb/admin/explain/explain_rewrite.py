"""The part of `lb explain` that shows whether a `rewrite` connects a request with a protected target."""

from typing import Any

from lb.admin.explain.explain_script import with_refusal
from lb.http.access.rewrite_guards import RewriteGuardFactory
from lb.http.decision import Routed
from lb.http.rewriting import path_rewrite_rules, rewritten_target
from lb.http.routes.value_patterns import HeaderCookieQueryLookup


def add_rewrite_explanation(
    result: dict[str, Any], routed: Routed, guards: RewriteGuardFactory, *, on_disk: bool
) -> dict[str, Any]:
    """
    Turn an explanation into a refusal if the request's target is protected. May raise ClientError.

    Like a worker, call this with `on_disk` before the file lookup, and without it afterwards.
    """
    listener, head = routed.listener, routed.head
    guard = guards.for_route(listener, routed.match.route, on_disk=on_disk)
    if result["action"] != "forward" or guard is None:
        return result
    _, mark, query = routed.target.decode().partition("?")
    method, received = head.method.decode().upper(), result["path"] + mark + query
    target = rewritten_target(path_rewrite_rules(guards.plugins_of(listener, guard.route)), received)
    values = HeaderCookieQueryLookup(head.fields.block, target.encode(), routed.client, listener)
    refusal = guard.check(routed.host, method, received, target, values).refusal
    return result if refusal is None else with_refusal(result, refusal, guard.status)
