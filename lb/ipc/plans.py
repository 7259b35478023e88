"""
The part of a config that workers act on: every unit resolved, every certificate by its digest.

Not here: backends, which are the registry's (`lb.ipc.edition`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

import orjson

from lb import model
from lb.http1.file_names import name_below
from lb.model import WorkerConfig

if TYPE_CHECKING:
    from lb.config import schema
    from lb.registry import Split


# In place of a digest: authorities that are to accept nobody.
UNREADABLE: Final = "unreadable"

_PLAIN: Final = frozenset({str, int, float, bool, type(None)})


@dataclass(frozen=True, slots=True)
class Certificates:
    """
    What the files hold that a config names: `pairs` by certificate and key, `bundles` by name.

    `parts` holds the PEM of each, by the name of its part. No key is anywhere else. What could
    not be read at a start is in none of them. `thumbprint` is that of the account by which
    certificates are ordered. `out_of_date`: pairs that have expired, or are not valid yet.
    """

    pairs: Mapping[tuple[str, str], model.CertificateRef] = field(default_factory=dict)
    bundles: Mapping[str, str] = field(default_factory=dict)
    parts: Mapping[str, bytes] = field(default_factory=dict, repr=False)
    thumbprint: str = ""
    out_of_date: frozenset[tuple[str, ...]] = frozenset()

    def authorities(self, name: str | None) -> str:
        """Return the digest of a file's authorities; "" where none is named."""
        return self.bundles.get(name, UNREADABLE) if name else ""


NO_CERTIFICATES = Certificates()


def plan(
    config: schema.Config,
    node: str,
    via: str,
    certificates: Certificates = NO_CERTIFICATES,
    instances: int = 1,
    splits: Mapping[str, Split] | None = None,
    isolated: bool = False,
) -> WorkerConfig:
    """The part of a config that workers act on; `splits` are those that were set live."""
    return WorkerConfig(
        node=node,
        via=via,
        listeners=tuple(
            _plan_listener(name, each, certificates) for name, each in config.listener.items()
        ),
        routes=tuple(
            _share_out(
                _plan_route(name, each, path, config.node),
                (splits or {}).get(name),
                config,
            )
            for name, each in config.route.items()
            for path in each.paths()  # Workers know one of the name for each of its paths.
        ),
        upstreams=tuple(
            _plan_upstream(name, each, certificates) for name, each in config.upstream.items()
        ),
        access_log=_to_model(config.access_log),
        plugins=_plan_uses("plugins", config.plugins.use),
        code=tuple(_plan_code(name, each) for name, each in config.plugins.code.items()),
        instances=instances,
        acme_hosts=tuple(ordered_names(config)),
        acme_thumbprint=certificates.thumbprint,
        isolated=isolated,
        private=tuple(config.node.private),
        public_only=tuple(config.plugins.public_only),
        cache_memory=config.cache.memory
        if any(each.cache for each in config.route.values())
        else 0,
    )


def ordered_names(config: schema.Config) -> dict[str, tuple[str, str]]:
    """Name all whose certificates are ordered, each with where that is kept, and its key."""
    pairs = (pair for listener in config.listener.values() for pair in listener.tls if pair.acme)
    return dict(chain.from_iterable(zip(each.acme, each.files(), strict=True) for each in pairs))


def sources_of(config: schema.Config) -> dict[str, bytes]:
    """Error pages and plugins' code, by digest; that of installed packages is on the disk."""
    code = config.plugins.code.values()
    found = {each["digest"]: each["source"].encode() for each in code if "source" in each}
    for listener in config.listener.values():
        found |= {page["digest"]: page["text"].encode() for page in listener.pages.values()}
    return found


def _plan_uses(place: str, uses: Iterable[schema.Use]) -> tuple[model.PluginUse, ...]:
    """`place` and a plugin's name tell uses apart; the second of a name has a number as well."""
    found = []
    seen: Counter[str] = Counter()
    for use in uses:
        seen[use.use] += 1
        again = f"#{seen[use.use]}" if seen[use.use] > 1 else ""
        settings = orjson.dumps(use.values or {}).decode()
        found.append(model.PluginUse(use.use, f"{place}{again}", use.on_error, settings))
    return tuple(found)


