"""Translates the directives that set, add and hide headers."""

import re
from typing import Final

from lb.nginx_import.semantics.processing import Processing
from lb.nginx_import.semantics.report import ImportReport, UntranslatableError
from lb.nginx_import.semantics.values import Capture, Variable
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.drafts import Table
from lb.nginx_import.translation.templates import fill

# Accord sets these itself. The values are nginx's usual ways to get the same result.
OWN_REQUEST_HEADERS: Final = {
    "connection": r".*",
    "upgrade": r".*",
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
_SECONDS: Final = {"s": 1, "m": 60, "h": 3600, "d": 86400, "w": 604_800, "M": 2_592_000, "y": 31_536_000}
_TEN_YEARS_S: Final = 315_360_000


def seconds_of(text: str) -> int | None:
    """Return a duration such as `1h30m` in seconds, or None if it has another form."""
    if not re.fullmatch(r"(?:[0-9]{1,9}[smhdwMy] ?)*(?:[0-9]{1,9})?", text) or not text:
        return None
    return sum(int(count) * _SECONDS[unit or "s"] for count, unit in re.findall(r"([0-9]+)([a-zM]?)", text))


def cache_control(state: Processing, report: ImportReport) -> str:
    """Return the Cache-Control header that `expires` sets, or ""."""
    text = report.setting(state.scope, "expires", "off")
    seconds = _TEN_YEARS_S if text == "max" else seconds_of(text.removeprefix("+"))
    if text == "epoch" or text.startswith("-"):
        return "no-cache"
    if seconds is None and text != "off":
        report.lost(state.scope.inherited("expires")[-1], "only a fixed duration is translated")
    return "" if seconds is None else f"max-age={seconds}"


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


def request_rules(state: Processing, report: ImportReport, directive_name: str) -> Table:
    """Return the `request` table of the `headers` plugin. `Host` is a setting of the upstream instead."""
    rules: Table = {"remove": [], "set": {}}
    copied = identity_headers(state, report) if state.scope.inherited("auth_request") else []
    for header in report.take(state.scope, directive_name):
        name, text = header.args
        if name.lower() in OWN_REQUEST_HEADERS:
            if not re.fullmatch(OWN_REQUEST_HEADERS[name.lower()], text):
                report.changed(header, "Accord sets this header itself; behind a proxy, set trusted_proxies")
        elif name.lower() != "host" and text.lower() != "$http_" + name.lower().replace("-", "_"):
            # Without a value, the header is removed, because the backend may trust it.
            if value := "" if name in copied else _header_value(header, state, report):
                rules["set"][name] = value
            else:
                rules["remove"].append(name)
    return rules


def headers_plugin(
    state: Processing, report: ImportReport, request: Table, replaced: Table, *, only_errors: bool = False
) -> list[Table]:
    """
    Return the `headers` plugin, if one is needed.

    Args:
        replaced: The response headers to set.
        only_errors: Whether every response is an error of Accord's own, and must get `replaced`.
    """
    added: dict[str, str] = {}
    for_errors = only_errors
    for header in report.take(state.scope, "add_header"):
        is_always = header.args[2:] == ("always",)
        if only_errors and not is_always:
            continue
        name = next((each for each in added if each.lower() == header.args[0].lower()), header.args[0])
        if name.lower() in _FRAMING:
            report.changed(header, "Accord sets this header itself, where it applies")
        elif value := _header_value(header, state, report):
            if name.lower() == "content-type":
                replaced = {**replaced, "Content-Type": value}
                continue
            if name in added and name.lower() == "set-cookie":
                report.lost(header, "the headers plugin adds only one cookie")
                continue
            added[name] = f"{added[name]}, {value}" if name in added else value
            for_errors |= is_always
    hidden = [
        each.args[0]
        for name in ("proxy_hide_header", "fastcgi_hide_header", "grpc_hide_header")
        for each in report.take(state.scope, name)
    ]
    response = {"remove": list(dict.fromkeys(hidden)), "set": replaced, "append": added}
    tables = {"request": _without_empty(request), "response": _without_empty(response), "errors": for_errors}
    settings = _without_empty(tables)
    return [{"use": "headers", **settings}] if settings else []


def _without_empty(table: Table) -> Table:
    return {key: value for key, value in table.items() if value}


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
