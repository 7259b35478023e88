"""A reload runs a full garbage collection, which pauses the worker, only if that may be urgent."""

import gc
import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from harness.wire.plugin import install, proxy_with_hooks, source_of
from harness.wire.proxy import GET_CLOSE, Origin, Proxy, response, response_script, until
from harness.worker_config import build_worker_config
from lb.config.load import load
from lb.ipc.snapshots.worker_config import plugins_and_pages_by_digest
from lb.model import PluginCode, PluginUse, WorkerConfig
from lb.plugin.loader import MODULE_PREFIX, source_digest
from lb.proxy.plugins import host
from lb.proxy.sockets import deadlines
from lb.support.gc_control import gc_paused
from lb.traits import BUILTIN_TRAITS

SECRET = "9f2c7d41b8e6035a9f2c7d41b8e6035a"
BASIC_AUTH = '{ use = "basic_auth", file = "passwords" }'
ENTRIES = {
    "authorize": BASIC_AUTH + ', { use = "authorize", allow.user = "ann" }',
    "basic_auth": BASIC_AUTH,
    "compress": '"compress"',
    "cors": '{ use = "cors", origins = "https://a.example" }',
    "fault": '{ use = "fault", abort = "5%" }',
    "forward_auth": '{ use = "forward_auth", url = "http://ORIGIN/verify" }',
    "header_filter": '{ use = "header_filter", deny.user-agent = "bot" }',
    "headers": '{ use = "headers", response.set.X-Client = "{client}" }',
    "ip_filter": '{ use = "ip_filter", allow = "127.0.0.0/8" }',
    "jwt": f'{{ use = "jwt", algorithms = "HS256", secret = "{SECRET}" }}',
    "login_limit": '"login_limit"',
    "mirror": '{ use = "mirror", url = "http://ORIGIN" }',
    "oidc": f'{{ use = "oidc", issuer = "http://ORIGIN", client_id = "a", cookie_secret = "{SECRET}",'
    ' allow.sub = "u" }',
    "rate_limit": '{ use = "rate_limit", rate = "10/s" }',
    "redirect": '{ use = "redirect", match = "^/old$", to = "/new" }',
    "redirect_map": '{ use = "redirect_map", paths = { "/old" = "/new" } }',
    "request_id": '"request_id"',
    "rewrite": '{ use = "rewrite", strip_prefix = "/api" }',
    "sticky": f'{{ use = "sticky", secret = "{SECRET}" }}',
    "trace": '{ use = "trace", endpoint = "http://ORIGIN/v1/traces" }',
}
WITH_EXEMPTIONS = {  # These have another request hook.
    f"{name}-exempt": ENTRIES[name].removesuffix("}") + ', exempt = "192.0.2.1" }'
    for name in ("authorize", "basic_auth", "forward_auth", "jwt", "oidc")
}
CONFIG = """
plugins.use = [{entries}]
listener.web = {{ address = "127.0.0.1:8080", upstream = "app" }}
upstream.app.backends = ["{origin}"]
"""
PLAIN = "def on_request(self, req): pass"
CYCLIC = "def start(self): self.itself = self"


@pytest.fixture
def collections(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[None]]:
    calls: list[None] = []
    monkeypatch.setattr(deadlines, "TICK_S", 0.02)
    monkeypatch.setattr(host, "RELEASE_S", 0.2)
    monkeypatch.setattr(host, "gc", SimpleNamespace(collect=lambda: calls.append(None)))
    earlier = gc.get_objects()  # What other tests have left must not become garbage during this one.
    with gc_paused():
        yield calls
    del earlier


@pytest.fixture
def origin() -> Iterator[Origin]:
    with Origin(response_script(response(b"ok"))) as made:
        yield made


