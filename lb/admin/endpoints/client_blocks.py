"""`/v1/clients`: the busiest clients across all instances, their blocks, and their lockouts."""

import asyncio
import logging
from collections.abc import Iterable
from heapq import nlargest
from ipaddress import ip_network
from operator import attrgetter, itemgetter
from typing import Annotated, Final

from aiohttp import web
from pydantic import Field

from lb.admin import api_types as api
from lb.admin.api_types.problem_details import ApiProblem, BadRequest
from lb.admin.controller_api import ControllerApi
from lb.admin.framework.middleware import JsonResponse, parse_network, parse_seconds, respond
from lb.admin.framework.operation_decorator import Operation, Permission
from lb.admin.stats.overlapping_blocks import (
    describe_remaining_blocks,
    enclosing_blocks,
    enclosing_networks,
    format_network,
)
from lb.admin.writes import RegistryWriter, WriteHandlers
from lb.cluster.transport.rpc import Call
from lb.ipc.worker_messages import ClientsQuery, ForgiveQuery, LockoutsQuery
from lb.ipc.worker_reports import LOCKOUTS_MAX
from lb.net.ip import client_cidr
from lb.registry.client_blocks import BlockClient
from lb.registry.serialize import to_full_dict
from lb.registry.validate import check_common_fields
from lb.support.fast_dataclass import dataclass
from lb.support.wall_clock import wall_time

ROWS_MAX: Final = 100
DEFAULT_BLOCK_S: Final = 3_600.0  # Default duration of a block.
UNBLOCKS_MAX: Final = 1_000  # The latest unblocks without a commit whose outcomes are kept for a retry.

log = logging.getLogger("lb.audit")

_Attempt = tuple[str, str, str]  # A token's name, an idempotency key and a client.


@dataclass(frozen=True, slots=True)
class ClientTraffic:
    """The traffic of one client on one worker."""

    client: str
    requests_per_s: float
    failures_per_s: float
    connections: Annotated[int, Field(ge=0, lt=1 << 32)]


@dataclass(frozen=True, slots=True)
class Lockout:
    """A client or network whose passwords a `login_limit` refuses."""

    client: str
    config_path: str
    remaining_s: float


@dataclass(frozen=True, slots=True)
class BusiestClients:
    """The busiest clients of each of a member's workers, and the clients that the member has locked out."""

    clients: tuple[ClientTraffic, ...]
    lockouts: tuple[Lockout, ...] = ()


class GetBusiestClients(Call[BusiestClients], method="busiest_clients"):
    """Get a member's busiest clients."""


@dataclass(frozen=True, slots=True)
class Forgiven:
    """Whether a client had wrong passwords on a member. `is_done` is False if no worker has responded."""

    had_charges: bool
    is_done: bool


class ForgiveClient(Call[Forgiven], method="forgive_client"):
    """Cancel the wrong passwords of a client on a member, which ends its lockout."""

    client: Annotated[str, Field(max_length=64)]


