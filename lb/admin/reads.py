"""Read-only admin API endpoints: status, upstreams, backends, config, changes and plugins."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final

import orjson
from aiohttp import web

from lb import __version__
from lb.admin.alarms import Alarms
from lb.admin.backend_status import endpoints_as_plain, look_at
from lb.admin.controller_api import Instance, aside, beside
from lb.admin.middleware import flag, respond, respond_text, wall_time
from lb.admin.operations import BACKEND, READ, UPSTREAM, Need, Operation
from lb.admin.problems import ApiProblem
from lb.admin.recent_stats import Recent
from lb.cluster.status import GroupStanding
from lb.config.addresses import BadAddressError, backend_address
from lb.config.plugin_refs import uses_in
from lb.ipc.build_id import BUILD, is_compiled
from lb.registry import BackendEntry, By, Changed, Source, UpstreamEntry, whole_plain
from lb.renames import public_name
from lb.telemetry.metrics import Reading

LATELY_S: Final = 3600.0  # How long `lb status` shows a change.
CONFIG_LATELY_S: Final = 86_400.0  # The same for config changes, which have the widest effect.
LATELY_MAX: Final = 2_000  # Maximum number of changes scanned for that.
CONFIG_KINDS: Final = frozenset({"reload", "rollout", "apply-file", "sync-file"})
# The status shows these elsewhere, and the `rollout` change reports the result of the vote.
UNTOLD_KINDS: Final = frozenset({"offer-rollout", "vote-on-rollout", "start", "ready"})
CHANGES_MAX: Final = 10_000  # Per response.
CONFIRM_SECONDS_MAX: Final = 5.0
DIGITS_MAX: Final = 40  # Maximum length of a number in a query.
Views = Mapping[str, dict[str, Any]]  # Each member's view, by member name.


class Reads:
    """Handlers for read-only GET operations."""

    def __init__(
        self,
        instance: Instance,
        recent: Recent,
        alarms: Alarms,
        ask_view: Callable[[str], Awaitable[Views]],
    ) -> None:
        self._instance = instance
        self._alarms = alarms
        self._recent = recent
        self._ask_view = ask_view

    @Operation("GET", "/v1/status", Need.READ, "Status")
    async def status(self, request: web.Request) -> web.Response:
        """Get the status of this instance."""
        instance = self._instance
        group = instance.group.standing()
        return respond(
            {
                **standing_as_plain(instance, group),
                **await beside(partial(self._of_traffic, group), instance),
                "changed": last_changes(
                    instance.changes(wall_time() - CONFIG_LATELY_S, LATELY_MAX), wall_time()
                ),
            },
            X_Revision=str(instance.routed_revision()),
        )

    @Operation("GET", "/v1/upstreams", Need.READ, "Upstreams", takes=READ)
    async def upstreams(self, request: web.Request) -> web.Response:
        """List all upstreams."""
        instance = self._instance
        views = await self._prepare(request, "")
        revision = instance.store.registry.revision
        entries = {name: entry_of(instance, name) for name in upstream_names(instance)}

        def written(reading: Reading) -> str:
            pieces = []
            for name, entry in entries.items():
                shown = upstream_as_plain(instance, self._recent, reading, name, entry)
                if views is not None:
                    shown["members"] = _of_upstream(views, name)
                pieces.append(orjson.dumps(shown))
            return (b'{"revision":%d,"upstreams":[%b]}' % (revision, b",".join(pieces))).decode()

        text = await beside(written, instance)
        return respond_text(text, 200, self._versions(revision))

    @Operation("GET", UPSTREAM, Need.READ, "Upstream", takes=READ)
    async def upstream(self, request: web.Request) -> web.Response:
        """Get an upstream and its backends."""
        name = request.match_info["upstream"]
        views = await self._prepare(request, name)
        instance, recent = self._instance, self._recent
        entry = entry_of(instance, known_upstream(instance, name))
        plain = await beside(
            lambda reading: upstream_as_plain(instance, recent, reading, name, entry), instance
        )
        if views is not None:
            plain["members"] = views
        return self._versioned(plain, plain["revision"])

    @Operation("GET", BACKEND, Need.READ, "Backend", takes=READ)
    async def backend(self, request: web.Request) -> web.Response:
        """Get a backend."""
        name = request.match_info["upstream"]
        views = await self._prepare(request, name)
        instance, recent = self._instance, self._recent
        entry = entry_of(instance, known_upstream(instance, name))
        key = known_key(name, entry, request.match_info["backend"])
        plain = await beside(
            lambda reading: backend_as_plain(instance, recent, reading, name, entry.backends[key]),
            instance,
        )
        if views is not None:
            plain["members"] = _of_backend(views, key)
        return self._versioned(plain, plain["revision"])

    @Operation("GET", "/v1/config", Need.READ)
    async def config(self, request: web.Request) -> web.Response:
        """Get the active config."""
        standing, config = self._instance.standing(), self._instance.config
        plain = {
            "generation": standing.generation,
            "source": standing.source,
            "files": list(standing.files),
            # Serializing takes a second with thousands of upstreams.
            "config": orjson.Fragment(await aside(config.model_dump_json)),
        }
        return respond(plain, ETag=f'"{standing.generation}"')

    @Operation("GET", "/v1/changes", Need.READ, "Changes", takes="since limit")
    async def changes(self, request: web.Request) -> web.Response:
        """List the last month's changes, oldest first, with the requests that undo them."""
        rows, since = (request.query.get(name, "") for name in ("limit", "since"))
        if not all(map(_is_number, (rows or "1", since or "1"))):
            raise ApiProblem(
                "bad-request",
                "the query parameters ?limit and ?since must be numbers",
                "?since is a Unix time in seconds",
            )
        found = self._instance.changes(float(since or 0), min(int(float(rows or 200)), CHANGES_MAX))
        return respond({"changes": found})

    async def _prepare(self, request: web.Request, upstream: str) -> Views | None:
        """Handle `?consistent` and `?view`. Return the members' views if they were requested."""
        if flag(request, "consistent"):
            await confirm(self._instance)
        match request.query.get("view"):
            case None:
                return None
            case "cluster":
                return await self._ask_view(upstream)
            case other:
                raise ApiProblem(
                    "bad-request", f'"{other}" is not a valid value for ?view', "use ?view=cluster"
                )

    def _versioned(self, plain: Any, revision: int) -> web.Response:
        text = orjson.dumps(plain).decode()
        return respond_text(text, 200, self._versions(revision))

    def _versions(self, revision: int) -> dict[str, str]:
        return {"ETag": f'"{revision}"', "X_Revision": str(self._instance.routed_revision())}

    def _of_traffic(self, group: GroupStanding, reading: Reading) -> dict[str, Any]:
        return {"traffic": self._traffic(reading), "alarms": self._alarms.to_plain(group, reading)}

    def _traffic(self, reading: Reading) -> dict[str, Any]:
        by_code = reading.by("lb_requests_total", "code")
        blocks = self._instance.store.registry.blocks.values()
        return {
            "requests": int(sum(by_code.values())),
            "errors": int(sum(count for (code,), count in by_code.items() if code[:1] == "5")),
            "connections": int(reading.total("lb_connections")),
            "latency_ms": self._recent.of_requests(reading),
            "clients_blocked": sum(each.until > wall_time() for each in blocks),
            **self._recent.troubles(reading),
        }


