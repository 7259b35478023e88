"""Translates `proxy_pass` and `grpc_pass`: the backend, and the path and Host header that it gets."""

import re
from dataclasses import replace
from typing import Final

from lb.nginx_import.semantics.expressions import group_starts_with_slash
from lb.nginx_import.semantics.locations import split_location
from lb.nginx_import.semantics.processing import Processing, ServerRules
from lb.nginx_import.semantics.report import ImportReport, UntranslatableError
from lb.nginx_import.semantics.values import (
    Capture,
    Part,
    Value,
    Variable,
    join,
    leading_text,
    literal,
    split_query,
)
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.backend_tls import backend_tls
from lb.nginx_import.translation.drafts import PoolDraft, Table, without_empty
from lb.nginx_import.translation.forwarding import Forwarding
from lb.nginx_import.translation.header_rules import HeaderRules
from lb.nginx_import.translation.headers import request_rules, upgrade_protocols, user_header
from lb.nginx_import.translation.plans import Plan
from lb.nginx_import.translation.pools import report_resolver, translate_pool
from lb.nginx_import.translation.templates import replace_prefix, rewrite_plugin

_URL: Final = re.compile(r"(?:(https?|grpcs?)://)?(unix:[^:]+|[^/?@]+?):?([/?].*)?", re.IGNORECASE)
_OWN_PATH: Final = "the backend's redirects keep its own path"
_CLIENT_HOST: Final = re.compile(r"\$(http_)?host(:[0-9]+|:\$(server|proxy)_port)?")
_USUAL_REDIRECTS: Final = (("default",), ("http://", "$scheme://"), ("http://", "https://"))
_UNCHANGED: Final[tuple[Value, ...]] = (
    (Variable("request_uri"),),
    (Variable("uri"), Variable("is_args"), Variable("args")),
)


def translate_proxy(rules: ServerRules, state: Processing, directive: Directive, plan: Plan) -> Plan:
    """Return `plan` with the upstream of `directive`, and the changes to the path."""
    value = state.variables.value(directive.args[0])
    url = _URL.fullmatch(leading_text(value))
    rest = value[1:]
    if url is None or not (url[3] or not rest or _is_path(rest[0])):
        raise UntranslatableError(directive, "the backend depends on the request")
    if (url[3] or "").startswith("//") and not url[1]:  # The scheme has been taken for the host.
        reason = "the backend depends on the request" if rest else "nginx does not accept this URL"
        raise UntranslatableError(directive, reason)
    address, report = url[2], rules.report
    forwarding = Forwarding(state.scope, directive, report)
    pool = _pool(rules, forwarding, directive, address, has_tls=(url[1] or "").lower().endswith("s"))
    if report.setting(state.scope, "underscores_in_headers") == "on":
        pool.settings["underscores_in_headers"] = True
    host = _fixed_host(rules, state, directive, address)
    is_keyword = host in ("backend", "preserve")  # In host_header.
    if host and not is_keyword:
        pool.settings["host_header"] = "backend" if pool.settings["backends"] == [host] else host
    has_other_host = host not in ("", _proxy_host(address))
    corrects_redirects = _corrects_redirects(state, directive, report, has_other_host=has_other_host)
    uri, rewrites = join((url[3] or "", *rest)), plan.rewrites
    if "$" in directive.args[0]:
        rewrites = _replace_uri(state, directive, uri, rewrites)
        if split_query(uri)[1] == (Variable("args"),) and Variable("is_args") not in uri:
            report.changed(directive, "if the query is empty, the backend gets no question mark")
        report_resolver(state.scope, "" if pool.name else address, report)
    elif plugin := _replace_location(state, directive, leading_text(uri)):
        # nginx leaves the path of a redirect that a backend builds from the client's host as it is.
        is_reversed = "match" not in plugin and bool(host or state.scope.inherited("proxy_redirect"))
        if corrects_redirects and not is_reversed:
            report.changed(directive, _OWN_PATH)
        rewrites += (plugin | without_empty({"redirects": corrects_redirects and is_reversed}),)
    elif uri and state.has_left_location and corrects_redirects:
        report.changed(directive, _OWN_PATH)
    backend, setter = forwarding.backend(pool), f"{forwarding.module}_set_header"
    backend = backend._replace(
        limits=backend.limits | without_empty({"upgrade": upgrade_protocols(state, report)}),
        host=host if is_keyword else "",
        corrects_redirects=corrects_redirects,
        gets_request_uri=uri == _UNCHANGED[0],
        user_header=user_header(state, setter),
    )
    headers = HeaderRules(request_rules(state, report, setter))
    return replace(plan, backend=backend, rewrites=rewrites, headers=headers)


