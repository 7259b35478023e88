"""`/v1/clients`: who asks most now, on all instances, and who is blocked on all of them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from heapq import nlargest
from ipaddress import IPv4Network, IPv6Network, ip_network
from operator import itemgetter
from typing import Any, Final

from aiohttp import web

from lb.control.admin.instance import Instance
from lb.control.admin.operations import Need, Operation
from lb.control.admin.other_members import ask_members
from lb.control.admin.problems import ApiProblem
from lb.control.admin.requests import respond, seconds_in, wall_time
from lb.control.admin.writes import Writes
from lb.http1.ip import unmapped_network
from lb.registry import BlockClient, whole_plain

ASK_SECONDS_MAX: Final = 2.0
SHOWN_MAX: Final = 100
BLOCK_SECONDS: Final = 3_600.0  # Unless it is said for how long.
V6_CLIENT_BITS: Final = 64  # What one host gets, and may send from any address of.

Plain = dict[str, Any]


class Clients:
    """Handlers, and what other members ask."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance

    @Operation("GET", "/v1/clients", Need.READ, "Clients")
    async def list(self, request: web.Request) -> web.Response:
        """List the busiest clients across all instances, and the blocked clients."""
        said = await ask_members(self._instance, "clients", {}, ASK_SECONDS_MAX)
        rows: dict[str, Plain] = {}
        for answer in (await self.told(None, {}), *said.values()):
            for each in answer.get("clients", ()):
                row = rows.setdefault(each["client"], _row(each["client"]))
                row["requests_per_s"] += each["requests_per_s"]
                row["failures_per_s"] += each["failures_per_s"]
                row["connections"] += each["connections"]
        shown: dict[str, Plain] = {}
        for what in ("requests_per_s", "connections"):
            most = nlargest(SHOWN_MAX, rows.values(), key=itemgetter(what))
            shown |= {row["client"]: row for row in most}
        now = wall_time()
        blocks = {
            client: {"until": block.until, "changed": whole_plain(block.changed)}
            for client, block in self._instance.store.registry.blocks.items()
            if block.until > now
        }
        sizes = sorted({ip_network(each).prefixlen for each in blocks}, reverse=True)
        for client, row in shown.items():
            around = _around(client, sizes)
            row["blocked"] = next((blocks[each] for each in around if each in blocks), None)
        for client, block in blocks.items():
            shown.setdefault(client, rows.get(client) or _row(client))["blocked"] = block
        silent = sorted(name for name, answer in said.items() if "clients" not in answer)
        return respond({"clients": list(shown.values()), "unreachable": silent})

    async def told(self, _: object, __: Plain) -> Plain:
        """Return who asks this instance most."""
        return {"clients": await self._instance.ask_workers("clients")}


class Blocks:
    """Handlers that block a client, and let one in again."""

    def __init__(self, writes: Writes) -> None:
        self._writes = writes

    @Operation(
        "PUT", "/v1/clients/{client}/block", Need.WRITE, "WriteResult", takes="for note wait key"
    )
    async def put(self, request: web.Request) -> web.Response:
        """Block a client temporarily: all instances return 403 for its requests."""
        lasts = seconds_in(request.query.get("for"), "for")
        if lasts == 0:
            raise ApiProblem(
                "bad-request",
                "the duration of a block must be greater than zero",
                "to unblock a client, use DELETE",
            )
        return await self._write(request, lasts or BLOCK_SECONDS)

    @Operation(
        "DELETE", "/v1/clients/{client}/block", Need.WRITE, "WriteResult", takes="note wait key"
    )
    async def delete(self, request: web.Request) -> web.Response:
        """Unblock a client."""
        return await self._write(request, 0.0)

    async def _write(self, request: web.Request, lasts: float) -> web.Response:
        client = client_in(request.match_info["client"])
        command = BlockClient(client=client, lasts=lasts, **self._writes.common(request))
        return await self._writes.write(request, command)


def client_in(text: str) -> str:
    """Return the one spelling of an address or a network; an IPv6 address means its host's /64."""
    try:
        network = unmapped_network(ip_network(text, strict=False))
    except ValueError:
        hint = 'for example "203.0.113.7", "203.0.113.0/24" or "2001:db8::/64"'
        raise ApiProblem(
            "bad-request", f"{text[:80]} is not a valid IP address or network", hint
        ) from None
    if not network.prefixlen:
        raise ApiProblem(
            "bad-request",
            f"{text} would block every client",
            "to reject all requests, use the maintenance plugin",
        )
    if network.version == 6 and "/" not in text:
        network = network.supernet(new_prefix=V6_CLIENT_BITS)
    return _spelled(network)


def _around(client: str, sizes: Sequence[int]) -> Iterator[str]:
    """Name the networks of these sizes that a client is in, as blocks have them."""
    with suppress(ValueError):  # One on a socket file is in none.
        network = ip_network(client)
        for bits in sizes:  # Not all there are: for a page of clients that took half a second.
            if bits <= network.prefixlen:
                yield _spelled(network.supernet(new_prefix=bits))


def _spelled(network: IPv4Network | IPv6Network) -> str:
    """Write a network as blocks have it: of IPv4 one address stands alone."""
    return str(network).removesuffix("/32") if network.version == 4 else str(network)


def _row(client: str) -> Plain:
    return {
        "client": client,
        "requests_per_s": 0.0,
        "failures_per_s": 0.0,
        "connections": 0,
        "blocked": None,
    }