def last_changes(changes: Sequence[Mapping[str, Any]], now: float) -> list[Mapping[str, Any]]:
    """
    Return the latest config change, backend change and other change, newest first.

    Reporting one of each keeps a later minor change from hiding an important one.
    """
    found: dict[str, Mapping[str, Any]] = {}
    for each in reversed(changes):
        kind = each["kind"]
        if kind in CONFIG_KINDS:
            found.setdefault("config", each)
        elif each["at"] >= now - LATELY_S and kind not in UNTOLD_KINDS:
            found.setdefault("backend" if kind.endswith(("-backend", "-upstream")) else "", each)
    return list(found.values())


async def confirm(instance: Instance) -> None:
    """
    Wait until the local registry has every write committed before the call (a linearizable read).

    Raises:
        ApiProblem: `no-quorum`, if that is not confirmed within `CONFIRM_SECONDS_MAX`.
    """
    try:
        async with asyncio.timeout(CONFIRM_SECONDS_MAX):
            await instance.group.confirm()
    except TimeoutError:
        raise ApiProblem(
            "no-quorum",
            f"could not confirm within {CONFIRM_SECONDS_MAX:.0f} s that this instance is up to "
            "date",
            "omit ?consistent to read this instance's local copy, which may be stale",
        ) from None


# Lookups


def upstream_names(instance: Instance) -> list[str]:
    """Return all upstream names: the config's in order, then those only in the registry."""
    return list({**dict.fromkeys(instance.config.upstream), **dict.fromkeys(_registered(instance))})


