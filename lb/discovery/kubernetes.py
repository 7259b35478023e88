"""
Kubernetes service discovery through EndpointSlices, as in kube-proxy.

The client lists the slices and then watches for changes. It repeats both when the watch ends, which
takes at most a minute. A watch is never resumed, so a restarted or restored API server, a dead
connection and an expired token are all handled in the same way.

No client library is used. Zones, topology hints and multiple Kubernetes clusters are not supported.
"""

from __future__ import annotations

import asyncio
import ipaddress
import os
from collections.abc import AsyncGenerator, Iterable, Iterator, Mapping
from http import HTTPStatus
from typing import Any, Final, NamedTuple

import aiohttp
import orjson

from lb import __version__
from lb.config.kubernetes import Kubernetes
from lb.discovery.dns import DnsAnswer, LookupFailedError, NoSuchNameError
from lb.errors import error_reason
from lb.ipc.endpoints import KUBERNETES
from lb.net.tls import client_context
from lb.support.host_port import join_host_port
from lb.support.safe_open import describe_read_error, read_regular_file

LIST_TIMEOUT_S: Final = 5.0  # Total timeout of a list request.
WATCH_TIMEOUT_S: Final = 60  # The server ends a watch after this time.
READ_TIMEOUT_S: Final = WATCH_TIMEOUT_S + 5.0  # Client-side read timeout, in case it does not.
UPDATE_INTERVAL_S: Final = 0.1  # Minimum time between updates: a rollout changes many pods together.
LIST_INTERVAL_S: Final = 1.0  # Minimum time between list requests, however soon a watch ends.
LIST_BYTES_MAX: Final = 16 << 20
FILE_BYTES_MAX: Final = 1 << 20
REASON_MAX: Final = 300
QUERY_FAILED: Final = "cannot query the Kubernetes API server"
BAD_RESPONSE: Final = "the server's response is not a valid Kubernetes API response"
EVENT_BYTES_MAX: Final = 4 << 20  # One slice: 100 endpoints are 26 KB, and it may hold 1,000.
PORT_MAX: Final = 65_535
MALFORMED: Final = (AttributeError, LookupError, TypeError, ValueError)

Slice = Mapping[str, Any]  # An EndpointSlice, discovery.k8s.io/v1.


class Service(NamedTuple):
    """A parsed `kubernetes://shop/web:http`. `port` is empty if the service's port is unnamed."""

    namespace: str
    name: str
    port: str

    @classmethod
    def parse(cls, address: str) -> Service:
        """Parse an address that has already been validated."""
        namespace, _, rest = address.removeprefix(KUBERNETES).partition("/")
        name, _, port = rest.partition(":")
        return cls(namespace, name, port)


def ready_endpoints(slices: Iterable[Slice], port: str, bad: list[str] | None = None) -> tuple[str, ...]:
    """
    Return the endpoints (`ip:port`) of a service that should receive requests.

    These are the ready endpoints or, if there are none, the terminating ones that are still
    serving, as in kube-proxy. A dual-stack service lists the same pods in both address families, so
    only one family is used, preferably IPv4.

    A malformed slice or endpoint is skipped, and described in `bad`.
    """
    bad = [] if bad is None else bad
    found: dict[tuple[bool, str], dict[str, None]] = {}  # Keyed by (terminating, family).
    for each in slices:
        try:
            for terminating, family, address in _serving_endpoints(each, port, bad):
                found.setdefault((terminating, family), {})[address] = None
        except MALFORMED:
            bad.append(f"the malformed EndpointSlice {_slice_name(each)}")
    for terminating in (False, True):
        for family in ("IPv4", "IPv6"):
            if addresses := found.get((terminating, family)):
                return tuple(sorted(addresses))
    return ()


