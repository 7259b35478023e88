"""Moves the paths that a server's own rules refuse with 403 from routes to the site's `deny`."""

from itertools import groupby

from lb.config.checks.route_overlap import paths_overlap
from lb.nginx_import.output.layout import Block
from lb.nginx_import.translation.drafts import RouteDraft


def with_deny_lists(blocks: list[Block]) -> list[Block]:
    """Return the tables with `deny` in place of such routes, or the same list if there are none."""
    shorter: list[Block] = []
    for site, group in groupby(blocks, key=lambda each: each.site):
        tables = list(group)
        shorter += _with_deny(*tables) if site else tables
    return blocks if len(shorter) == len(blocks) else shorter


def _with_deny(site: Block, *routes: Block) -> list[Block]:
    drafts = [route for each in (site, *routes) for route in each.routes]
    # Unlike a route, `deny` allows no rewrite or fallback to reach its paths.
    if any(each.handling.rewrites for each in drafts) or any(
        x.settings.get("exposes") for x in (site, *routes)
    ):
        return [site, *routes]
    exceptions = [each for each in drafts if not _is_plain_refusal(each)]
    denied = [
        each
        for each in routes
        if _is_rule_of_server(each) and not any(_outranks(other, each.routes[0]) for other in exceptions)
    ]
    paths = [each.routes[0].path for each in denied]
    expressions = [each for each in paths if each.startswith("~")]
    needed = [x for x in paths if x in expressions or not any(paths_overlap(x, each) for each in expressions)]
    settings = {key: value for key, value in site.settings.items() if key != "plugins"}
    own = site._replace(settings=settings | {"deny": needed} | site.settings)
    return [own, *(each for each in routes if each not in denied)]


def _is_plain_refusal(route: RouteDraft) -> bool:
    return route.handling.refuses and route.handling.settings == {"respond": {"status": 403}}


def _is_rule_of_server(block: Block) -> bool:
    route = block.routes[0]
    rule = route.handling.rule
    is_servers = rule is not None and [each.name for each in rule.scopes()][:3] == ["return", "if", "server"]
    is_for_path = route.path[0] in "=~" and not (route.methods or route.tests or block.settings["plugins"])
    return is_servers and is_for_path and _is_plain_refusal(route)


def _outranks(other: RouteDraft, refusal: RouteDraft) -> bool:
    """Whether a route may take some of a refusal's paths, in any letter case, as `deny` would not allow."""
    is_later = other.path[0] == "~" and other.path != refusal.path and other.priority <= refusal.priority
    if other.path == "/" or is_later:
        return False
    if refusal.path[0] == "=":
        return other.path.lower().rstrip("/") == refusal.path.lower().rstrip("/")
    return paths_overlap(other.path, "~(?i)" + refusal.path[1:].removeprefix("(?i)"))
