"""
The backends of an upstream, and the endpoints that each stands for.

A name stands for the addresses to which it resolves. Which of them are dialled depends on who has
named the backend: see `reach`.
"""

from __future__ import annotations

import re
from collections.abc import Container, Iterator, Mapping
from functools import lru_cache
from typing import TYPE_CHECKING, Final, NamedTuple

from lb.ipc.reach import is_within
from lb.model import HTTPS, State, endpoint_id

if TYPE_CHECKING:
    from lb.config import schema
    from lb.registry import BackendEntry, UpstreamEntry
    from lb.registry.values import Said

SRV: Final = "srv://"  # What the address of a service begins with, whose endpoints DNS names,
KUBERNETES: Final = "kubernetes://"  # and one whose endpoints a cluster's API names.
ADDRESSES_REMEMBERED = 32_768

Resolved = Mapping[str, tuple[str, ...]]  # A backend's address by name, its endpoints' addresses.
Weights = Mapping[str, Mapping[str, float]]  # The same, and theirs beside each other, if any.

_SERVICE = re.compile(r"(?<![^.])(?:_[^.]*\.)+")  # The labels of a service, before who offers it.


class BackendRow(NamedTuple):
    """One backend as an upstream has it now, from wherever that is decided."""

    key: str
    address: str
    weight: int
    state: str
    backup: bool
    by_file: bool = True  # A file names this address.
    networks: tuple[str, ...] | None = None  # Where its endpoints may be; None: anywhere.


@lru_cache(maxsize=ADDRESSES_REMEMBERED)
def is_name(address: str) -> bool:
    """Whether a backend's address must be resolved before anyone can connect to it."""
    if address.startswith((SRV, KUBERNETES)):
        return True
    address = address.removeprefix(HTTPS)
    if address.startswith(("unix:", "[")):
        return False
    host = address.rpartition(":")[0]
    # No top-level domain is all digits, so this tells names from dotted addresses.
    return not host.rpartition(".")[2].isdigit()


def endpoints_of(address: str, resolved: Resolved) -> tuple[str, ...]:
    """The addresses that a backend stands for; none while its name is not resolved yet."""
    return resolved.get(address, ()) if is_name(address) else (address,)


def dialled(row: BackendRow, resolved: Resolved, admins: Container[str]) -> tuple[str, ...]:
    """Return those of a backend's endpoints that whoever named it may have us connect to."""
    found = endpoints_of(row.address, resolved)
    if row.by_file:
        return found
    return tuple(
        each
        for each in found
        if each not in admins and (row.networks is None or is_within(each, row.networks))
    )


class Barred(NamedTuple):
    """Why nobody connects to some of a backend's endpoints, and whether that is so for all."""

    why: str
    all: bool


NONE_BARRED: Final = Barred("", all=False)


def barred(
    entry: UpstreamEntry | None, backend: BackendEntry, resolved: Resolved, admins: Container[str]
) -> Barred:
    """Say which endpoints the API has named and may not lead to."""
    said = entry.view.said.get(backend.key) if entry is not None and entry.view else None
    row = row_of(backend.key, backend, said)
    found = endpoints_of(row.address, resolved)
    left = dialled(row, resolved, admins)
    if left == found:
        return NONE_BARRED
    one = next(each for each in found if each not in left)
    why = "outside the networks allowed for the token that registered it"
    if one in admins:
        why = "an admin API address, which is allowed as a backend only in a config file"
    return Barred(f"not used: {one} is {why}", all=not left)


@lru_cache(maxsize=ADDRESSES_REMEMBERED)
def found_by(address: str) -> str:
    """The name that leads to a backend's endpoints; nothing where it is given by its address."""
    if not is_name(address):
        return ""
    if address.startswith(SRV):  # `_http._tcp.app.example` is what app.example offers.
        return _SERVICE.sub("", address.removeprefix(SRV), count=1)
    if address.startswith(KUBERNETES):  # `shop/web:http` is web.shop.svc in there.
        namespace, _, name = address.removeprefix(KUBERNETES).partition(":")[0].partition("/")
        return f"{name}.{namespace}.svc"
    # Certificates and servers know a name without the dot that tells DNS that it is whole.
    return address.removeprefix(HTTPS).rpartition(":")[0].rstrip(".")


def endpoint_ids_of(address: str, resolved: Resolved) -> list[str]:
    """What verdicts and ejections know a backend's endpoints by."""
    host = found_by(address)
    return [endpoint_id(each, host) for each in endpoints_of(address, resolved)]


def row_of(key: str, backend: BackendEntry, said: Said | None) -> BackendRow:
    """Return a backend of the registry; `said` is what files say of it."""
    by_file = said is not None and said.address == backend.address
    terms = by_file, backend.networks
    return BackendRow(key, backend.address, backend.weight, backend.state, backend.backup, *terms)


def backends_of(
    name: str, upstream: schema.Upstream, entry: UpstreamEntry | None
) -> list[BackendRow]:
    """The backends that an upstream has: the registry's, or the file's until it knows it."""
    if entry is not None:
        said = {} if entry.view is None else entry.view.said
        return [row_of(key, backend, said.get(key)) for key, backend in entry.backends.items()]
    return [
        BackendRow(b.key, b.address, b.weight, State.ACTIVE.value, b.backup)
        for b in upstream.backends or ()
    ]


def addresses_of(upstream: schema.Upstream, entry: UpstreamEntry | None) -> Iterator[str]:
    """The addresses of those alone: asked after every write, of thousands."""
    if entry is not None:
        return (backend.address for backend in entry.backends.values())
    return (backend.address for backend in upstream.backends or ())