def _serving_endpoints(item: Slice, port: str, bad: list[str]) -> Iterator[tuple[bool, str, str]]:
    """Yield (terminating, address family, address) for each serving endpoint of a slice."""
    numbers = [
        row.get("port")
        for row in item.get("ports") or ()
        if isinstance(row, dict)
        and (row.get("name") or "") == port
        and (row.get("protocol") or "TCP") == "TCP"
    ]
    family = item.get("addressType", "")
    if not numbers or family not in ("IPv4", "IPv6"):
        return
    number = numbers[0]
    if type(number) is not int or not 0 < number <= PORT_MAX:
        raise ValueError(f"{number!r} is not a port")
    parse = ipaddress.IPv4Address if family == "IPv4" else ipaddress.IPv6Address
    for endpoint in item.get("endpoints") or ():
        try:
            conditions = endpoint.get("conditions") or {}
            ready = conditions.get("ready") is not False  # The API defines unset as ready.
            terminating = conditions.get("terminating") is True
            serves = conditions.get("serving", ready) is not False
            if (ready and not terminating) or (serves and terminating):
                # All addresses of an endpoint belong to the same pod, so use the first.
                ip = parse(str(endpoint["addresses"][0]))
                yield terminating, family, join_host_port(str(ip), number)
        except MALFORMED:
            bad.append(f"a malformed endpoint in {_slice_name(item)}")


def _slice_name(item: Any) -> str:
    """Return a slice's name, or "" if it has none."""
    try:
        return str(item["metadata"]["name"])
    except MALFORMED:
        return ""


class KubernetesClient:
    """A client for one Kubernetes API server."""

    def __init__(self) -> None:
        self._settings = Kubernetes()

    def configure(self, settings: Kubernetes) -> None:
        """Use these settings from the next list request on."""
        self._settings = settings

    async def watch_service(self, address: str) -> AsyncGenerator[DnsAnswer]:
        """
        Yield a service's endpoints after each list request and each change, until an error.

        Raises:
            NoSuchNameError: The service does not exist.
            LookupFailedError: The API server could not be queried.
        """
        service = Service.parse(address)
        while True:
            # Yield after every list, even if unchanged, so the caller sees that lookups succeed.
            last: DnsAnswer | None = None
            async with self._new_session() as session:
                slices, version = await self._list_slices(session, service)
                if not slices:
                    raise NoSuchNameError(0, f"namespace {service.namespace} has no service {service.name}")
                changed = asyncio.Event()
                watch = self._watch_slices(session, service, version, slices, changed)
                watching = asyncio.get_running_loop().create_task(watch)
                try:
                    while slices and not watching.done():
                        changed.clear()
                        bad: list[str] = []
                        found = ready_endpoints(slices.values(), service.port, bad)
                        if (now := DnsAnswer(found, 0.0, tuple(bad))) != last:
                            last = now
                            yield now
                            await asyncio.sleep(UPDATE_INTERVAL_S)
                        await changed.wait()
                    if watching.done():
                        watching.result()
                finally:
                    watching.cancel()
                    await asyncio.wait([watching])
            await asyncio.sleep(LIST_INTERVAL_S)  # Even if the watch ended immediately.

    def _new_session(self) -> aiohttp.ClientSession:
        settings, url = self._settings, _server_url(self._settings)
        headers = {"Accept": "application/json", "User-Agent": f"accord-lb/{__version__}"}
        ca_pem = b""
        # `kubectl proxy` uses plain HTTP and adds the credentials itself.
        if url.startswith("https:") or os.path.exists(settings.token_file):
            headers["Authorization"] = f"Bearer {_read_file(settings.token_file).decode().strip()}"
        if url.startswith("https:"):
            ca_pem = _read_file(settings.ca)
        try:
            context = client_context(ca_certs=ca_pem)
        except (OSError, ValueError) as error:
            raise LookupFailedError(0, f"{settings.ca}: {error_reason(error)}") from None
        return aiohttp.ClientSession(
            url,
            headers=headers,
            connector=aiohttp.TCPConnector(ssl=context),
            read_bufsize=EVENT_BYTES_MAX // 2,  # aiohttp allows lines of twice this size.
        )

    async def _list_slices(
        self, session: aiohttp.ClientSession, service: Service
    ) -> tuple[dict[str, Slice], str]:
        """Return a service's slices by name, and the resourceVersion at which to start a watch."""
        try:
            async with asyncio.timeout(LIST_TIMEOUT_S), session.get(**_request_args(service)) as response:
                body = await response.content.read(LIST_BYTES_MAX)
                while chunk := await response.content.read(LIST_BYTES_MAX):
                    body += chunk
                    if len(body) > LIST_BYTES_MAX:
                        raise LookupFailedError(
                            0, f"the EndpointSlice list is larger than {LIST_BYTES_MAX >> 20} MiB"
                        )
                data = orjson.loads(body) if response.status == HTTPStatus.OK else {}
        except TimeoutError:
            raise LookupFailedError(
                0, f"the API server did not respond within {LIST_TIMEOUT_S:g} s"
            ) from None
        except (aiohttp.ClientError, OSError) as error:
            raise LookupFailedError(0, f"{QUERY_FAILED}: {error_reason(error)}") from None
        except orjson.JSONDecodeError:
            raise LookupFailedError(0, BAD_RESPONSE) from None
        if response.status != HTTPStatus.OK:
            raise LookupFailedError(0, _format_api_error(response.status, service, body))
        try:
            slices = {name: each for each in data["items"] or () if (name := _slice_name(each))}
            return slices, data["metadata"]["resourceVersion"]
        except (KeyError, TypeError):
            raise LookupFailedError(0, BAD_RESPONSE) from None

    async def _watch_slices(
        self,
        session: aiohttp.ClientSession,
        service: Service,
        version: str,
        slices: dict[str, Slice],
        changed: asyncio.Event,
    ) -> None:
        """Update `slices` until the watch ends. Set `changed` after each event and at the end."""
        watch = {"watch": "1", "resourceVersion": version, "timeoutSeconds": str(WATCH_TIMEOUT_S)}
        timeout = aiohttp.ClientTimeout(total=None, sock_read=READ_TIMEOUT_S)
        try:
            async with session.get(**_request_args(service, watch), timeout=timeout) as response:
                while line := await response.content.readline():
                    if not apply_watch_event(orjson.loads(line), slices):
                        break
                    changed.set()
        except ValueError as error:
            if not isinstance(error, orjson.JSONDecodeError):  # A partial line means a disconnect.
                raise LookupFailedError(
                    0, f"a watch event is larger than {EVENT_BYTES_MAX >> 20} MiB"
                ) from None
        except (aiohttp.ClientError, OSError):
            pass  # The next list request shows whether this was more than a closed connection.
        finally:
            changed.set()


