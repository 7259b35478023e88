"""Translates the limits with which a location forwards requests to a backend."""

from typing import Final

from lb.nginx_import.semantics.report import ImportReport, UntranslatableError
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.drafts import Table
from lb.nginx_import.translation.quantities import bytes_of, duration_text, seconds_of, size_text

DEFAULT_TIMEOUT_S: Final = 60  # In both programs.


def route_limits(scope: Directive, target: Directive, report: ImportReport) -> Table:
    """Return a route's `body_max` and `response_timeout`. `target` is `proxy_pass` or a relative."""
    limits: Table = {}
    size = bytes_of(report.setting(scope, "client_max_body_size", "1m"))
    if size is None:
        raise UntranslatableError(scope.inherited("client_max_body_size")[-1], "this is not a size")
    if size:
        limits["body_max"] = size_text(size)
    for timeout in report.take(scope, target.name.replace("pass", "read_timeout")):
        seconds = seconds_of(timeout.args[0]) if timeout.args else None
        if not seconds:
            report.lost(timeout, "this is not a positive duration; see response_timeout")
        elif seconds != DEFAULT_TIMEOUT_S:
            limits["response_timeout"] = duration_text(seconds)
    return limits
