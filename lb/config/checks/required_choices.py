"""Rejects a config that leaves out a setting for which no default is safe."""

from collections.abc import Iterator

from lb.config.checks.ineffective import overridden_keys
from lb.config.checks.tcp_checks import BALANCING_KEYS
from lb.config.sections.schema import Config, Upstream
from lb.config.source.findings import ConfigFinding, error_at_key
from lb.config.values.addresses import parse_backend_address


def find_missing_choices(config: Config) -> Iterator[ConfigFinding]:
    """Yield an error for each such setting. The config must be otherwise valid, except for its plugins."""
    yield from _check_tokens(config)
    yield from _check_databases(config)


def _check_tokens(config: Config) -> Iterator[ConfigFinding]:
    for index, token in enumerate(config.admin.tokens):
        if token.upstreams and "networks" not in token.model_fields_set:
            yield error_at_key(
                ("admin", "tokens", index, "upstreams"),
                f"token {token.name} has no networks, so it can publish almost any server that Accord can"
                " reach",
                'add networks = ["10.2.0.0/16"] with the networks of its backends, or networks = [] to accept'
                " that",
            )


def _check_databases(config: Config) -> Iterator[ConfigFinding]:
    tcp, http = config.upstreams_by_use()
    for name, upstream in config.upstream.items():
        if (
            upstream.primary == "elect"
            and config.cluster
            and "without_quorum" not in upstream.model_fields_set
        ):
            yield error_at_key(
                ("upstream", name, "primary"),
                'primary = "elect" requires without_quorum in a cluster, because an isolated member would'
                " elect a primary of its own, and two servers would take writes",
                'add without_quorum = "stop" to close that member\'s connections, or without_quorum = "serve"'
                " if the servers refuse such writes themselves, or if the cluster has only two voters",
            )
        can_have_primary = name in tcp or name not in http
        if can_have_primary and _may_have_two_redis_masters(upstream):
            replaced = overridden_keys(upstream, config.upstream_defaults or Upstream(), *BALANCING_KEYS)
            if "panic_threshold" in replaced and not (upstream.panic_threshold or "health.close" in replaced):
                replaced.remove("panic_threshold")  # It is the default of this check.
            instead = f" in place of {' and '.join(replaced)}" if replaced else ""
            yield error_at_key(
                ("upstream", name, "health"),
                "a Redis check requires primary, because a former master still passes it after a failover,"
                " and the writes that it gets are lost",
                f'add primary = "follow"{instead}; if several masters may take writes, use primary = "elect"'
                ' or health.type = "tcp"',
            )


def _may_have_two_redis_masters(upstream: Upstream) -> bool:
    if upstream.primary or upstream.health is None or upstream.health.type != "redis":
        return False
    backends = upstream.backends or []
    return len(backends) != 1 or bool(parse_backend_address(backends[0].address).service)
