"""Describes why a route does or does not match a request, for `lb explain`."""

from lb.http.paths import decode_path
from lb.http.routes.route_patterns import (
    applies_to_listener,
    decode_pattern,
    host_matches,
    normal_path_matches,
    normalise_path_pattern,
    path_matches,
)
from lb.http.routes.runtime_hosts import describe_host, describe_host_condition, is_runtime_pattern
from lb.http.routes.value_patterns import PatternKind, ValueLookup, pattern_for, redact_pattern_if_secret
from lb.model import CLIENT_KEY, DENIED, Route
from lb.support.fast_dataclass import dataclass


@dataclass(frozen=True, slots=True)
class MatchExplanation:
    """Why a route matches a request, or the first of its conditions that fails."""

    route: str
    matches: bool
    reason: str


def explain_route(
    route: Route, listener: str, host: str, path: str, method: str, values: ValueLookup
) -> MatchExplanation:
    """Explain whether a route matches a request, regardless of other routes."""
    if mismatch := _describe_mismatch(route, listener, host, path, method, values):
        return MatchExplanation(route.name, False, mismatch)
    conditions = [
        *(f"listener {name}" for name in route.listeners if name == listener),
        *([describe_host_condition([host])] if route.hosts else []),
        *([f"path {route.path}"] if route.path is not None else []),
        *([f"priority {route.priority}"] if route.priority and (route.path or "")[:1] == "~" else []),
        *([f"method {method}"] if route.methods else []),
        *(f"{_describe_lookup_key(key)}: {_redact(key, pattern)}" for key, pattern in route.value_patterns()),
    ]
    return MatchExplanation(route.name, True, ", ".join(conditions) or "the route matches all requests")


def _describe_mismatch(
    route: Route, listener: str, host: str, path: str, method: str, values: ValueLookup
) -> str:
    """Describe the first condition of a route that fails, or return "" if all of them hold."""
    if not applies_to_listener(route, listener):
        return f"the route requires listener {' or '.join(route.listeners)}, not {listener}"
    if route.hosts and not any(host_matches(pattern, host) for pattern in route.hosts):
        requested = f"one of {describe_host(host)}" if is_runtime_pattern(host) else host or "none"
        return f"the route requires {describe_host_condition(route.hosts)}, not {requested}"
    decoded = decode_pattern(normalise_path_pattern(route.path))
    is_denied = route.refusal == DENIED and normal_path_matches(decoded, decode_path(path))
    if not is_denied and not path_matches(route.path, path):
        return f"the route requires path {route.path}, not {path}"
    if route.methods and method not in route.methods:
        return f"the route requires method {' or '.join(route.methods)}, not {method}"
    return _describe_value_mismatch(route, values)


def _describe_value_mismatch(route: Route, values: ValueLookup) -> str:
    for key, source in route.value_patterns():
        pattern, found = pattern_for(key, source), values(key)
        if not pattern.matches(found):
            required = f"the route requires {_describe_lookup_key(key)} to {pattern.kind.value}"
            if pattern.kind is PatternKind.PRESENT:
                return required
            shown = pattern.text if _redact(key, source) == source else "***"
            if key == CLIENT_KEY:
                return f"{required} {shown}, not {' relaying '.join(found) or 'unknown'}"
            return f"{required} {shown}, not {', '.join(found) or 'none'}"
    return ""


def _redact(key: str, pattern: str) -> str:
    return pattern if key == CLIENT_KEY else redact_pattern_if_secret(key.rpartition(":")[2], pattern)


def _describe_lookup_key(key: str) -> str:
    """Describe a `ValueLookup` key, as in "header accept" or "cookie session"."""
    source, colon, name = key.partition(":")
    return f"{'query parameter' if source == 'query' else source} {name}" if colon else f"header {key}"
