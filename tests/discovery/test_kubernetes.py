"""Kubernetes discovery: parsing and watching EndpointSlices."""

import asyncio
import json
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from lb.config.sections.kubernetes import Kubernetes
from lb.discovery import kubernetes
from lb.discovery.dns import DnsAnswer, DnsClient, LookupFailedError, NoSuchNameError
from lb.discovery.kubernetes import KubernetesClient, select_serving_endpoints
from lb.discovery.resolver import Resolver

SEEN: dict[str, Any] = json.loads(Path(__file__).with_name("slices-1.34.json").read_text())
WEB = "kubernetes://shop/web:http"


@pytest.mark.parametrize("case", SEEN)
def test_slices_from_a_real_api_server_are_parsed(case: str) -> None:
    seen = SEEN[case]

    assert list(select_serving_endpoints(seen["slices"], seen["port"]).addresses) == seen["endpoints"]


def slice_of(name: str, *addresses: str, ready: bool = True, version: str = "7") -> dict[str, Any]:
    return {
        "metadata": {"name": name, "resourceVersion": version},
        "addressType": "IPv4",
        "ports": [{"name": "http", "port": 80}],
        "endpoints": [{"addresses": [each], "conditions": {"ready": ready}} for each in addresses],
    }


def test_unready_and_unsupported_endpoints_are_skipped() -> None:
    hand_written = {**slice_of("a", "10.0.0.1"), "endpoints": [{"addresses": ["10.0.0.1"]}]}
    names = {**slice_of("b", "example.com"), "addressType": "FQDN"}
    other_protocol = slice_of("c", "10.0.0.3")
    other_protocol["ports"][0]["protocol"] = "UDP"

    found = select_serving_endpoints([hand_written, names, other_protocol], "http")
    assert found.addresses == ("10.0.0.1:80",)
    assert found.unresolved == (
        """the pods in c (no TCP port "http"; the pods' ports: http:80/UDP)""",
        "EndpointSlice b (address type FQDN is not supported)",
    )
    found = select_serving_endpoints([slice_of("a", "10.0.0.1", ready=False)], "http")
    assert (found.addresses, found.inactive) == ((), ("10.0.0.1:80 (not ready)",))
    assert select_serving_endpoints([{**slice_of("a"), "endpoints": None}], "http") == DnsAnswer((), 0.0)


def test_terminating_and_ipv6_only_pods_are_reported_but_dual_stack_pods_are_not() -> None:
    v4 = slice_of("a", "10.0.0.1", "10.0.0.2")
    v6: dict[str, Any] = slice_of("b", "fd00::1", "fd00::3") | {"addressType": "IPv6"}
    v4["endpoints"][0]["targetRef"] = v6["endpoints"][0]["targetRef"] = {"name": "web-1"}
    v4["endpoints"][1]["conditions"] = {"ready": False, "serving": True, "terminating": True}

    found = select_serving_endpoints([v4, v6], "http")
    assert found.addresses == ("10.0.0.1:80",)
    assert found.inactive == ("10.0.0.2:80 (terminating)", "[fd00::3]:80 (IPv4 is preferred)")


def ports(numbers: dict[str, int]) -> dict[str, Any]:
    return {"ports": [{"name": name, "port": number} for name, number in numbers.items()]}


@pytest.mark.parametrize(
    ("written", "pods", "service", "expected"),
    [
        ("80", {"web": 8080}, {"web": 80}, 8080),
        ("80", {"": 8080}, {"": 80}, 8080),
        ("8080", {"web": 8080}, {"web": 80}, 8080),
        ("8080", {"web": 8080}, None, 8080),
        ("8080", {"web": 8080, "admin": 9090}, {"web": 80, "admin": 8080}, 9090),
        ("80", {"80": 8080, "admin": 80}, None, 8080),
        ("8080", {}, {}, 8080),
        ("", {"web": 8080}, None, 8080),
        ("", {"web": 8080}, {"web": 80}, 8080),
        ("80", {"web": 8080}, None, "web:8080; to use the Service's port numbers, the Role must allow get"),
        ("81", {"web": 8080}, {"web": 80}, "the Service's ports: web:80"),
        ("8080", {}, {"web": 80}, "the pods' ports: none"),
        ("http", {"web": 8080}, None, """no TCP port "http"; the pods' ports: web:8080"""),
        (
            "",
            {"web": 8080, "admin": 9090},
            None,
            "must specify one TCP port; the pods' ports: admin:9090, web",
        ),
        ("", {"admin": 9090}, {"web": 80, "admin": 90}, "must specify one TCP port"),
    ],
)
def test_port_is_selected_by_name_or_number_or_else_explained(
    written: str, pods: dict[str, int], service: dict[str, int] | None, expected: int | str
) -> None:
    spec = None if service is None else ports(service)
    found = select_serving_endpoints([slice_of("a", "10.0.0.1") | ports(pods)], written, spec)

    if isinstance(expected, int):
        assert found == DnsAnswer((f"10.0.0.1:{expected}",), 0.0)
    else:
        assert not found.addresses
        assert expected in found.unresolved[0]


