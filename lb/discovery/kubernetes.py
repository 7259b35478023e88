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
from lb.discovery.dns import DnsAnswer, LookupFailedError, NoSuchNameError, in_brackets
from lb.errors import reason_of
from lb.ipc.endpoints import KUBERNETES
from lb.net.tls import client_context
from lb.support.safe_open import excuse, read_named

LIST_S: Final = 5.0  # Total timeout of a list request.
WATCH_S: Final = 60  # The server ends a watch after this time.
SILENCE_S: Final = WATCH_S + 5.0  # Client-side read timeout, in case it does not.
NEWS_EVERY_S: Final = 0.1  # Minimum time between updates: a rollout changes many pods together.
LISTS_EVERY_S: Final = 1.0  # Minimum time between list requests, however soon a watch ends.
LIST_BYTES_MAX: Final = 16 << 20
FILE_BYTES_MAX: Final = 1 << 20
REASON_MAX: Final = 300
UNASKED: Final = "cannot query the Kubernetes API server"
NO_API: Final = "the server's response is not a valid Kubernetes API response"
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
    def of(cls, address: str) -> Service:
        """Parse an address that has already been validated."""
        namespace, _, rest = address.removeprefix(KUBERNETES).partition("/")
        name, _, port = rest.partition(":")
        return cls(namespace, name, port)


def endpoints(slices: Iterable[Slice], port: str, bad: list[str] | None = None) -> tuple[str, ...]:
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
            for ends, family, address in _serving(each, port, bad):
                found.setdefault((ends, family), {})[address] = None
        except MALFORMED:
            bad.append(f"the malformed EndpointSlice {_name_of(each)}")
    for ends in (False, True):
        for family in ("IPv4", "IPv6"):
            if some := found.get((ends, family)):
                return tuple(sorted(some))
    return ()


def _serving(one: Slice, port: str, bad: list[str]) -> Iterator[tuple[bool, str, str]]:
    """Yield (terminating, address family, address) for each serving endpoint of a slice."""
    numbers = [
        row.get("port")
        for row in one.get("ports") or ()
        if isinstance(row, dict)
        and (row.get("name") or "") == port
        and (row.get("protocol") or "TCP") == "TCP"
    ]
    family = one.get("addressType", "")
    if not numbers or family not in ("IPv4", "IPv6"):
        return
    number = numbers[0]
    if type(number) is not int or not 0 < number <= PORT_MAX:
        raise ValueError(f"{number!r} is not a port")
    parse = ipaddress.IPv4Address if family == "IPv4" else ipaddress.IPv6Address
    for endpoint in one.get("endpoints") or ():
        try:
            conditions = endpoint.get("conditions") or {}
            ready = conditions.get("ready") is not False  # The API defines unset as ready.
            ends = conditions.get("terminating") is True
            serves = conditions.get("serving", ready) is not False
            if (ready and not ends) or (serves and ends):
                # All addresses of an endpoint belong to the same pod, so use the first.
                ip = parse(str(endpoint["addresses"][0]))
                yield ends, family, f"{in_brackets(str(ip))}:{number}"
        except MALFORMED:
            bad.append(f"a malformed endpoint in {_name_of(one)}")


def _name_of(one: Any) -> str:
    """Return a slice's name, or "" if it has none."""
    try:
        return str(one["metadata"]["name"])
    except MALFORMED:
        return ""


