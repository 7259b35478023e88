"""
Makes a draft load: it confirms what nginx permits, and closes whatever else the loader refuses.

Each route has all the checks of its nginx location, so `skip` and `exposes` open nothing that nginx refuses.
"""

from collections.abc import Iterable
from copy import deepcopy
from dataclasses import replace
from functools import cache
from typing import Final, NamedTuple

from lb.config.sections.schema import Config
from lb.config.source.findings import Fix
from lb.errors import ExitCode, OperatorError
from lb.nginx_import.output.deny_lists import with_deny_lists
from lb.nginx_import.output.layout import Block, lay_out
from lb.nginx_import.output.loading import Objection, can_append_header, load_draft
from lb.nginx_import.output.site_defaults import with_site_defaults
from lb.nginx_import.semantics.report import UntranslatableError
from lb.nginx_import.translation.drafts import ConfigDraft, PoolDraft, RouteDraft, SiteDraft, closed_handling

ROUNDS_MAX: Final = 40
SITES_PER_BATCH: Final = 25  # The loader lists only some errors, so small batches need fewer rounds.


class UnloadableError(OperatorError):
    """The loader refuses a draft even with its routes closed."""

    exit_status = ExitCode.INVALID_CONFIG


class SettledDraft(NamedTuple):
    """The tables of a draft that loads. `config` is the result of loading them, or None if there are none."""

    blocks: list[Block]
    config: Config | None


def settle(draft: ConfigDraft, directory: str) -> SettledDraft:
    """Change a draft until it loads. `directory` is for `load_draft`. Raises UnloadableError."""
    if len(draft.sites) > SITES_PER_BATCH:
        sites = list(draft.sites)
        for start in range(0, len(sites), SITES_PER_BATCH):
            _settle_sites(draft, set(sites[start : start + SITES_PER_BATCH]), directory)
    settled = _settle_sites(draft, set(draft.sites), directory)
    for shorten in (with_deny_lists, with_site_defaults):
        shorter = shorten(settled.blocks)
        config = None if shorter is settled.blocks else load_draft(shorter, directory).config
        settled = settled if config is None else SettledDraft(shorter, config)
    return settled


def _settle_sites(draft: ConfigDraft, sites: set[SiteDraft], directory: str) -> SettledDraft:
    objections: list[Objection] = []
    for _ in range(ROUNDS_MAX):
        blocks = lay_out(draft.listeners, [each for each in draft.sites if each in sites])
        config, objections = load_draft(blocks, directory) if blocks else (None, [])
        if not objections:
            return SettledDraft(blocks, config)
        # One error can cause others, so nothing is closed while a milder remedy is left.
        if not [each for each in objections if _apply_remedy(draft, each)]:
            once_each = {each.block.header: each for each in reversed(objections) if each.block}
            if not [each for each in once_each.values() if _close(draft, each)]:
                break
    problem = objections[0].problem
    raise UnloadableError(
        f"the translation does not load: {problem.message}", "import fewer servers at a time"
    )


def _apply_remedy(draft: ConfigDraft, objection: Objection) -> bool:
    """Apply the fix of an error, or a remedy for its plugin. Return whether the draft has changed."""
    block, finding = objection.block, objection.finding
    if block is None or block.site is None or finding is None:
        return False
    if finding.fix is not None:
        return _confirm(block.routes, finding.fix)
    return "plugins" in finding.path and _drop_response_headers(draft, block.site)


def _confirm(routes: Iterable[RouteDraft], fix: Fix) -> bool:
    lacking = [each for each in routes if fix.value not in each.confirmations.get(fix.key, ())]
    for route in lacking:
        # Sites of the same server share routes, so their confirmations are not changed in place.
        values = [*route.confirmations.get(fix.key, ()), fix.value]
        route.confirmations = route.confirmations | {fix.key: values}
    return bool(lacking)


def _drop_response_headers(draft: ConfigDraft, site: SiteDraft) -> bool:
    """Remove the response headers that the `headers` plugin refuses, because they refuse no request."""
    is_changed, is_accepted = False, cache(can_append_header)
    for route in site.routes:
        decorations = deepcopy(route.handling.decorations)
        for plugin in decorations:
            added = plugin.get("response", {}).get("append", {})
            for name in [each for each in added if not is_accepted(each)]:
                del added[name]
                draft.report.lost(site.source, f"the headers plugin cannot add its header {name}")
        is_changed |= decorations != route.handling.decorations
        route.handling = replace(route.handling, decorations=decorations)
    return is_changed


def _close(draft: ConfigDraft, objection: Objection) -> bool:
    """Close the smallest part that an error is about, and return whether anything was left to close."""
    block, reason = objection.block, f"lb check refuses its translation: {objection.problem.message}"
    if block is None:
        return False
    if block.listener is not None:
        return _remove_listener(draft, block, reason)
    if block.pool is not None:
        users = [
            each
            for each in lay_out(draft.listeners, [])
            if each.listener and each.listener.settings["upstream"] == block.pool
        ]
        routes = [route for site in draft.sites for route in site.routes if block.pool in _pools_of(route)]
        return bool([each for each in users if _remove_listener(draft, each, reason)]) | _close_routes(
            routes, reason
        )
    if block.site is None or _close_routes(list(block.routes), reason):
        return True
    if len(block.site.routes) > 1 or block.site.routes[0].handling.closed_by is None:
        block.site.close(UntranslatableError(block.site.source, reason))
        return True
    return False


def _pools_of(route: RouteDraft) -> list[PoolDraft | None]:
    return [route.handling.pool, *(each.get("upstream") for each in route.handling.guards)]


def _close_routes(routes: list[RouteDraft], reason: str) -> bool:
    still_open = [each for each in routes if each.handling.closed_by is None]
    for route in still_open:
        route.handling, route.confirmations = closed_handling(UntranslatableError(route.source, reason)), {}
    return bool(still_open)


def _remove_listener(draft: ConfigDraft, block: Block, reason: str) -> bool:
    if block.listener not in draft.listeners:
        return False
    draft.listeners.remove(block.listener)
    draft.report.closed(block.listener.source, f"{reason}, so nothing listens here")
    for site in draft.sites:
        site.listeners = [each for each in site.listeners if each is not block.listener]
    draft.sites = [each for each in draft.sites if each.listeners]
    return True
