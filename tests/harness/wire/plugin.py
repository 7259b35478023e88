"""Helpers that run a proxy with plugins defined inline by a test."""

import textwrap
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from harness.wire.proxy import LISTENER, Origin, Proxy, until
from lb.model import Endpoint, Listener, PluginCode, PluginUse, Route, Upstream
from lb.plugin.loader import source_digest

HEAD = """
import asyncio
from lb.plugin import Plugin, reply

SEEN = []


class One(Plugin[None]):
    name = "{name}"
"""


def source_of(name: str, hooks: str) -> bytes:
    """Return the source of a plugin, given the source of its hook methods."""
    return (HEAD.format(name=name) + textwrap.indent(textwrap.dedent(hooks), "    ")).encode()


def install(
    proxy: Proxy,
    plugins: dict[str, str],
    on_error: str = "closed",
    more: Mapping[str, bytes] | None = None,
    route: str = "",
    *,
    listener: bool = False,
) -> None:
    """Install plugins in order: globally, on `route`, or on the listener if `listener` is set."""
    sources = {name: source_of(name, hooks) for name, hooks in plugins.items()}
    uses = tuple(PluginUse(name, "plugins", on_error, "{}") for name in plugins)
    plans = replace(
        proxy._plans,
        plugins=() if route or listener else uses,
        listeners=tuple(replace(each, plugins=uses if listener else ()) for each in proxy._plans.listeners),
        routes=tuple(
            replace(each, plugins=uses) if each.name == route else each for each in proxy._plans.routes
        ),
        code=tuple(
            PluginCode(name, source_digest(source), f"{name}.py", name) for name, source in sources.items()
        ),
    )
    by_digest = {source_digest(source): source for source in sources.values()} | dict(more or {})
    proxy.call(lambda: proxy.server.config.install(plans, None, None, None, None, by_digest))


def plugin(proxy: Proxy, name: str = "one") -> Any:
    """Return the active instance of a plugin."""
    lives = proxy.server.config.plugins._plugins.values()
    return next(live.plugin for live in lives if live.name == name)


@contextmanager
def proxy_with_hooks(
    origins: Iterable[Origin | Endpoint],
    plugins: dict[str, str],
    on_error: str = "closed",
    upstream: Upstream | None = None,
    routes: Iterable[Route] = (),
    listener: Listener = LISTENER,
) -> Iterator[Proxy]:
    """Run a proxy with plugins, and check on exit that no request or plugin chain leaked."""
    with Proxy(list(origins), listener=listener, upstream=upstream, routes=routes) as proxy:
        install(proxy, plugins, on_error)
        yield proxy
        until(lambda: proxy.running == 0, "no exchange left")
        known = proxy.server.config.plugins
        chains = [chain for chain in known._chains.values() if chain is not None]
        assert proxy.call(lambda: sum(chain.in_flight for chain in chains)) == 0
        until(lambda: proxy.call(lambda: len(known._retired)) == 0, "no chain left")
