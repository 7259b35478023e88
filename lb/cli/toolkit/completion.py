"""Shell completion of names, fetched from the instance that the command line selects."""

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

import click

from lb.admin import api_types as api
from lb.cli.toolkit.admin_client import AdminClient, api_path, resolve_admin_client
from lb.cli.toolkit.options import META_PREFIX
from lb.errors import AccordError
from lb.support.sanitize import sanitize

COMPLETION_TIMEOUT_S: Final = 1.0  # Short, because the user is waiting after pressing Tab.

Completer = Callable[[click.Context, click.Parameter, str], list[str]]


def _make_completer(names: Callable[[AdminClient, click.Context], Iterable[str]]) -> Completer:
    def complete(ctx: click.Context, _: click.Parameter, incomplete: str) -> list[str]:
        with suppress(AccordError, KeyError, TypeError):  # On error, offer no completions.
            instance = resolve_admin_client(
                ctx.meta.get(META_PREFIX + "admin"), ctx.meta.get(META_PREFIX + "config")
            )
            found = [name for name in names(instance, ctx) if name.startswith(incomplete)]
            # Skip names with control characters, because the shell prints them unescaped.
            return [name for name in found if name == sanitize(name)]
        return []

    return complete


def _fetch[T](instance: AdminClient, returns: type[T], path: str, **query: str) -> T:
    return instance.request(returns, "GET", path, query=query, timeout_s=COMPLETION_TIMEOUT_S).data


def _fetch_upstream_names(instance: AdminClient, _: click.Context) -> Iterable[str]:
    return [each["name"] for each in _fetch(instance, api.Overview, "/v1/overview", limit="0")["upstreams"]]


def _fetch_backend_names(instance: AdminClient, ctx: click.Context) -> Iterable[str]:
    data = _fetch(instance, api.Upstream, api_path("v1", "upstreams", ctx.params["upstream"]))
    return [each["name"] or each["address"] for each in data["backends"]]


def _fetch_member_names(instance: AdminClient, _: click.Context) -> Iterable[str]:
    return [each["name"] for each in _fetch(instance, api.Cluster, "/v1/cluster")["members"]]


def _fetch_lock_names(instance: AdminClient, _: click.Context) -> Iterable[str]:
    return [each["name"] for each in _fetch(instance, api.Locks, "/v1/locks")["locks"]]


def _fetch_route_names(instance: AdminClient, _: click.Context) -> Iterable[str]:
    routes = _fetch(instance, api.Overview, "/v1/overview", limit="0")["routes"]
    return [each["name"] for each in routes if each["name"] and each["to"]]


def _fetch_site_names(instance: AdminClient, _: click.Context) -> Iterable[str]:
    routes = _fetch(instance, api.Overview, "/v1/overview", limit="0")["routes"]
    return sorted({each["site"] for each in routes if each["site"]})


upstream_names = _make_completer(_fetch_upstream_names)
backend_names = _make_completer(_fetch_backend_names)
member_names = _make_completer(_fetch_member_names)
lock_names = _make_completer(_fetch_lock_names)
route_names = _make_completer(_fetch_route_names)
site_names = _make_completer(_fetch_site_names)