class Api:
    """A fake API server that sends a list and then watch events."""

    def __init__(self) -> None:
        self.slices = [slice_of("a", "10.0.0.1")]
        self.status = 200
        self.spec: dict[str, Any] | int = 403  # The Service, or the status of requests for it.
        self.is_another = False  # Act as an unrelated JSON server.
        self.watch_status = 200
        self.headers: dict[str, str] = {}  # Of refusals.
        self.lists = 0
        self.events: asyncio.Queue[bytes | None] = asyncio.Queue()
        self.asked: list[dict[str, str]] = []

    async def answer(self, request: web.Request) -> web.StreamResponse:
        self.asked.append({**request.query, "path": request.path, **request.headers})
        if self.status != 200 or self.is_another:
            return web.json_response({"message": "because"}, status=self.status, headers=self.headers)
        if request.path.endswith("/api/v1/namespaces/shop/services/web"):
            if isinstance(self.spec, int):
                return web.json_response({"message": "because"}, status=self.spec)
            return web.json_response({"spec": self.spec})
        if "watch" not in request.query:
            self.lists += 1
            version = {"resourceVersion": str(self.lists)}
            return web.json_response({"metadata": version, "items": self.slices or None})
        if self.watch_status != 200:
            return web.json_response({"message": "because"}, status=self.watch_status, headers=self.headers)
        response = web.StreamResponse()
        await response.prepare(request)
        while (line := await self.events.get()) is not None:
            await response.write(line)
        return response

    def tell(self, kind: str, changed: dict[str, Any]) -> None:
        self.events.put_nowait(json.dumps({"type": kind, "object": changed}).encode() + b"\n")


@asynccontextmanager
async def cluster(
    monkeypatch: pytest.MonkeyPatch, workdir: Path, address: str = WEB, prefix: str = ""
) -> AsyncIterator[tuple[Api, Any]]:
    """Serve a fake API, and yield it with a watcher for one service."""
    monkeypatch.setattr(kubernetes, "LIST_INTERVAL_S", 0.01)
    api = Api()
    app = web.Application()
    app.router.add_get("/{path:.*}", api.answer)
    runner = web.AppRunner(app, shutdown_timeout=0.1)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    (workdir / "token").write_text("secret\n")
    client = KubernetesClient()
    url = f"http://127.0.0.1:{runner.addresses[0][1]}{prefix}"
    client.configure(Kubernetes(server=url, token_file=str(workdir / "token")))
    try:
        async with aclosing(client.watch_service(address)) as responses:
            yield api, responses
    finally:
        api.events.put_nowait(None)
        await runner.cleanup()