def _read_file(name: str) -> bytes:
    try:
        return read_regular_file(name, FILE_BYTES_MAX)
    except OSError as error:
        raise LookupFailedError(0, f"{name}: {describe_read_error(error)}") from None


def _server_url(settings: Kubernetes) -> str:
    """Return the API server's URL from the settings or, in a pod, from the environment."""
    if settings.server:
        return settings.server
    host = os.environ.get("KUBERNETES_SERVICE_HOST", "")
    if not host:
        raise LookupFailedError(
            0, "not running in a Kubernetes pod: set kubernetes.server to the API server's URL"
        )
    return "https://" + join_host_port(host, os.environ.get("KUBERNETES_SERVICE_PORT", "443"))


def apply_watch_event(event: Any, slices: dict[str, Slice]) -> bool:
    """Apply a watch event to `slices`, unless malformed. Return whether the watch continues."""
    if not isinstance(event, dict):
        return True
    name = _slice_name(event.get("object"))
    match event.get("type"):
        case "ADDED" | "MODIFIED":
            if name:
                slices[name] = event["object"]
        case "DELETED":
            slices.pop(name, None)
        case _:  # ERROR, such as a 410 inside a 200 response: the resourceVersion has expired.
            return False
    return True


def _request_args(service: Service, more: Mapping[str, str] | None = None) -> dict[str, Any]:
    """Return the request arguments (`url` and `params`) for a service's slices."""
    selector = f"kubernetes.io/service-name={service.name}"
    path = f"/apis/discovery.k8s.io/v1/namespaces/{service.namespace}/endpointslices"
    return {"url": path, "params": {"labelSelector": selector, **(more or {})}}


def _format_api_error(status: int, service: Service, body: bytes) -> str:
    """Describe an error response from the API server, with a fix if one is known."""
    if status == HTTPStatus.UNAUTHORIZED:
        return "the API server rejected the token (401)"
    if status == HTTPStatus.FORBIDDEN:
        return (
            f"the API server denied access (403): a Role in namespace {service.namespace} must "
            "allow list and watch on endpointslices"
        )
    try:
        reason = str(orjson.loads(body)["message"])[:REASON_MAX]
    except (ValueError, KeyError, TypeError):
        reason = "no readable reason was given"
    return f"the API server returned {status}: {reason}"
