"""Translates the address in `proxy_pass` and its relatives, and `upstream` blocks."""

import re
from typing import Final

from lb.nginx_import.semantics.directives import is_needless
from lb.nginx_import.semantics.report import ImportReport, UntranslatableError
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.drafts import PoolDraft, Table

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
        elif directive.name == "least_conn":
            settings["balance"] = "least_requests"
        elif directive.name == "random":
            settings["balance"] = "two_choices" if directive.args else "random"
        elif directive.name in ("ip_hash", "hash", "sticky"):
            settings |= {"balance": "hash", "hash_by": _hash_key(directive, report)}
        elif not is_needless(directive):
            report.lost(directive, "Accord's upstreams have no such setting")
    if not settings["backends"]:
        raise UntranslatableError(block, "it lists no server")
    return PoolDraft(block.args[0], settings)


def _backend_address(address: str, *, has_tls: bool) -> str:
    if not re.search(r":[0-9]+$|^unix:", address):
        address += ":443" if has_tls else ":80"
    return ("https://" if has_tls else "") + re.sub(r"^0\.0\.0\.0:", "127.0.0.1:", address)


def _backend(server: Directive, settings: Table, report: ImportReport, *, has_tls: bool) -> Table | str:
    address = _backend_address(server.args[0], has_tls=has_tls)
    options = dict(each.partition("=")[::2] for each in server.args[1:])
    backend: Table = {"address": address}
    if re.fullmatch("[0-9]{1,9}", weight := options.pop("weight", "1")) and weight != "1":
        backend["weight"] = int(weight)
    if options.pop("down", None) is not None:
        backend["weight"] = 0
    if options.pop("backup", None) is not None:
        backend["backup"] = True
    if re.fullmatch("[1-9][0-9]{0,8}", limit := options.pop("max_conns", "")):
        settings["limits"] = {"requests_per_backend": int(limit)}
        report.changed(server, "max_conns applies to all backends of the upstream")
    if options.keys() - {"resolve"}:
        report.changed(server, "Accord has its own rules for failing backends; see outlier")
    return backend if len(backend) > 1 else address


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
