"""Moves what every site has to `[site_defaults]`."""

from itertools import takewhile
from typing import Final

from lb.nginx_import.output.layout import Block
from lb.nginx_import.translation.drafts import Table

SITES_MIN: Final = 3  # With fewer, the section saves nothing.


def with_site_defaults(blocks: list[Block]) -> list[Block]:
    """Return the tables with a `[site_defaults]`, or the same list if the sites share nothing."""
    sites = [each for each in blocks if _is_site(each)]
    if len(sites) < SITES_MIN:
        return blocks
    limits = {each.settings.get("body_max") for each in sites}
    body_max = limits.pop() if len(limits) == 1 else None
    skipped = {name for each in blocks for name in each.settings.get("skip", ())}

    def is_shared(entries: tuple[Table, ...]) -> bool:
        first = entries[0]
        return first.get("id", first["use"]) not in skipped and all(each == first for each in entries)

    columns = zip(*(each.settings["plugins"] for each in sites), strict=False)
    plugins = [entries[0] for entries in takewhile(is_shared, columns)]
    if body_max is None and not plugins:
        return blocks

    def without_defaults(site: Block) -> Block:
        own = {
            "plugins": site.settings["plugins"][len(plugins) :],
            **({"body_max": None} if body_max else {}),
        }
        return site._replace(settings=site.settings | own)

    defaults = Block("site_defaults", {"body_max": body_max, "plugins": plugins})
    return [defaults, *(without_defaults(each) if _is_site(each) else each for each in blocks)]


def _is_site(block: Block) -> bool:
    return block.site is not None and "host" in block.settings
