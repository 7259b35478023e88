"""Registries that follow the rules of a new cluster."""

from collections.abc import Mapping
from typing import Any

from lb.registry.state import Registry
from lb.registry.values import FEATURE_LEVEL, UpstreamEntry


def new_registry(
    cluster_id: str = "0" * 32,
    revision: int = 0,
    upstreams: Mapping[str, UpstreamEntry] | None = None,
    **fields: Any,
) -> Registry:
    """Return a registry at the current feature level. `Registry` itself defaults to the lowest level."""
    return Registry(cluster_id, revision, upstreams or {}, feature_level=FEATURE_LEVEL, **fields)