class ClientHandlers(WriteHandlers):
    """Handlers that list, block and unblock clients, and the peer calls behind them."""

    def __init__(self, instance: ControllerApi, writes: RegistryWriter) -> None:
        super().__init__(instance, writes)
        # An unblock that finds no block commits nothing, so the registry has no record of its key.
        self._unblocks: dict[_Attempt, api.WriteResult | ApiProblem] = {}

    @Operation("GET", "/v1/clients", Permission.READ)
    async def list(self, request: web.Request) -> JsonResponse[api.Clients]:
        """List the busiest clients across all instances, and those that are blocked or locked out."""
        call = GetBusiestClients()
        replies = await self._instance.cluster.member.ask_all(call, self.local_busiest_clients(call))
        rows: dict[str, api.Client] = {}
        for reply in replies.received.values():
            for each in reply.clients:
                row = rows.setdefault(each.client, _empty_row(each.client))
                row["requests_per_s"] += each.requests_per_s
                row["failures_per_s"] += each.failures_per_s
                row["connections"] += each.connections
        shown: dict[str, api.Client] = {}
        for what in ("requests_per_s", "connections"):
            top = nlargest(ROWS_MAX, rows.values(), key=itemgetter(what))
            shown |= {row["client"]: row for row in top}
        for lockout in _longest(each for reply in replies.received.values() for each in reply.lockouts):
            row = shown.setdefault(lockout.client, rows.get(lockout.client) or _empty_row(lockout.client))
            row["locked_out"] = {"remaining_s": lockout.remaining_s, "config_path": lockout.config_path}
        now = wall_time()
        blocks: dict[str, api.ClientBlock] = {
            client: {"network": client, "until": block.until, "changed": to_full_dict(block.changed)}
            for client, block in self._instance.store.registry.blocks.items()
            if block.until > now
        }
        sizes = sorted({ip_network(each).prefixlen for each in blocks}, reverse=True)
        for client, row in shown.items():
            networks = enclosing_networks(client, sizes)
            row["blocked"] = next((blocks[each] for each in networks if each in blocks), None)
        for client, block in blocks.items():
            shown.setdefault(client, rows.get(client) or _empty_row(client))["blocked"] = block
        return respond({"clients": list(shown.values()), "unreachable": sorted(replies.errors)})

    async def local_busiest_clients(self, _: GetBusiestClients) -> BusiestClients:
        """Peer call: return this instance's busiest clients, and its lockouts."""
        query = self._instance.query_workers
        rows, lockouts = await asyncio.gather(query(ClientsQuery()), query(LockoutsQuery()))
        return BusiestClients(
            tuple(ClientTraffic(**row) for row in rows), _longest(Lockout(**each) for each in lockouts)
        )

    async def local_forgive(self, call: ForgiveClient) -> Forgiven:
        """Peer call: cancel a client's wrong passwords. The workers share them, so one response is enough."""
        responses = await self._instance.query_workers(ForgiveQuery(call.client))
        return Forgiven(had_charges=any(responses), is_done=bool(responses))

    @Operation("PUT", "/v1/clients/{client}/block", Permission.WRITE, params="for note wait key")
    async def put(self, request: web.Request) -> JsonResponse[api.WriteResult]:
        """Block a client temporarily: all instances return 403 for its requests."""
        duration = parse_seconds(request.query.get("for"), "for")
        if duration == 0:
            raise BadRequest(
                "the duration of a block must be greater than zero", "to unblock a client, use DELETE"
            )
        return await self._propose_block(request, duration or DEFAULT_BLOCK_S)

    @Operation("DELETE", "/v1/clients/{client}/block", Permission.WRITE, params="note wait key")
    async def delete(self, request: web.Request) -> JsonResponse[api.WriteResult]:
        """Unblock a client, and end its lockout by `login_limit`. Ending a lockout needs no quorum."""
        client, instance = parse_client_network(request.match_info["client"]), self._instance
        # An invalid request must fail before it has an effect, or the audit log would miss that.
        common = self._writes.common_command_fields(request)
        check_common_fields(BlockClient(client=client, **common))
        self._writes.check_wait(request)
        by = common["by"]
        attempt = by.token, common["idempotency_key"], client
        if (earlier := self._unblocks.get(attempt)) is not None:
            if isinstance(earlier, ApiProblem):
                raise _copy_of(earlier)
            return respond(earlier)
        if self._writes.is_retry(request):  # This only repeats the recorded result, or refuses a reused key.
            return await self._propose_block(request, 0.0)
        call = ForgiveClient(client)
        replies = await instance.cluster.member.ask_all(call, self.local_forgive(call))
        registry, now = instance.store.registry, wall_time()
        blocks = enclosing_blocks(registry.blocks, client, now)
        if not any(each.had_charges for each in replies.received.values()):
            try:
                return await self._propose_block(request, 0.0)
            except ApiProblem as problem:
                if problem.code != "not-found":
                    raise
                refusal = _naming_network(problem, client, blocks[0]) if blocks else problem
                self._remember(attempt, _copy_of(refusal))
                raise refusal from None
        author = (by.token or by.source) + (f": {by.note}" if by.note else "")
        log.info("audit: the wrong passwords of %s are forgiven; by %s", client, author)
        undone = [name for name, each in replies.received.items() if not each.is_done]
        missing = ", ".join(sorted([*replies.errors, *undone]))
        warning = missing and f"{client} may still be locked out on {missing}; repeat this when they respond"
        if client in blocks:
            return await self._propose_block(request, 0.0, warning)
        warnings = [warning] if warning else []
        warnings += describe_remaining_blocks(registry.blocks, client, now)
        data: api.WriteResult = {"revision": registry.revision, "routed": True}
        if warnings:
            data["warnings"] = warnings
        self._remember(attempt, data)
        return respond(data)

    def _remember(self, attempt: _Attempt, outcome: api.WriteResult | ApiProblem) -> None:
        self._unblocks[attempt] = outcome
        if len(self._unblocks) > UNBLOCKS_MAX:
            del self._unblocks[next(iter(self._unblocks))]

    async def _propose_block(
        self, request: web.Request, duration: float, warning: str = ""
    ) -> JsonResponse[api.WriteResult]:
        client = parse_client_network(request.match_info["client"])
        common = self._writes.common_command_fields(request)
        command = BlockClient(client=client, duration_s=duration, **common)
        return await self._writes.write(request, command, warning)


def _naming_network(problem: ApiProblem, client: str, network: str) -> ApiProblem:
    """Return the refusal to unblock a client, with the block that applies to it."""
    detail = f"{client} has no block of its own, but is blocked as part of {network}"
    hint = f"to end that, run `lb client unblock {network}`"
    return ApiProblem(problem.code, detail, hint, **problem.extensions)


def _copy_of(problem: ApiProblem) -> ApiProblem:
    """Return a problem without its traceback, which would keep the request in memory."""
    return ApiProblem(problem.code, problem.message, problem.hint, **problem.extensions)


def parse_client_network(text: str) -> str:
    """Return the canonical form of an address or network. An address stands for its whole client."""
    network = parse_network(text)
    if not network.prefixlen:
        raise BadRequest(
            f"{text} would block every client",
            "to reject all requests to a site, run `lb maintenance on SITE`",
        )
    return format_network(network) if "/" in text else client_cidr(str(network.network_address))


def _longest(lockouts: Iterable[Lockout]) -> tuple[Lockout, ...]:
    """Return the longest lockout of each client, for up to `LOCKOUTS_MAX` clients, the longest first."""
    longest: dict[str, Lockout] = {}
    for each in sorted(lockouts, key=attrgetter("remaining_s"), reverse=True):
        longest.setdefault(each.client, each)
    return tuple(longest.values())[:LOCKOUTS_MAX]


def _empty_row(client: str) -> api.Client:
    return {
        "client": client,
        "requests_per_s": 0.0,
        "failures_per_s": 0.0,
        "connections": 0,
        "blocked": None,
        "locked_out": None,
    }
