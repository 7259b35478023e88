"""Combines `[site_defaults]` with a site, which gives up a shared rule only by naming it in `skip`."""

from typing import Final

from lb.config.sections.sites_schema import Site, SiteDefaults
from lb.config.sites.output import DEFAULTS, Expansion, Written
from lb.config.values.value_errors import quote_value
from lb.support.error_text import did_you_mean

_LIMITS: Final = ("body_max", "timeout")


class SharedRules:
    """`[site_defaults]`, as validated and as written."""

    def __init__(self, settings: SiteDefaults, written: Written) -> None:
        self._settings = settings
        self._written = written
        # For each list, the names by which `skip` refers to its entries.
        self._names: dict[str, list[str | None]] = {
            "deny": [each.value for each in written.get("deny").items()],
            "plugins": [each.id for each in settings.plugins],
        }

    def apply(self, expansion: Expansion, site: Site, written: Written) -> tuple[Site, Written]:
        """Return a site with the shared limits that it lacks, and with the shared rules before its own."""
        self._check_skip(expansion, site, written)
        if not self._written.value:
            return site, written
        settings, table, moved = {}, dict(written.value), {}
        for key in _LIMITS:
            if key in self._written.value and key not in table:
                settings[key], table[key] = getattr(self._settings, key), self._written.value[key]
                moved[(*written.path, key)] = self._written.get(key).path
        for key, names in self._names.items():
            shared = zip(names, getattr(self._settings, key), self._written.get(key).items(), strict=True)
            if kept := [(value, item) for name, value, item in shared if name not in site.skip]:
                settings[key] = [*(value for value, _ in kept), *getattr(site, key)]
                items = [*(item for _, item in kept), *written.get(key).items()]
                table[key] = [each.value for each in items]
                moved |= {(*written.path, key, index): each.path for index, each in enumerate(items)}
        return site.model_copy(update=settings), Written(table, written.path, moved)

    def _check_skip(self, expansion: Expansion, site: Site, written: Written) -> None:
        known = [name for names in self._names.values() for name in names if name]
        for name, item in zip(site.skip, written.get("skip").items(), strict=True):
            if name not in known:
                expansion.fail(
                    item.path,
                    f"{quote_value(name)} is neither the id of a plugin nor an entry of deny in [{DEFAULTS}]",
                    did_you_mean(name, known) or "give the shared plugin an id and name that, or remove this",
                )
