"""Translates the directives that set, add and hide headers."""

import re
from dataclasses import replace
from typing import Final

from lb.nginx_import.semantics.processing import Processing
from lb.nginx_import.semantics.report import ImportReport, UntranslatableError
from lb.nginx_import.semantics.values import Capture, Variable
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.header_rules import HeaderRules, ResponseHeader, Statuses
from lb.nginx_import.translation.quantities import seconds_of
from lb.nginx_import.translation.templates import fill

# Accord sets these itself. The values are nginx's usual ways to get the same result.
OWN_REQUEST_HEADERS: Final = {
    "connection": r".*",
    "upgrade": r".*",  # `upgrade_protocols` deals with it.
    "content-length": r".*",
    "transfer-encoding": r".*",
    "x-real-ip": r"\$remote_addr",
    "x-forwarded-for": r"\$(remote_addr|proxy_add_x_forwarded_for)",
    "x-forwarded-proto": r"\$scheme",
    "x-forwarded-host": r"\$(host|http_host|server_name)(:\$server_port)?",
    "x-request-id": r"\$request_id",
}
_FRAMING: Final = ("content-length", "connection", "transfer-encoding", "keep-alive", "upgrade", "alt-svc")
_PLACEHOLDERS: Final = {
    "scheme": "{scheme}",
    "host": "{host}",
    "http_host": "{host}",
    "remote_addr": "{client}",
    "request_id": "{id}",
    "server_protocol": "{protocol}",
}
_REQUEST_PLACEHOLDERS: Final = {"request_uri": "{target}", "args": "{query}"}
_TEN_YEARS_S: Final = 315_360_000


def cache_control(state: Processing, report: ImportReport) -> str:
    """Return the Cache-Control header that `expires` sets, or ""."""
    text = report.setting(state.scope, "expires", "off")
    seconds = _TEN_YEARS_S if text == "max" else seconds_of(text.removeprefix("+"))
    if text == "epoch" or text.startswith("-"):
        return "no-cache"
    if seconds is None and text != "off":
        report.lost(state.scope.inherited("expires")[-1], "only a fixed duration is translated")
    return "" if seconds is None else f"max-age={seconds:.0f}"


def identity_headers(state: Processing, report: ImportReport) -> list[str]:
    """Return the headers that go from the response of `auth_request` to the backend, under the same name."""
    sources = {each.args[0]: each for each in state.scope.inherited("auth_request_set")}
    names: list[str] = []
    for header in state.scope.inherited("proxy_set_header"):
        source = sources.get(header.args[1])
        if source and source.args[1] == "$upstream_http_" + header.args[0].lower().replace("-", "_"):
            report.handled.add(source)
            names.append(header.args[0])
    return names


def request_rules(state: Processing, report: ImportReport, directive_name: str) -> dict[str, str]:
    """Return the headers for the backend. `Host` is a setting of the upstream instead."""
    rules: dict[str, str] = {}
    copied = identity_headers(state, report) if state.scope.inherited("auth_request") else []
    copied += [user_header(state, directive_name)]
    for header in report.take(state.scope, directive_name):
        name, text = header.args
        if name.lower() in OWN_REQUEST_HEADERS:
            if not re.fullmatch(OWN_REQUEST_HEADERS[name.lower()], text):
                report.changed(header, "Accord sets this header itself; behind a proxy, set trusted_proxies")
        elif name.lower() != "host" and text.lower() != "$http_" + name.lower().replace("-", "_"):
            # Without a value, the header is removed, because the backend may trust it.
            value = "" if name in copied else _header_value(header, state, report)
            rules[name] = value or rules.get(name, "")
    return rules


def user_header(state: Processing, directive_name: str) -> str:
    """Return the header in which the backend gets the user name that `auth_basic` has checked, or ""."""
    has_login = any(each.args != ("off",) for each in state.scope.inherited("auth_basic"))
    headers = state.scope.inherited(directive_name) if has_login else ()
    return next((each.args[0] for each in headers if each.args[1] == "$remote_user"), "")


def upgrade_protocols(state: Processing, report: ImportReport) -> list[str]:
    """Return the route's `upgrade` list, or an empty one if the default will have to do."""
    for header in state.scope.inherited("proxy_set_header"):
        name, text = (each.lower() for each in header.args)
        if name != "upgrade" or text == "websocket":
            continue
        if re.fullmatch(r"[\w.-]+(/[\w.-]+)?", text) and text != "h2c":
            return [text]
        report.changed(header, "Accord passes on WebSockets; list the protocols to pass on in upgrade")
    return []


def _added_headers(block: Directive, report: ImportReport) -> list[Directive]:
    """Return the `add_header` directives that apply in a block."""
    own, mode = block.find("add_header"), report.setting(block, "add_header_inherit", "on")
    report.handled.update(own)
    inherits = mode == "merge" or (mode == "on" and not own)
    return own + _added_headers(block.parent, report) if inherits and block.parent else own


def response_rules(state: Processing, report: ImportReport) -> HeaderRules:
    """Return the headers that a block adds to its responses, and those of a backend that it hides."""
    added: list[ResponseHeader] = []
    for header in _added_headers(state.scope, report):
        name = header.args[0].lower()
        if name in _FRAMING:
            report.changed(header, "Accord sets this header itself, where it applies")
        elif name == "set-cookie" and any(each.name.lower() == name for each in added):
            report.lost(header, "the headers plugin adds only one cookie")
        elif value := _header_value(header, state, report):
            if name == "content-type":
                added = [each for each in added if each.name.lower() != name]
            statuses = Statuses.ALL if header.args[2:] == ("always",) else Statuses.SUCCESSFUL
            added.append(ResponseHeader(header.args[0], value, statuses, replaces=name == "content-type"))
    hidden = [
        each.args[0]
        for name in ("proxy_hide_header", "fastcgi_hide_header", "grpc_hide_header")
        for each in report.take(state.scope, name)
    ]
    return HeaderRules(hidden=tuple(dict.fromkeys(hidden)), response=tuple(added))


def with_expiry(headers: HeaderRules, state: Processing, report: ImportReport) -> HeaderRules:
    """Add the header of `expires`, for responses that are not files."""
    value = cache_control(state, report)
    expiry = [ResponseHeader("Cache-Control", value, replaces=True)] if value else []
    return replace(headers, response=(*expiry, *headers.response))


def compresses(state: Processing, report: ImportReport) -> bool:
    """Whether a block compresses its responses."""
    return report.setting(state.scope, "gzip") == "on"


def _header_value(header: Directive, state: Processing, report: ImportReport) -> str:
    if re.search(r"(?<!\$)\{[\w:.-]*\}", header.args[1]):
        report.lost(header, "Accord would read its braces as a placeholder, so the header is not sent")
        return ""
    value = state.variables.loose_value(header.args[1])
    value = tuple(Variable(str(each.number)) if isinstance(each, Capture) else each for each in value)
    placeholders = _PLACEHOLDERS
    if header.name != "add_header":  # A response that reflects the request could leak or poison a cache.
        copied = [each.name for each in value if isinstance(each, Variable) and each.name.startswith("http_")]
        placeholders = {name: f"{{header:{name[5:].replace('_', '-')}}}" for name in copied}
        placeholders |= _PLACEHOLDERS | _REQUEST_PLACEHOLDERS
    try:
        return " ".join(fill(header, value, state.variables, placeholders).split())
    except UntranslatableError as error:
        report.lost(header, f"{error.reason}, so the header is not sent")
        return ""
