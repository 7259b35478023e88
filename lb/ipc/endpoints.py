"""
Lists an upstream's backends, and expands each backend into its endpoints.

A backend with a name has one endpoint per resolved address. Whether Accord may connect to an
endpoint depends on who registered the backend; see `reach`.
"""

from __future__ import annotations

import re
from collections.abc import Container, Iterator, Mapping
from functools import lru_cache
from typing import TYPE_CHECKING, Final, NamedTuple

from lb.ipc.dial_policy import is_endpoint_allowed
from lb.model import HTTPS, State, endpoint_id
from lb.support.host_port import split_host_port

if TYPE_CHECKING:
    from lb.config import schema
    from lb.registry import BackendEntry, UpstreamEntry
    from lb.registry.values import FileBackend

SRV: Final = "srv://"  # The prefix of a service that is discovered through DNS SRV records.
KUBERNETES: Final = "kubernetes://"  # The prefix of a Kubernetes service.
ADDRESS_CACHE_SIZE = 32_768

Resolved = Mapping[str, tuple[str, ...]]  # Endpoint addresses, by backend address.
Weights = Mapping[str, Mapping[str, float]]  # Relative endpoint weights, by backend address.

_SERVICE = re.compile(r"(?<![^.])(?:_[^.]*\.)+")  # The `_service._proto.` labels of an SRV name.


class BackendRow(NamedTuple):
    """The current settings of one backend, from the registry or the config file."""

    key: str
    address: str
    weight: int
    state: str
    backup: bool
    from_file: bool = True  # A config file specifies this address.
    networks: tuple[str, ...] | None = None  # Allowed networks of endpoints; None allows all.


@lru_cache(maxsize=ADDRESS_CACHE_SIZE)
def needs_resolving(address: str) -> bool:
    """Whether a backend's address must be resolved before connecting."""
    if address.startswith((SRV, KUBERNETES)):
        return True
    address = address.removeprefix(HTTPS)
    if address.startswith(("unix:", "[")):
        return False
    host = split_host_port(address)[0]
    # No top-level domain is all digits, which distinguishes names from IPv4 addresses.
    return not host.rpartition(".")[2].isdigit()


def endpoints_of(address: str, resolved: Resolved) -> tuple[str, ...]:
    """Return a backend's endpoint addresses. An unresolved name has none."""
    return resolved.get(address, ()) if needs_resolving(address) else (address,)


def allowed_endpoints(row: BackendRow, resolved: Resolved, admins: Container[str]) -> tuple[str, ...]:
    """Return the endpoints of a backend that Accord is allowed to connect to."""
    endpoints = endpoints_of(row.address, resolved)
    if row.from_file:
        return endpoints
    return tuple(
        each
        for each in endpoints
        if each not in admins and (row.networks is None or is_endpoint_allowed(each, row.networks))
    )


class DeniedEndpoints(NamedTuple):
    """Why some of a backend's endpoints are not used, and whether that applies to all of them."""

    reason: str
    all: bool


NONE_DENIED: Final = DeniedEndpoints("", all=False)


def denied_endpoints(
    entry: UpstreamEntry | None, backend: BackendEntry, resolved: Resolved, admins: Container[str]
) -> DeniedEndpoints:
    """Explain why endpoints of a backend that was registered through the API are not allowed."""
    declared = entry.view.said.get(backend.key) if entry is not None and entry.view else None
    row = make_backend_row(backend.key, backend, declared)
    endpoints = endpoints_of(row.address, resolved)
    allowed = allowed_endpoints(row, resolved, admins)
    if allowed == endpoints:
        return NONE_DENIED
    one = next(each for each in endpoints if each not in allowed)
    reason = "outside the networks allowed for the token that registered it"
    if one in admins:
        reason = "an admin API address, which is allowed as a backend only in a config file"
    return DeniedEndpoints(f"not used: {one} is {reason}", all=not allowed)


@lru_cache(maxsize=ADDRESS_CACHE_SIZE)
def backend_hostname(address: str) -> str:
    """Return the host name of a backend's endpoints, or "" for a literal address."""
    if not needs_resolving(address):
        return ""
    if address.startswith(SRV):  # `_http._tcp.app.example` gives app.example.
        return _SERVICE.sub("", address.removeprefix(SRV), count=1)
    if address.startswith(KUBERNETES):  # `shop/web:http` gives web.shop.svc.
        namespace, _, name = address.removeprefix(KUBERNETES).partition(":")[0].partition("/")
        return f"{name}.{namespace}.svc"
    # Certificates and virtual hosts use names without the trailing dot.
    return split_host_port(address.removeprefix(HTTPS))[0].rstrip(".")


def endpoint_ids_of(address: str, resolved: Resolved) -> list[str]:
    """Return the IDs of a backend's endpoints, which key health statuses and ejections."""
    host = backend_hostname(address)
    return [endpoint_id(each, host) for each in endpoints_of(address, resolved)]


def make_backend_row(key: str, backend: BackendEntry, declared: FileBackend | None) -> BackendRow:
    """Build the row of a registry backend. `declared` is its last-applied config, if any."""
    from_file = declared is not None and declared.address == backend.address
    policy = from_file, backend.networks
    return BackendRow(key, backend.address, backend.weight, backend.state, backend.backup, *policy)


def backend_rows(name: str, upstream: schema.Upstream, entry: UpstreamEntry | None) -> list[BackendRow]:
    """Return an upstream's backends from the registry, or from the file if `entry` is None."""
    if entry is not None:
        declared = {} if entry.view is None else entry.view.said
        return [make_backend_row(key, backend, declared.get(key)) for key, backend in entry.backends.items()]
    return [
        BackendRow(b.key, b.address, b.weight, State.ACTIVE.value, b.backup) for b in upstream.backends or ()
    ]


def backend_addresses(upstream: schema.Upstream, entry: UpstreamEntry | None) -> Iterator[str]:
    """Yield only the addresses of `backend_rows`. This is cheaper, and runs after every write."""
    if entry is not None:
        return (backend.address for backend in entry.backends.values())
    return (backend.address for backend in upstream.backends or ())