def _is_path(part: Part) -> bool:
    """Whether a value starts with a slash, so that a client cannot extend the backend's name with it."""
    if isinstance(part, Capture):
        return group_starts_with_slash(part.pattern, part.number)
    return part in (Variable("request_uri"), Variable("uri"))


def _pool(
    rules: ServerRules, forwarding: Forwarding, directive: Directive, address: str, *, has_tls: bool
) -> PoolDraft:
    block = rules.context.upstreams.get(address.lower())
    pool = translate_pool(address, block, rules.report, has_tls=has_tls)
    version = forwarding.take("http_version")
    if directive.name == "grpc_pass" or (version and version.args[0] == "2"):
        pool.settings["protocol"] = "h2"
    elif version and version.args[0] != "1.1":
        rules.report.changed(version, "the backend gets HTTP/1.1")
    if has_tls and (tls := backend_tls(forwarding, directive, pool.name, rules.context.config.directory)):
        pool.settings["tls"] = pool.settings.get("tls", {}) | tls
    return pool


def _corrects_redirects(
    state: Processing, directive: Directive, report: ImportReport, *, has_other_host: bool
) -> bool:
    """By default, nginx replaces the URL of `proxy_pass` in a redirect, unless that URL has a variable."""
    if directive.name != "proxy_pass":
        return False
    redirects = report.take(state.scope, "proxy_redirect")
    if any(each.args == ("off",) for each in redirects):
        return False
    for each in redirects:
        if each.args not in _USUAL_REDIRECTS:
            report.changed(each, "Accord corrects only the backend's address, the prefix and the scheme")
    # A block inherits the default correction of the location around it.
    fixed = [x for each in state.scope.scopes() for x in each.find("proxy_pass") if "$" not in x.args[0]]
    if redirects or ("$" in directive.args[0] and not fixed):
        return bool(redirects)
    if any(each is not directive and each.args[0].count("/") > 2 for each in fixed):
        report.changed(directive, _OWN_PATH)
    if has_other_host:  # Accord would also replace that name, which is often the site's canonical one.
        report.changed(directive, "a redirect to the backend's own address is not corrected")
    return not has_other_host


def _proxy_host(address: str) -> str:
    """Return the Host header that nginx sends by default."""
    return "localhost" if address.startswith("unix:") else re.sub(":(80|443)$", "", address)


def _replace_uri(
    state: Processing, directive: Directive, uri: Value, rewrites: tuple[Table, ...]
) -> tuple[Table, ...]:
    """With a variable in `proxy_pass`, its URI replaces the whole path and query."""
    if uri == _UNCHANGED[0]:
        return ()
    if not uri or uri == _UNCHANGED[1]:
        return rewrites
    return (*rewrites, rewrite_plugin(directive, uri, state.variables, len(state.changes)))


def _replace_location(state: Processing, directive: Directive, uri: str) -> Table | None:
    """Without a variable, the URI replaces the location's prefix, unless `rewrite ... break` has run."""
    if not uri:
        return None
    modifier, prefix = split_location(state.location)
    if modifier.startswith("~") or prefix.startswith("@") or directive.parent is not state.location:
        raise UntranslatableError(directive, "nginx does not accept a URI here")
    return None if uri == prefix or state.has_left_location else replace_prefix(prefix, uri)


def _fixed_host(rules: ServerRules, state: Processing, directive: Directive, address: str) -> str:
    """Return the Host header for the backend, or "" if that is the client's."""
    host = _proxy_host(address)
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
