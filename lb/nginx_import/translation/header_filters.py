"""Writes refusals by a header as entries of the `header_filter` plugin."""

from collections.abc import Iterable
from itertools import groupby

from lb.nginx_import.semantics.filters import HeaderRefusal
from lb.nginx_import.translation.drafts import Table


def header_filters(refusals: Iterable[HeaderRefusal]) -> list[Table]:
    """Return the plugins. The server's are separate from the location's, so that the site can have them."""
    plugins: list[Table] = []
    for (status, _), group in groupby(
        refusals, key=lambda each: (each.status, list(each.action.scopes())[2])
    ):
        deny: dict[str, list[str]] = {}
        for refusal in group:
            deny.setdefault(refusal.header, []).extend(refusal.patterns)
        plugins.append({"use": "header_filter", "deny": deny, "status": None if status == 403 else status})
    return plugins