def _plan_code(name: str, code: Mapping[str, str]) -> model.PluginCode:
    stem, entry = code.get("stem", ""), code.get("entry", "")
    return model.PluginCode(name, code["digest"], code["file"], stem, entry)


def _to_model(section: Any, **own: Any) -> Any:
    """
    Make of a section what workers know it as: the class of its name in `lb.model`.

    Fields have the names of the section's keys; `own` are those that say something else.
    """
    kind = getattr(model, type(section).__name__)
    for name in kind.__slots__:
        if name not in own:
            value = getattr(section, name)
            if type(value) not in _PLAIN:
                value = tuple(value) if isinstance(value, list) else _to_model(value)
            own[name] = value
    return kind(**own)


def _plan_listener(
    name: str, listener: schema.Listener, certificates: Certificates
) -> model.Listener:
    planned: model.Listener = _to_model(
        listener,
        name=name,
        addresses=tuple(listener.address),
        tls=_plan_tls(listener, certificates),
        plugins=_plan_uses(f"listener.{name}", listener.plugins),
        error_pages=tuple((int(code), page["digest"]) for code, page in listener.pages.items()),
    )
    return planned


def _plan_tls(listener: schema.Listener, certificates: Certificates) -> model.ListenerTls | None:
    if not listener.tls:
        return None
    pairs, bad = certificates.pairs, certificates.out_of_date
    shown = [files for each in listener.tls for files in each.files() if files in pairs]
    # Clients refuse these: where another is for the same names, that is shown.
    covered = {name for files in shown if files not in bad for name in pairs[files].names}
    shown = [
        files for files in shown if files not in bad or not covered.issuperset(pairs[files].names)
    ]
    return model.ListenerTls(
        certificates=tuple(pairs[pair] for pair in shown),
        minimum=listener.tls_min,
        client_auth=listener.client_auth,
        client_ca=certificates.authorities(listener.client_ca),
    )


def _plan_files(route: schema.Route, node: schema.Node) -> model.Files | None:
    if route.files is None:
        return None
    return model.Files(
        route.files,
        (name_below(route.fallback.encode(), "") or "") if route.fallback else "",
        route.cache_control or "",
        tuple(route.types.items()),
        route.external_symlinks,
        node.public_files,
        node.served_directories.get(route.files, ""),
    )


def _plan_route(name: str, route: schema.Route, path: str | None, node: schema.Node) -> model.Route:
    target = route.upstream
    planned: model.Route = _to_model(
        route,
        name=name,
        path=path,
        **route.conditions(),
        upstream=target if isinstance(target, str) else None,
        split=tuple(target.items()) if isinstance(target, dict) else (),
        upgrade=tuple(token.lower() for token in route.upgrade),
        plugins=_plan_uses(f"route.{name}", route.plugins),
        files=_plan_files(route, node),
    )
    return planned


def _share_out(route: model.Route, split: Split | None, config: schema.Config) -> model.Route:
    """Put a live split in the place of the file's, unless it names what this config lacks."""
    if split is None or route.respond or not all(n in config.upstream for n, _ in split.shares):
        return route
    return replace(route, upstream=None, split=split.shares)


def is_checked(health: schema.Health | None) -> bool:
    """Whether a check is made at all: it takes a path, or `type = "tcp"`."""
    return health is not None and health.active


def outlier_of(upstream: schema.Upstream) -> model.Outlier:
    """By what rule an upstream's endpoints are ejected."""
    rule: model.Outlier = _to_model(upstream.outlier)
    return rule


def _plan_upstream(
    name: str, upstream: schema.Upstream, certificates: Certificates
) -> model.Upstream:
    tls, buffer = upstream.tls, upstream.buffer
    pair = certificates.pairs.get((tls.cert, tls.key))
    planned: model.Upstream = _to_model(
        upstream,
        name=name,
        checked=is_checked(upstream.health),
        buffer=_to_model(buffer) if buffer.request or buffer.response else None,
        tls=model.UpstreamTls(
            verify=tls.verify,
            name=tls.server_name,
            ca=certificates.authorities(tls.ca),
            certificate="" if pair is None else pair.digest,
        ),
    )
    return planned
