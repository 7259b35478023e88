"""Kubernetes discovery: parsing and watching EndpointSlices."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from lb.config.kubernetes import Kubernetes
from lb.discovery import kubernetes
from lb.discovery.dns import LookupFailedError, NoSuchNameError
from lb.discovery.kubernetes import KubernetesClient, ready_endpoints

SEEN: dict[str, Any] = json.loads(Path(__file__).with_name("slices-1.34.json").read_text())
WEB = "kubernetes://shop/web:http"


@pytest.mark.parametrize("case", SEEN)
def test_slices_from_a_real_api_server_are_parsed(case: str) -> None:
    seen = SEEN[case]

    assert sorted(ready_endpoints(seen["slices"], seen["port"])) == seen["endpoints"]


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

    assert ready_endpoints([hand_written, names, other_protocol], "http") == ("10.0.0.1:80",)
    assert ready_endpoints([slice_of("a", "10.0.0.1", ready=False)], "http") == ()
    assert ready_endpoints([{**slice_of("a"), "endpoints": None}], "http") == ()


class Api:
    """A fake API server that sends a list and then watch events."""

    def __init__(self) -> None:
        self.slices = [slice_of("a", "10.0.0.1")]
        self.status = 200
        self.is_another = False  # Act as an unrelated JSON server.
        self.lists = 0
        self.events: asyncio.Queue[bytes | None] = asyncio.Queue()
        self.asked: list[dict[str, str]] = []

    async def answer(self, request: web.Request) -> web.StreamResponse:
        self.asked.append({**request.query, "path": request.path, **request.headers})
        if self.status != 200 or self.is_another:
            return web.json_response({"message": "because"}, status=self.status)
        if "watch" not in request.query:
            self.lists += 1
            version = {"resourceVersion": str(self.lists)}
            return web.json_response({"metadata": version, "items": self.slices or None})
        response = web.StreamResponse()
        await response.prepare(request)
        while (line := await self.events.get()) is not None:
            await response.write(line)
        return response

    def tell(self, kind: str, changed: dict[str, Any]) -> None:
        self.events.put_nowait(json.dumps({"type": kind, "object": changed}).encode() + b"\n")


@asynccontextmanager
async def cluster(monkeypatch: pytest.MonkeyPatch, folder: Path) -> AsyncIterator[tuple[Api, Any]]:
    """Serve a fake API, and yield it with a watcher for one service."""
    monkeypatch.setattr(kubernetes, "LIST_INTERVAL_S", 0.01)
    api = Api()
    app = web.Application()
    app.router.add_get("/{path:.*}", api.answer)
    runner = web.AppRunner(app, shutdown_timeout=0.1)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    (folder / "token").write_text("secret\n")
    client = KubernetesClient()
    url = f"http://127.0.0.1:{runner.addresses[0][1]}"
    client.configure(Kubernetes(server=url, token_file=str(folder / "token")))
    try:
        async with aclosing(client.watch_service(WEB)) as answers:
            yield api, answers
    finally:
        api.events.put_nowait(None)
        await runner.cleanup()


async def test_change_is_reported_once_and_immediately(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    async with cluster(monkeypatch, tmp_path) as (api, answers):
        assert (await anext(answers)).addresses == ("10.0.0.1:80",)
        api.tell("MODIFIED", slice_of("a", "10.0.0.1", "10.0.0.2", ready=True, version="8"))
        assert (await anext(answers)).addresses == ("10.0.0.1:80", "10.0.0.2:80")
        api.tell("MODIFIED", slice_of("a", "10.0.0.2", "10.0.0.1", version="9"))  # No change.
        api.tell("ADDED", slice_of("b", "10.0.0.3"))
        assert len((await anext(answers)).addresses) == 3
        api.tell("DELETED", slice_of("b"))
        api.tell("MODIFIED", slice_of("a"))
        assert (await anext(answers)).addresses == ()

    listed, watched = api.asked
    assert listed["path"] == "/apis/discovery.k8s.io/v1/namespaces/shop/endpointslices"
    assert listed["labelSelector"] == "kubernetes.io/service-name=web"
    assert listed["Authorization"] == "Bearer secret"
    assert watched["resourceVersion"] == "1"


@pytest.mark.parametrize("end", ["410", "cut", "half a line", "gone and new"])
async def test_state_is_listed_again_however_a_watch_ends(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, end: str
) -> None:
    async with cluster(monkeypatch, tmp_path) as (api, answers):
        await anext(answers)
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

        assert (await anext(answers)).addresses == ("10.0.0.9:80",)
        assert api.lists >= 2


async def test_unchanged_service_is_reported_with_each_list(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Otherwise a service recreated after a quiet hour would lose its pods immediately."""
    async with cluster(monkeypatch, tmp_path) as (api, answers):
        first = await anext(answers)
        api.events.put_nowait(None)
        assert await anext(answers) == first


@pytest.mark.parametrize(
    ("status", "says"), [(401, "token"), (403, "a Role in namespace shop"), (500, "500: because")]
)
async def test_api_rejection_includes_a_hint(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, status: int, says: str
) -> None:
    async with cluster(monkeypatch, tmp_path) as (api, answers):
        api.status = status
        with pytest.raises(LookupFailedError, match=says):
            await anext(answers)


async def test_missing_service_and_unreachable_server_are_reported(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    async with cluster(monkeypatch, tmp_path) as (api, answers):
        api.slices = []
        with pytest.raises(NoSuchNameError, match="shop has no service web"):
            await anext(answers)
    async with cluster(monkeypatch, tmp_path) as (api, answers):
        api.is_another = True
        with pytest.raises(LookupFailedError, match="not a valid Kubernetes API response"):
            await anext(answers)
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
    one, skipped = slice_of("a", "10.0.0.1", "10.0.0.2"), list[str]()
    one["endpoints"].insert(1, bad)

    assert ready_endpoints([one], "http", skipped) == ("10.0.0.1:80", "10.0.0.2:80")
    assert skipped == ["a malformed endpoint in a"]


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
    async with cluster(monkeypatch, tmp_path) as (api, answers):
        api.slices.insert(0, slice_of("b", "10.0.0.9") | bad)
        assert (await anext(answers)).addresses == ("10.0.0.1:80",)
        api.tell("MODIFIED", api.slices[0])
        api.events.put_nowait(b"[]\n")
        api.tell("MODIFIED", slice_of("a", "10.0.0.2"))
        assert (await anext(answers)).addresses == ("10.0.0.2:80",)
        assert api.lists == 1
