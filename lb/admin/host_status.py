"""The state of runtime host names, which depends on both the registry and this instance's config."""

from __future__ import annotations

from typing import Final

from lb.admin import api_types as api
from lb.http.runtime_hosts import HostRules
from lb.registry import Host, HostState
from lb.registry.hosts import INACTIVE

UNCOVERED: Final = "no certificate in the site's tls covers it"


def host_state(name: str, host: Host, rules: HostRules, now: float) -> tuple[str, str]:
    """Return a name's state at Unix time `now`, and the reason for it or ""."""
    if reason := rules.exclusion(name, host.site):
        return INACTIVE, reason
    tls = rules.sites[host.site].tls
    if tls == "off" or rules.has_file_certificate(name, host.site):
        return HostState.READY.value, ""
    if tls == "listed":
        return HostState.FAILED.value, UNCOVERED
    return host.state(now).value, host.failure.reason if host.failure else ""


def host_dict(name: str, host: Host, rules: HostRules, now: float) -> api.Host:
    """Return a name as the API shows it."""
    state, reason = host_state(name, host, rules, now)
    is_ordered = rules.needs_certificate(name, host.site)
    return {
        "name": name,
        "site": host.site,
        "state": state,
        "reason": reason or None,
        "owner": host.owner,
        "added": host.added_at,
        "expires": host.certificate.not_after if is_ordered and host.certificate else None,
        "next_attempt": host.failure.next_attempt(now) if is_ordered and host.failure else None,
    }
