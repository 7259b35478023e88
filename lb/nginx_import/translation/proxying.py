"""Translates `proxy_pass` and `grpc_pass`: the backend, and the path and Host header that it gets."""

import re
from dataclasses import replace
from typing import Final

from lb.nginx_import.semantics.locations import split_location
from lb.nginx_import.semantics.processing import Processing, ServerRules
from lb.nginx_import.semantics.report import UntranslatableError
from lb.nginx_import.semantics.values import Value, Variable, join, leading_text, literal
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.drafts import Table
from lb.nginx_import.translation.forwarding import route_limits
from lb.nginx_import.translation.plans import Backend, Plan
from lb.nginx_import.translation.pools import translate_pool
from lb.nginx_import.translation.templates import replace_prefix, rewrite_plugin

_URL: Final = re.compile(r"(?:(https?|grpcs?)://)?(unix:[^:]+|[^/?@]+?):?([/?].*)?", re.IGNORECASE)
_CLIENT_HOST: Final = re.compile(r"\$(http_)?host(:[0-9]+|:\$(server|proxy)_port)?")
_UNCHANGED: Final[tuple[Value, ...]] = (
    (Variable("request_uri"),),
    (Variable("uri"), Variable("is_args"), Variable("args")),
)


def translate_proxy(rules: ServerRules, state: Processing, directive: Directive, plan: Plan) -> Plan:
    """Return `plan` with the upstream of `directive`, and the changes to the path."""
    value = state.variables.value(directive.args[0])
    url = _URL.fullmatch(leading_text(value))
    rest = value[1:]
    starts_with_path = not rest or rest[0] in (Variable("request_uri"), Variable("uri"))
    if url is None or not (url[3] or starts_with_path):
        raise UntranslatableError(directive, "the backend depends on the request")
    if (url[3] or "").startswith("//") and not url[1]:  # The scheme has been taken for the host.
        reason = "the backend depends on the request" if rest else "nginx does not accept this URL"
        raise UntranslatableError(directive, reason)
    address, has_tls = url[2], (url[1] or "").lower().endswith("s")
    pool = translate_pool(
        address, rules.context.upstreams.get(address.lower()), rules.report, has_tls=has_tls
    )
    if has_tls:
        rules.report.changed(directive, "Accord verifies the backend's certificate; see the upstream's tls")
    if directive.name == "grpc_pass":
        pool.settings["protocol"] = "h2"
    if rules.report.setting(state.scope, "underscores_in_headers") == "on":
        pool.settings["underscores_in_headers"] = True
    uri = join((url[3] or "", *rest))
    rewrites = plan.rewrites
    if "$" in directive.args[0]:
        rewrites = _replace_uri(state, directive, uri, rewrites)
    elif uri:
        rewrites += tuple(_replace_location(rules, state, directive, leading_text(uri)))
    backend = Backend(pool, route_limits(state.scope, directive, rules.report))
    host = _fixed_host(rules, state, directive, address)
    if host in ("backend", "preserve"):  # These are keywords in host_header.
        backend = backend._replace(host=host)
    elif host:
        pool.settings["host_header"] = "backend" if pool.settings["backends"] == [host] else host
    return replace(plan, backend=backend, rewrites=rewrites)


def _replace_uri(
    state: Processing, directive: Directive, uri: Value, rewrites: tuple[Table, ...]
) -> tuple[Table, ...]:
    """With a variable in `proxy_pass`, its URI replaces the whole path and query."""
    if uri == _UNCHANGED[0]:
        return ()
    if not uri or uri == _UNCHANGED[1]:
        return rewrites
    return (*rewrites, rewrite_plugin(directive, uri, state.variables, len(state.changes)))


def _replace_location(rules: ServerRules, state: Processing, directive: Directive, uri: str) -> list[Table]:
    """Without a variable, the URI replaces the location's prefix, unless `rewrite ... break` has run."""
    modifier, prefix = split_location(state.location)
    if modifier.startswith("~") or prefix.startswith("@") or directive.parent is not state.location:
        raise UntranslatableError(directive, "nginx does not accept a URI here")
    last = state.changes[-1].directive if state.changes else None
    if uri == prefix or (last and last.args[2:] == ("break",) and state.location in last.scopes()):
        return []
    plugin = replace_prefix(prefix, uri)
    redirects = state.scope.inherited("proxy_redirect")
    if "match" not in plugin and all(each.args == ("default",) for each in redirects):
        rules.report.handled.update(redirects)
        plugin["redirects"] = True
    return [plugin]


def _fixed_host(rules: ServerRules, state: Processing, directive: Directive, address: str) -> str:
    """Return the Host header for the backend, or "" if that is the client's."""
    host = "localhost" if address.startswith("unix:") else re.sub(":(80|443)$", "", address)
    for header in state.scope.inherited(directive.name.replace("pass", "set_header")):
        if header.args[0].lower() != "host" or header.args[1] == "$proxy_host":
            continue
        text = literal(state.variables.loose_value(header.args[1]))
        if not text or text == "_":
            if not _CLIENT_HOST.fullmatch(header.args[1]):
                rules.report.changed(header, "the backend gets the client's Host header")
            return ""
        host = text
    return host
