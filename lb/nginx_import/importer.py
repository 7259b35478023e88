"""Runs an import: translates a config, makes it load, and accounts for each directive."""

from typing import NamedTuple

from lb.nginx_import.output.remedies import settle
from lb.nginx_import.output.toml_text import block_lines, report_lines
from lb.nginx_import.semantics.directives import (
    advice_if_harmless,
    is_needless,
    is_translated,
    reason_for_unknown,
)
from lb.nginx_import.semantics.report import ImportReport, Remark, Severity
from lb.nginx_import.syntax.tree import Directive, NginxConfig, NginxSyntaxError
from lb.nginx_import.translation.sites import translate_config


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
    draft = translate_config(config)
    blocks = settle(draft)
    report = draft.report
    for route in (each for site in draft.sites for each in site.routes):
        if error := route.handling.closed_by:
            report.closed(error.directive, error.reason)
    for include in config.assumed_includes:
        report.changed(include, "the file is missing here, so its usual content is assumed")
    _list_the_rest(config.root, report)
    lines = [*report_lines(report.remarks), *(line for block in blocks for line in block_lines(block))]
    return ImportResult("\n".join(lines).strip() + "\n", report.remarks)


def _require_servers(config: NginxConfig) -> None:
    blocks = [config.http, *config.root.find("stream")]
    if any(each.find("server") for each in blocks):
        return
    if missing := config.http.first("include"):
        raise NginxSyntaxError(
            missing.file, missing.line, "this file is missing; import the output of nginx -T"
        )
    raise NginxSyntaxError(
        config.root.file, 0, "there is no server block; import the file that includes this one"
    )


def _list_the_rest(root: Directive, report: ImportReport) -> None:
    for directive in root.walk():
        if directive in report.handled or is_needless(directive):
            continue
        if directive.name == "return" and directive.parent and directive.parent.name == "server":
            continue  # As in certbot's servers, it is for the unknown host names, which Accord refuses.
        if advice := advice_if_harmless(directive.name):
            report.lost(directive, advice)
        elif is_translated(directive.name) or (directive.parent and directive.parent.name == "upstream"):
            report.lost(directive, "no translated request reaches it")
        else:
            report.lost(directive, reason_for_unknown(directive))