def known_upstream(instance: Instance, name: str) -> str:
    """Return `name`, or raise a `not-found` problem if there is no such upstream."""
    if name not in instance.config.upstream and name not in _registered(instance):
        raise ApiProblem(
            "not-found",
            f'there is no upstream "{name}"',
            "list the upstreams with `lb upstream list`",
        )
    return name


def entry_of(instance: Instance, name: str) -> UpstreamEntry:
    """
    Return an upstream's registry entry, or one built from the config if it has none yet.

    A caller in a thread may pass an upstream that was just removed. Its entry has no backends.
    """
    entry = _registered(instance).get(name)
    if entry is not None:
        return entry
    nobody, configured = Changed(By(source="file"), 0, 0.0), instance.config.upstream.get(name)
    return UpstreamEntry(
        0,
        {
            said.key: BackendEntry(
                said.address, nobody, said.name, said.weight, backup=said.backup, source=Source.FILE
            )
            for said in (configured and configured.backends) or ()
        },
    )


def known_key(upstream: str, entry: UpstreamEntry, text: str) -> str:
    """Return the key of the backend with this name or address, or raise a `not-found` problem."""
    for key in (text, canonical_key(text)):
        if key in entry.backends:
            return key
    raise ApiProblem(
        "not-found",
        f'upstream "{upstream}" has no backend "{text}"',
        f"list its backends with `lb backend list {upstream}`",
    )


def canonical_key(text: str) -> str:
    """Return the canonical form of an address, or `text` unchanged if it is not an address."""
    try:
        return str(backend_address(text))
    except BadAddressError:
        return text


def _registered(instance: Instance) -> Mapping[str, UpstreamEntry]:
    return instance.store.registry.upstreams


# JSON representations


def standing_as_plain(instance: Instance, group: GroupStanding) -> dict[str, Any]:
    """Return the instance status, without traffic statistics."""
    standing = instance.standing()
    unready = instance.unready()
    return {
        "name": standing.name,
        "version": __version__,
        "pid": standing.pid,
        "compiled": is_compiled(),
        "uptime_s": round(max(0.0, wall_time() - standing.started), 1),
        "ready": not unready,
        "not_ready_reason": unready or None,
        "stopping": standing.stopping,
        "build": BUILD,
        "upgrade": standing.upgrade,
        "config": {
            "generation": standing.generation,
            "error": standing.error,
            "on_disk": standing.on_disk,
            "source": standing.source,
            "files": list(standing.files),
            "reloaded": standing.reloaded,
            "own_file_differs": standing.own_file_differs,
        },
        "workers": [
            {
                "slot": worker.slot,
                "pid": worker.pid,
                "up": worker.up,
                "edition": worker.edition,
                "restarts": worker.restarts,
            }
            for worker in standing.workers
        ],
        "cluster": {
            "id": group.id,
            "role": group.role,
            "leader": group.leader,
            "term": group.term,
            "revision": group.revision,
            "quorum": group.quorum,
            "state": public_name(group.state),
            "age_s": round(group.age_s, 3),
            "waiting_for": list(group.waiting_for),
            "detail": group.detail,
        },
        "elsewhere": group.wrong_elsewhere(standing.name),
        "forced": [
            {"upstream": upstream, "backend": key, "to": to}
            for upstream, keys in instance.forced().items()
            for key, to in keys.items()
        ],
        "certificates": list(standing.certificates),
        "splits": [
            {"route": route, "shares": dict(split.shares), "changed": whole_plain(split.changed)}
            for route, split in instance.store.registry.splits.items()
            if route in instance.config.route
        ],
    }


def upstream_as_plain(
    instance: Instance, recent: Recent, reading: Reading, name: str, entry: UpstreamEntry
) -> dict[str, Any]:
    """Return an upstream in the admin API's JSON format."""
    configured = instance.config.upstream.get(name)
    return {
        "name": name,
        "revision": entry.revision,
        "configured": configured is not None,
        "balance": None if configured is None else configured.balance,
        "panic": reading.total("lb_upstream_panic", upstream=name) > 0,
        "backends": [
            backend_as_plain(instance, recent, reading, name, backend)
            for backend in entry.backends.values()
        ],
        "leaving": list(leaving(reading, name, entry)),
    }


