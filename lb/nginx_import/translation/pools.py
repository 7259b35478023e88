"""Translates the address in `proxy_pass` and its relatives, and `upstream` blocks."""

import re
from typing import Final

from lb.config.sections.upstreams import Keepalive
from lb.nginx_import.semantics.directives import is_needless
from lb.nginx_import.semantics.report import ImportReport, UntranslatableError
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.drafts import PoolDraft, Table, without_empty
from lb.nginx_import.translation.quantities import count_of, duration_text, seconds_of

_OPTIONS_OF_BACKEND: Final = ("weight", "backup", "down", "drain", "service")
_HASH_KEY: Final = re.compile(r"\$(http|cookie|arg)_(\w+)")
_HASH_SOURCES: Final = {"http": "header", "cookie": "cookie", "arg": "query"}


def translate_pool(
    address: str, block: Directive | None, report: ImportReport, *, has_tls: bool = False
) -> PoolDraft:
    """Return the upstream for one address, or for the `upstream` block that the address names."""
    if block is None:
        return PoolDraft("", {"backends": [_backend_address(address, has_tls=has_tls)]})
    settings: Table = {"backends": []}
    for directive in block.children:
        report.handled.add(directive)
        if directive.name == "server":
            settings["backends"].append(_backend(directive, settings, report, has_tls=has_tls))
        else:
            settings |= _pool_settings(directive, report)
    if not settings["backends"]:
        raise UntranslatableError(block, "it lists no server")
    if len(settings["backends"]) > 1:
        report.changed(block, "its retries and ejections follow Accord's defaults, unless a key sets them")
    return PoolDraft(block.args[0], settings)


def _pool_settings(directive: Directive, report: ImportReport) -> Table:
    """Return the settings for a directive of an `upstream` block, other than `server`."""
    match directive.name:
        case "least_conn":
            return {"balance": "least_requests"}
        case "random":
            return {"balance": "two_choices" if directive.args else "random"}
        case "ip_hash" | "hash" | "sticky":
            return {"balance": "hash", "hash_by": _hash_key(directive, report)}
        case "keepalive" | "keepalive_timeout" | "keepalive_requests":
            return without_empty({"keepalive": _keepalive(directive)})
        case _:
            if not is_needless(directive):
                report.lost(directive, "Accord's upstreams have no such setting")
            return {}


def _backend_address(address: str, *, has_tls: bool) -> str:
    if not re.search(r":[0-9]+$|^unix:", address):
        address += ":443" if has_tls else ":80"
    return ("https://" if has_tls else "") + re.sub(r"^0\.0\.0\.0:", "127.0.0.1:", address)


def _backend(server: Directive, settings: Table, report: ImportReport, *, has_tls: bool) -> Table | str:
    options = dict(each.partition("=")[::2] for each in server.args[1:])
    address = _backend_address(server.args[0], has_tls=has_tls)
    if service := options.get("service"):
        address = f"srv://{service if '.' in service else f'_{service}._tcp'}.{server.args[0]}"
        settings |= {"tls": {"discovered": True}} if has_tls else {}
    for name, value in options.items():
        if name not in _OPTIONS_OF_BACKEND:
            _add_pool_option(server, name, value, settings, report)
    weight = 0 if "down" in options or "drain" in options else count_of(options.get("weight", ""))
    backend: Table = {"address": address}
    if weight not in (None, 1):
        backend["weight"] = weight
    if "backup" in options:
        backend["backup"] = True
    return backend if len(backend) > 1 else address


def _add_pool_option(server: Directive, name: str, value: str, settings: Table, report: ImportReport) -> None:
    if name == "max_conns" and (limit := count_of(value)) is not None:
        _share(server, name, settings, {"limits": {"requests_per_backend": limit}} if limit else {}, report)
    elif name == "slow_start" and (seconds := seconds_of(value)) is not None:
        _share(server, name, settings, {"slow_start": duration_text(seconds)} if seconds else {}, report)
    elif name in ("max_fails", "fail_timeout"):
        report.changed(server, "Accord has its own rules for failing backends; see outlier")
    elif name == "resolve":
        report_resolver(server, server.args[0], report)
    else:
        report.changed(server, f"its parameter {name} has no translation")


def _share(server: Directive, option: str, settings: Table, own: Table, report: ImportReport) -> None:
    """Add the settings for a server's option, which Accord has only for a whole upstream."""
    settings |= own
    written = next(each for each in server.args if each.startswith(f"{option}="))
    siblings = server.parent.find("server") if server.parent else []
    if own and any(written not in each.args for each in siblings):
        report.changed(server, f"{option} applies to all backends of the upstream")


def report_resolver(scope: Directive, address: str, report: ImportReport) -> None:
    """List the `resolver` that nginx queries for an address at run time."""
    if re.match(r"(?!unix:)[\w.-]*[a-zA-Z]", address):
        for resolver in scope.inherited("resolver"):
            report.changed(resolver, "Accord asks the system's DNS servers, unless you set instance.resolver")


def _keepalive(directive: Directive) -> Table:
    """Return the settings that keep Accord from reusing connections for longer than nginx does."""
    text = directive.args[0] if directive.args else ""
    seconds = seconds_of(text) if directive.name == "keepalive_timeout" else None
    if text == "0" or seconds == 0 or (directive.name, text) == ("keepalive_requests", "1"):
        return {"idle_max": 0}
    return {"idle_timeout": duration_text(seconds)} if seconds and seconds < Keepalive().idle_timeout else {}


def _hash_key(directive: Directive, report: ImportReport) -> str:
    key = directive.args[0] if directive.name == "hash" else "$remote_addr"
    if named := _HASH_KEY.fullmatch(key):
        name = named[2].replace("_", "-") if named[1] == "http" else named[2]
        hash_by = f"{_HASH_SOURCES[named[1]]}:{name}"
    else:
        hash_by = "path" if "uri" in key else "client_ip"
    advice = "; for a cookie, add the sticky plugin" if directive.name == "sticky" else ""
    report.changed(directive, f"Accord hashes by {hash_by}, and clients move to another backend once{advice}")
    return hash_by