async def test_change_is_reported_once_and_immediately(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    async with cluster(monkeypatch, tmp_path) as (api, responses):
        assert (await anext(responses)).addresses == ("10.0.0.1:80",)
        api.tell("MODIFIED", slice_of("a", "10.0.0.1", "10.0.0.2", ready=True, version="8"))
        assert (await anext(responses)).addresses == ("10.0.0.1:80", "10.0.0.2:80")
        api.tell("MODIFIED", slice_of("a", "10.0.0.2", "10.0.0.1", version="9"))  # No change.
        api.tell("ADDED", slice_of("b", "10.0.0.3"))
        assert len((await anext(responses)).addresses) == 3
        api.tell("DELETED", slice_of("b"))
        api.tell("MODIFIED", slice_of("a"))
        assert (await anext(responses)).addresses == ()

    listed, watched = api.asked
    assert listed["path"] == "/apis/discovery.k8s.io/v1/namespaces/shop/endpointslices"
    assert listed["labelSelector"] == "kubernetes.io/service-name=web"
    assert listed["Authorization"] == "Bearer secret"
    assert watched["resourceVersion"] == "1"


@pytest.mark.parametrize("end", ["410", "cut", "half a line", "gone and new"])
async def test_state_is_listed_again_however_a_watch_ends(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, end: str
) -> None:
    async with cluster(monkeypatch, tmp_path) as (api, responses):
        await anext(responses)
        api.slices = [slice_of("new", "10.0.0.9")]
        match end:
            case "410":
                api.tell("ERROR", {"code": 410, "reason": "Expired"})
            case "cut":
                api.events.put_nowait(None)
            case "half a line":
                api.events.put_nowait(b'{"type": "ADD')
                api.events.put_nowait(None)
            case _:  # Deleted and recreated.
                api.tell("DELETED", slice_of("a"))

        assert (await anext(responses)).addresses == ("10.0.0.9:80",)
        assert api.lists >= 2


async def test_unchanged_service_is_reported_with_each_list(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Otherwise a service recreated after a quiet hour would lose its pods immediately."""
    async with cluster(monkeypatch, tmp_path) as (api, responses):
        first = await anext(responses)
        api.events.put_nowait(None)
        assert await anext(responses) == first


@pytest.mark.parametrize(
    ("status", "message"), [(401, "token"), (403, "a Role in namespace shop"), (500, "500: because")]
)
async def test_api_rejection_includes_a_hint(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, status: int, message: str
) -> None:
    async with cluster(monkeypatch, tmp_path) as (api, responses):
        api.status = status
        with pytest.raises(LookupFailedError, match=message):
            await anext(responses)


@pytest.mark.parametrize(
    ("status", "retry_after", "pause_s", "reason"),
    [
        (429, "8", 8.0, "429: because"),
        (429, "9999", kubernetes.RETRY_AFTER_MAX_S, "429: because"),
        (403, "", kubernetes.POLL_INTERVAL_S, "allow list and watch"),
        (200, "", 7.0, "429: busy"),  # The refusal is an event.
    ],
)
async def test_a_refused_watch_is_reported_and_slows_down_the_lists(
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    status: int,
    retry_after: str,
    pause_s: float,
    reason: str,
) -> None:
    pauses: list[float] = []
    sleep = asyncio.sleep

    async def record_pause(seconds: float) -> None:
        pauses.append(seconds)
        await sleep(0)

    async with cluster(monkeypatch, tmp_path) as (api, responses):
        monkeypatch.setattr(asyncio, "sleep", record_pause)
        api.watch_status, api.headers = status, {"Retry-After": retry_after}
        if status == 200:
            api.tell("ERROR", {"code": 429, "message": "busy", "details": {"retryAfterSeconds": 7}})
        assert not (await anext(responses)).problem
        refused = await anext(responses)
        assert reason in refused.problem
        assert refused.addresses == ("10.0.0.1:80",)

        api.watch_status, api.slices = 200, [slice_of("a", "10.0.0.2")]
        polled = await anext(responses)
        assert (polled.addresses, polled.problem) == (("10.0.0.2:80",), refused.problem)
        assert max(pauses) == pause_s
        assert not (await anext(responses)).problem
        monkeypatch.undo()


async def test_the_resolver_waits_as_long_as_a_refused_list_asks(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    paused: asyncio.Future[float] = asyncio.get_running_loop().create_future()

    async def record_pause(seconds: float) -> None:
        paused.set_result(seconds)
        await asyncio.Event().wait()

    async with cluster(monkeypatch, tmp_path) as (api, responses):
        api.status, api.headers = 429, {"Retry-After": "40"}
        with monkeypatch.context() as patch:
            patch.setattr(asyncio, "sleep", record_pause)
            resolver = Resolver(lambda: None, DnsClient(), lambda _: responses)
            resolver.watch([WEB])
            assert await paused == 40.0
        await resolver.close()


async def test_the_resolver_logs_a_lasting_problem_once(caplog: pytest.LogCaptureFixture) -> None:
    async def answers(_: str) -> AsyncGenerator[DnsAnswer]:
        for address in ("10.0.0.1:80", "10.0.0.2:80"):
            yield DnsAnswer((address,), 0.0, problem="cannot watch")
        await asyncio.Event().wait()

    resolver = Resolver(lambda: None, DnsClient(), answers)
    resolver.watch([WEB])
    assert await resolver.wait_first_lookups(60)

    assert resolver.resolved[WEB] == ("10.0.0.2:80",)
    assert resolver.lookup_problem(WEB) == "cannot watch"
    assert caplog.messages == [f"{WEB}: cannot watch"]
    await resolver.close()


async def test_missing_service_and_unreachable_server_are_reported(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    async with cluster(monkeypatch, tmp_path) as (api, responses):
        api.slices = []
        with pytest.raises(NoSuchNameError, match="shop has no service web"):
            await anext(responses)
    async with cluster(monkeypatch, tmp_path) as (api, responses):
        api.is_another = True
        with pytest.raises(LookupFailedError, match="not a valid Kubernetes API response"):
            await anext(responses)
    client = KubernetesClient()
    client.configure(Kubernetes(server="http://127.0.0.1:1"))
    with pytest.raises(LookupFailedError, match="cannot query the Kubernetes API server"):
        await anext(client.watch_service(WEB))
    client.configure(Kubernetes(server="https://127.0.0.1:1", token_file=str(tmp_path / "none")))
    with pytest.raises(LookupFailedError, match="none: no such file"):
        await anext(client.watch_service(WEB))
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    client.configure(Kubernetes())
    with pytest.raises(LookupFailedError, match="not running in a Kubernetes pod"):
        await anext(client.watch_service(WEB))


@pytest.mark.parametrize(
    "bad",
    [
        None,
        {},
        {"addresses": []},
        {"addresses": [7]},
        {"addresses": ["pod.example"]},
        {"addresses": ["010.0.0.1"]},
        {"addresses": ["10.0.0.9"], "conditions": "ready"},
    ],
)
def test_a_malformed_endpoint_is_skipped(bad: object) -> None:
    one = slice_of("a", "10.0.0.1", "10.0.0.2")
    one["endpoints"].insert(1, bad)

    found = select_serving_endpoints([one], "http")
    assert found.addresses == ("10.0.0.1:80", "10.0.0.2:80")
    assert found.unresolved == ("a malformed endpoint in a",)


@pytest.mark.parametrize(
    "bad",
    [
        {"ports": [{"name": "http"}]},
        {"ports": [{"name": "http", "port": 70_000}]},
        {"ports": [None]},
        {"ports": 80},
        {"endpoints": 1},
        {"metadata": None},
    ],
)
async def test_a_malformed_slice_is_skipped_in_a_list_and_in_a_watch(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, bad: dict[str, Any]
) -> None:
    async with cluster(monkeypatch, tmp_path) as (api, responses):
        api.slices.insert(0, slice_of("b", "10.0.0.9") | bad)
        assert (await anext(responses)).addresses == ("10.0.0.1:80",)
        api.tell("MODIFIED", api.slices[0])
        api.events.put_nowait(b"[]\n")
        api.tell("MODIFIED", slice_of("a", "10.0.0.2"))
        assert (await anext(responses)).addresses == ("10.0.0.2:80",)
        assert api.lists == 1


async def test_service_port_number_follows_a_renamed_port(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    async with cluster(monkeypatch, tmp_path, "kubernetes://shop/web:8000", "/k8s/c1") as (api, responses):
        api.spec = ports({"http": 8000})
        assert (await anext(responses)).addresses == ("10.0.0.1:80",)
        api.spec = ports({"web": 8000})
        api.tell("MODIFIED", slice_of("a", "10.0.0.1") | ports({"web": 81}))
        assert (await anext(responses)).addresses == ("10.0.0.1:81",)
    assert all(each["path"].startswith("/k8s/c1/api") for each in api.asked)


async def test_only_a_denied_service_lookup_falls_back_to_the_pod_port(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    async with cluster(monkeypatch, tmp_path, "kubernetes://shop/web:80") as (api, responses):
        assert (await anext(responses)).addresses == ("10.0.0.1:80",)
        api.spec = 500
        api.events.put_nowait(None)
        with pytest.raises(LookupFailedError, match="returned 500"):
            await anext(responses)


async def test_external_name_service_is_explained(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    async with cluster(monkeypatch, tmp_path) as (api, responses):
        api.slices, api.spec = [], {"type": "ExternalName", "externalName": "db.example"}
        with pytest.raises(NoSuchNameError, match=r'use the address "db\.example:PORT"'):
            await anext(responses)


@pytest.mark.parametrize("content", [b"\xff", b"apiVersion: v1\nkind: Config\n"])
def test_a_token_file_without_a_token_fails_the_lookup(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "token").write_bytes(content)
    client = KubernetesClient()
    client.configure(Kubernetes(server="http://127.0.0.1:1", token_file=str(tmp_path / "token")))

    async def look_up() -> None:
        await anext(client.watch_service(WEB))

    with pytest.raises(LookupFailedError, match="does not contain a token"):
        asyncio.run(look_up())