class KubernetesClient:
    """A client for one Kubernetes API server."""

    def __init__(self) -> None:
        self._settings = Kubernetes()

    def use(self, settings: Kubernetes) -> None:
        """Use these settings from the next list request on."""
        self._settings = settings

    async def follow(self, address: str) -> AsyncGenerator[DnsAnswer]:
        """
        Yield a service's endpoints after each list request and each change, until an error.

        Raises:
            NoSuchNameError: The service does not exist.
            LookupFailedError: The API server could not be queried.
        """
        service = Service.of(address)
        while True:
            # Yield after every list, even if unchanged, so the caller sees that lookups succeed.
            told: DnsAnswer | None = None
            async with self._session() as session:
                slices, version = await self._list(session, service)
                if not slices:
                    raise NoSuchNameError(
                        0, f"namespace {service.namespace} has no service {service.name}"
                    )
                news = asyncio.Event()
                watch = self._watch(session, service, version, slices, news)
                watching = asyncio.get_running_loop().create_task(watch)
                try:
                    while slices and not watching.done():
                        news.clear()
                        bad: list[str] = []
                        found = endpoints(slices.values(), service.port, bad)
                        if (now := DnsAnswer(found, 0.0, tuple(bad))) != told:
                            told = now
                            yield now
                            await asyncio.sleep(NEWS_EVERY_S)
                        await news.wait()
                    if watching.done():
                        watching.result()
                finally:
                    watching.cancel()
                    await asyncio.wait([watching])
            await asyncio.sleep(LISTS_EVERY_S)  # Even if the watch ended immediately.

    def _session(self) -> aiohttp.ClientSession:
        settings, url = self._settings, _url_of(self._settings)
        headers = {"Accept": "application/json", "User-Agent": f"accord-lb/{__version__}"}
        authorities = b""
        # `kubectl proxy` uses plain HTTP and adds the credentials itself.
        if url.startswith("https:") or os.path.exists(settings.token_file):
            headers["Authorization"] = f"Bearer {_read(settings.token_file).decode().strip()}"
        if url.startswith("https:"):
            authorities = _read(settings.ca)
        try:
            context = client_context(authorities=authorities)
        except (OSError, ValueError) as error:
            raise LookupFailedError(0, f"{settings.ca}: {reason_of(error)}") from None
        return aiohttp.ClientSession(
            url,
            headers=headers,
            connector=aiohttp.TCPConnector(ssl=context),
            read_bufsize=EVENT_BYTES_MAX // 2,  # aiohttp allows lines of twice this size.
        )

    async def _list(
        self, session: aiohttp.ClientSession, service: Service
    ) -> tuple[dict[str, Slice], str]:
        """Return a service's slices by name, and the resourceVersion at which to start a watch."""
        try:
            async with asyncio.timeout(LIST_S), session.get(**_question(service)) as response:
                body = await response.content.read(LIST_BYTES_MAX)
                while piece := await response.content.read(LIST_BYTES_MAX):
                    body += piece
                    if len(body) > LIST_BYTES_MAX:
                        raise LookupFailedError(
                            0, f"the EndpointSlice list is larger than {LIST_BYTES_MAX >> 20} MiB"
                        )
                said = orjson.loads(body) if response.status == HTTPStatus.OK else {}
        except TimeoutError:
            raise LookupFailedError(
                0, f"the API server did not respond within {LIST_S:g} s"
            ) from None
        except (aiohttp.ClientError, OSError) as error:
            raise LookupFailedError(0, f"{UNASKED}: {reason_of(error)}") from None
        except orjson.JSONDecodeError:
            raise LookupFailedError(0, NO_API) from None
        if response.status != HTTPStatus.OK:
            raise LookupFailedError(0, _refusal(response.status, service, body))
        try:
            slices = {name: each for each in said["items"] or () if (name := _name_of(each))}
            return slices, said["metadata"]["resourceVersion"]
        except (KeyError, TypeError):
            raise LookupFailedError(0, NO_API) from None

    async def _watch(
        self,
        session: aiohttp.ClientSession,
        service: Service,
        version: str,
        slices: dict[str, Slice],
        news: asyncio.Event,
    ) -> None:
        """Update `slices` until the watch ends. Set `news` after each event and at the end."""
        watch = {"watch": "1", "resourceVersion": version, "timeoutSeconds": str(WATCH_S)}
        silence = aiohttp.ClientTimeout(total=None, sock_read=SILENCE_S)
        try:
            async with session.get(**_question(service, watch), timeout=silence) as response:
                while line := await response.content.readline():
                    if not apply(orjson.loads(line), slices):
                        break
                    news.set()
        except ValueError as error:
            if not isinstance(error, orjson.JSONDecodeError):  # A partial line means a disconnect.
                raise LookupFailedError(
                    0, f"a watch event is larger than {EVENT_BYTES_MAX >> 20} MiB"
                ) from None
        except (aiohttp.ClientError, OSError):
            pass  # The next list request shows whether this was more than a closed connection.
        finally:
            news.set()


def _read(name: str) -> bytes:
    try:
        return read_named(name, FILE_BYTES_MAX)
    except OSError as error:
        raise LookupFailedError(0, f"{name}: {excuse(error)}") from None


def _url_of(settings: Kubernetes) -> str:
    """Return the API server's URL from the settings or, in a pod, from the environment."""
    if settings.server:
        return settings.server
    host = os.environ.get("KUBERNETES_SERVICE_HOST", "")
    if not host:
        raise LookupFailedError(
            0, "not running in a Kubernetes pod: set kubernetes.server to the API server's URL"
        )
    return f"https://{in_brackets(host)}:{os.environ.get('KUBERNETES_SERVICE_PORT', '443')}"


def apply(event: Any, slices: dict[str, Slice]) -> bool:
    """Apply a watch event to `slices`, unless malformed. Return whether the watch continues."""
    if not isinstance(event, dict):
        return True
    name = _name_of(event.get("object"))
    match event.get("type"):
        case "ADDED" | "MODIFIED":
            if name:
                slices[name] = event["object"]
        case "DELETED":
            slices.pop(name, None)
        case _:  # ERROR, such as a 410 inside a 200 response: the resourceVersion has expired.
            return False
    return True


def _question(service: Service, more: Mapping[str, str] | None = None) -> dict[str, Any]:
    """Return the request arguments (`url` and `params`) for a service's slices."""
    selector = f"kubernetes.io/service-name={service.name}"
    path = f"/apis/discovery.k8s.io/v1/namespaces/{service.namespace}/endpointslices"
    return {"url": path, "params": {"labelSelector": selector, **(more or {})}}


def _refusal(status: int, service: Service, body: bytes) -> str:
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