def backend_as_plain(
    instance: Instance, recent: Recent, reading: Reading, upstream: str, backend: BackendEntry
) -> dict[str, Any]:
    """Return a backend in the admin API's JSON format."""
    trouble = recent.troubled(reading).get((upstream, backend.key), "")
    seen = look_at(instance, upstream, backend, trouble)
    labels = {"upstream": upstream, "backend": backend.key}
    return {
        "address": backend.address,
        "name": backend.name,
        "weight": backend.weight,
        "state": backend.state.value,
        "until": backend.until,
        "backup": backend.backup,
        "ttl": backend.ttl,
        "suspect": backend.suspect,
        "source": backend.source.value,
        "labels": dict(backend.labels),
        "revision": backend.revision,
        "usable": seen.usable,
        "reason": seen.why,
        "health": seen.health,
        "ejected": seen.ejected,
        "forced": instance.forced().get(upstream, {}).get(backend.key),
        "last_check": seen.last,
        "in_flight": int(reading.total("lb_backend_requests_in_flight", **labels)),
        "requests": int(reading.total("lb_backend_requests_total", **labels)),
        "errors": int(
            reading.total("lb_backend_errors_total", **labels)
            + reading.total("lb_backend_requests_total", **labels, code="5xx")
        ),
        "latency_ms": recent.of_backend(reading, upstream, backend.key),
        "changed": _changed(backend),
        "endpoints": endpoints_as_plain(instance, upstream, backend.address),
    }


def _is_number(text: str) -> bool:
    return text.replace(".", "", 1).isdecimal() and len(text) <= DIGITS_MAX


def _changed(backend: BackendEntry) -> dict[str, Any] | None:
    if backend.revision == 0:
        return None  # The backend comes from the config file and is not in the registry yet.
    changed = backend.changed
    return whole_plain(changed)


def _of_upstream(views: Views, upstream: str) -> dict[str, Any]:
    """Narrow each member's view of all upstreams to one upstream."""
    shown = {}
    for member, said in views.items():
        upstreams = said.get("upstreams")
        shown[member] = (
            {"revision": said["revision"], "backends": upstreams.get(upstream, {})}
            if isinstance(upstreams, dict)
            else said
        )
    return shown


def _of_backend(views: Views, key: str) -> dict[str, Any]:
    """Narrow each member's view to one backend. `health` is None if the member lacks it."""
    shown = {}
    for member, said in views.items():
        backends = said.get("backends")
        if isinstance(backends, dict):
            of_it = backends.get(key) or {"health": None, "in_flight": 0}
            shown[member] = {"revision": said["revision"], **of_it}
        else:
            shown[member] = said
    return shown


def leaving(reading: Reading, upstream: str, entry: UpstreamEntry) -> Iterator[dict[str, Any]]:
    """Yield the backends that were removed from the registry but still have in-flight requests."""
    active = reading.within("lb_backend_requests_in_flight", "backend", upstream=upstream)
    for key, count in active.items():
        if count > 0 and key not in entry.backends:
            yield {"address": key, "in_flight": int(count)}


class PluginReads:
    """The handler for `/v1/plugins`. Plugin settings are shown only as part of the config."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance

    @Operation("GET", "/v1/plugins", Need.READ)
    async def get(self, request: web.Request) -> web.Response:
        """List the plugins in use, with their error and event counts."""
        return respond({"plugins": await beside(self._plugins, self._instance)})

    def _plugins(self, reading: Reading) -> list[dict[str, Any]]:
        config = self._instance.config
        errors = reading.by("lb_plugin_errors_total", "plugin")
        off = reading.by("lb_plugin_off", "plugin")
        events = reading.by("lb_plugin_events_total", "plugin", "event")
        uses: dict[str, list[dict[str, Any]]] = {}
        for place, use in uses_in(config.plugins, config.listener, config.route):
            path = [str(part) for part in place if isinstance(part, str)]
            where = ".".join(part for part in path if part not in ("plugins", "use")) or "all"
            uses.setdefault(use.use, []).append({"at": where, "on_error": use.on_error})
        items = []
        for known, code in config.plugins.code.items():
            kind, _, name = known.rpartition(":")
            items.append(
                {
                    "name": name,
                    "kind": kind or "plugin",
                    "from": code["file"],
                    "digest": code["digest"],
                    "uses": uses.get(name, []) if not kind else [],
                    "errors": int(errors.get((name,), 0)),
                    "off": int(off.get((name,), 0)),
                    "events": {
                        event: int(count)
                        for (plugin, event), count in events.items()
                        if plugin == name
                    },
                }
            )
        return items
