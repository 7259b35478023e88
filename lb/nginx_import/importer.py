"""Runs an import: translates a config, checks the result, and accounts for each directive."""

from typing import NamedTuple

from lb.nginx_import.checking.repairs import checked_translation
from lb.nginx_import.output.toml_text import block_lines, report_lines
from lb.nginx_import.output.unused import list_unused
from lb.nginx_import.semantics.report import Remark, Severity
from lb.nginx_import.syntax.tree import NginxConfig, NginxSyntaxError


class ImportResult(NamedTuple):
    """A config for Accord, which begins with its `remarks` as comments."""

    text: str
    remarks: list[Remark]

    @property
    def closes_routes(self) -> bool:
        return any(each.severity is Severity.CLOSED for each in self.remarks)


def import_config(config: NginxConfig) -> ImportResult:
    """Translate an nginx config. Raises OperatorError if it has no server, or if no result loads."""
    _require_servers(config)
    draft, blocks = checked_translation(config)
    report = draft.report
    for route in (each for site in draft.sites for each in site.routes):
        if error := route.handling.closed_by:
            report.closed(error.directive, error.reason)
    for include in config.assumed_includes:
        report.changed(include, "the file is missing here, so its usual content is assumed")
    list_unused(config.root, draft)
    lines = [*report_lines(report.remarks), *(line for block in blocks for line in block_lines(block))]
    return ImportResult("\n".join(lines).strip() + "\n", report.remarks)


def _require_servers(config: NginxConfig) -> None:
    blocks = [config.http, *config.root.find("stream")]
    if any(each.find("server") for each in blocks):
        return
    if not config.root.children:
        problem = "the input has no directives; if it comes from nginx -T, run that as root, with a capital T"
        raise NginxSyntaxError(config.root.file, 0, problem)
    if missing := config.http.first("include"):
        raise NginxSyntaxError(
            missing.file, missing.line, "this file is missing; import the output of nginx -T"
        )
    raise NginxSyntaxError(
        config.root.file, 0, "there is no server block; import the file that includes this one"
    )
