"""Checks that the registry can hold the upstreams and backends of a config."""

from collections.abc import Iterator

from lb.config.sections.schema import Config
from lb.config.source.findings import ConfigFinding, error_at_key
from lb.model import BACKENDS_MAX, UPSTREAMS_MAX


def find_exceeded_limits(config: Config) -> Iterator[ConfigFinding]:
    """Yield an error for each limit that the config exceeds."""
    names = list(config.upstream)
    if len(names) > UPSTREAMS_MAX:
        yield error_at_key(
            ("upstream", names[UPSTREAMS_MAX]),
            f"the config has {len(names):,} upstreams, but the limit is {UPSTREAMS_MAX:,}",
            "let sites share an upstream, or divide them among several clusters",
        )
    for name, upstream in config.upstream.items():
        if (count := len(upstream.backends or ())) > BACKENDS_MAX:
            yield error_at_key(
                ("upstream", name, "backends"),
                f"upstream {name} has {count:,} backends, but the limit is {BACKENDS_MAX:,}",
                "divide them among several upstreams",
            )