def apply(proxy: Proxy, config: WorkerConfig, sources: dict[str, bytes]) -> None:
    """Install a config, and wait until the worker has decided whether to collect garbage."""
    plugins = proxy.server.config.plugins
    proxy.call(lambda: proxy.server.config.install(config, None, None, None, None, sources))
    until(lambda: proxy.call(lambda: not (plugins._stopped or plugins._retired or plugins._gc_due)))


def objects_in_cycles() -> set[str]:
    """Collect garbage, and return the types of Accord and its plugins that only the collector could free."""
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect()
    gc.set_debug(0)
    kinds = {type(each) for each in gc.garbage}
    gc.garbage.clear()
    return {each.__qualname__ for each in kinds if each.__module__.startswith(("lb.", MODULE_PREFIX))}


@pytest.mark.parametrize(
    "entries", [*ENTRIES.values(), *WITH_EXEMPTIONS.values()], ids=[*ENTRIES, *WITH_EXEMPTIONS]
)
def test_new_settings_of_a_builtin_plugin_need_no_collection(
    entries: str, origin: Origin, collections: list[None], tmp_path: Path
) -> None:
    path, passwords = tmp_path / "lb.toml", tmp_path / "passwords"
    passwords.write_text("ann:$apr1$abcdefgh$0123456789abcdefghijk.\n")
    passwords.chmod(0o600)
    path.write_text(CONFIG.format(entries=entries, origin="ORIGIN").replace("ORIGIN", origin.address))
    config = load(str(path), {}).config
    built, sources = build_worker_config(config, "test", "lb-0"), plugins_and_pages_by_digest(config)
    with Proxy([origin]) as proxy:
        first = replace(proxy._plans, plugins=built.plugins, code=built.code)
        apply(proxy, first, sources)
        assert not proxy.server.config.plugins.describe_failed_start()
        collections.clear()  # The modules of earlier tests have been unloaded.
        descriptors = len(os.listdir("/proc/self/fd"))
        proxy.talk(GET_CLOSE)
        proxy.call(gc.collect)

        changed = tuple(replace(use, settings=use.settings + " ") for use in first.plugins)
        apply(proxy, replace(first, plugins=changed), sources)

        assert not collections
        proxy.call(proxy.backends[0].pool.close_idle_connections)
        until(lambda: len(os.listdir("/proc/self/fd")) <= descriptors, "the old plugin's descriptors")
        assert not proxy.call(objects_in_cycles)


def test_every_builtin_plugin_is_tested() -> None:
    assert ENTRIES.keys() == BUILTIN_TRAITS.keys()


def test_removed_upstream_needs_no_collection(origin: Origin, collections: list[None]) -> None:
    with Proxy([origin]) as proxy:
        proxy.talk(GET_CLOSE)
        proxy.call(gc.collect)

        apply(proxy, replace(proxy._plans, upstreams=(), routes=(), listeners=()), {})

        until(lambda: not proxy.server.config.removed_upstreams)
        assert not proxy.call(objects_in_cycles)


@pytest.mark.parametrize(("hooks", "expected"), [(PLAIN, 0), (CYCLIC, 1)])
def test_stopped_plugin_is_collected_if_it_is_part_of_a_cycle(
    hooks: str, expected: int, origin: Origin, collections: list[None]
) -> None:
    source = source_of("one", hooks)
    code, sources = (
        (PluginCode("one", source_digest(source), "one.py", "one"),),
        {source_digest(source): source},
    )
    with Proxy([origin]) as proxy:
        for on_error in ("closed", "open"):
            collections.clear()
            uses = (PluginUse("one", "plugins", on_error, "{}"),)
            apply(proxy, replace(proxy._plans, plugins=uses, code=code), sources)

        assert len(collections) == expected


def test_replaced_code_is_collected(origin: Origin, collections: list[None]) -> None:
    with proxy_with_hooks([origin], {"one": PLAIN}) as proxy:
        until(lambda: not proxy.server.config.plugins._gc_due)
        proxy.call(collections.clear)

        install(proxy, {"one": PLAIN + "  # changed"})

        until(lambda: collections, "the collection")
