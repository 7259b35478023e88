"""
Dumps a running config for `lb config diff`, which validates it, perhaps with an earlier version's schema.

A CI job keeps its copy of `lb` while the instances are upgraded, so unused keys must be left out.
"""

from typing import Any

from lb.config.sections.routes import Route
from lb.config.sections.schema import Config


def dump_portably(config: Config) -> str:
    """Return JSON without the keys that have no value, and without recent keys that are not in use."""
    upstreams = [each for each in (config.upstream_defaults, *config.upstream.values()) if each is not None]
    # Each key is omitted everywhere or nowhere, because an upstream without it would inherit another value.
    unused: dict[str, Any] = {}
    if all(each.limits.automatic for each in upstreams):
        unused["limits"] = {"automatic"}
    if not any(each.health and each.health.close_streams for each in upstreams):
        unused["health"] = {"close_streams"}
    if not any(each.stream_age_max for each in upstreams):
        unused["stream_age_max"] = True
    normal = Route.model_fields["importance"].default
    routes = {name: {"importance"} for name, each in config.route.items() if each.importance == normal}
    exclude: dict[str, Any] = {"upstream_defaults": unused, "upstream": {"__all__": unused}, "route": routes}
    return config.model_dump_json(exclude_none=True, exclude=exclude)
