"""Shell completion of names, fetched from the instance that the command line selects."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Final

import click

from lb.cli.admin_client import Admin, find_admin, path_of
from lb.cli.options import KEPT
from lb.errors import AccordError
from lb.support.sanitize import printable

SECONDS_MAX: Final = 1.0  # Short, because the user is waiting after pressing Tab.

Complete = Callable[[click.Context, click.Parameter, str], list[str]]


def _completing(names: Callable[[Admin, click.Context], Iterable[str]]) -> Complete:
    def complete(ctx: click.Context, _: click.Parameter, incomplete: str) -> list[str]:
        with suppress(AccordError, KeyError, TypeError):  # On error, offer no completions.
            instance = find_admin(ctx.meta.get(KEPT + "admin"), ctx.meta.get(KEPT + "config"))
            found = [name for name in names(instance, ctx) if name.startswith(incomplete)]
            # Skip names with control characters, because the shell prints them unescaped.
            return [name for name in found if name == printable(name)]
        return []

    return complete


def _ask(instance: Admin, path: str, **query: str) -> Any:
    return instance.ask("GET", path, query=query, seconds=SECONDS_MAX).plain


def _upstreams(instance: Admin, _: click.Context) -> Iterable[str]:
    return [each["name"] for each in _ask(instance, "/v1/overview", limit="0")["upstreams"]]


def _backends(instance: Admin, ctx: click.Context) -> Iterable[str]:
    plain = _ask(instance, path_of("v1", "upstreams", ctx.params["upstream"]))
    return [each["name"] or each["address"] for each in plain["backends"]]


def _members(instance: Admin, _: click.Context) -> Iterable[str]:
    return [each["name"] for each in _ask(instance, "/v1/cluster")["members"]]


def _locks(instance: Admin, _: click.Context) -> Iterable[str]:
    return [each["name"] for each in _ask(instance, "/v1/locks")["locks"]]


def _routes(instance: Admin, _: click.Context) -> Iterable[str]:
    routes = _ask(instance, "/v1/overview", limit="0")["routes"]
    return [each["name"] for each in routes if each["name"] and each["to"]]


upstream_names = _completing(_upstreams)
backend_names = _completing(_backends)
member_names = _completing(_members)
lock_names = _completing(_locks)
route_names = _completing(_routes)
