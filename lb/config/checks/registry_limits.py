"""Checks that the registry can hold the upstreams and backends of a config."""

from __future__ import annotations

from collections.abc import Iterator

from lb.config.sections.schema import Config
from lb.config.source.toml_positions import Path
from lb.model import BACKENDS_MAX, UPSTREAMS_MAX


def find_exceeded_limits(config: Config) -> Iterator[tuple[Path, str, str]]:
    """Yield the key path, the message and the hint for each limit that the config exceeds."""
    names = list(config.upstream)
    if len(names) > UPSTREAMS_MAX:
        yield (
            ("upstream", names[UPSTREAMS_MAX]),
            f"the config has {len(names):,} upstreams, but the limit is {UPSTREAMS_MAX:,}",
            "let sites share an upstream, or divide them among several clusters",
        )
    for name, upstream in config.upstream.items():
        if (count := len(upstream.backends or ())) > BACKENDS_MAX:
            yield (
                ("upstream", name, "backends"),
                f"upstream {name} has {count:,} backends, but the limit is {BACKENDS_MAX:,}",
                "divide them among several upstreams",
            )
