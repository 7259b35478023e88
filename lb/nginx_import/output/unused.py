"""Lists the directives that the translation has not used, each with the cause."""

from typing import Final

from lb.nginx_import.semantics.directives import (
    advice_if_harmless,
    is_needless,
    is_translated,
    reason_for_unknown,
)
from lb.nginx_import.semantics.locations import PASSES
from lb.nginx_import.semantics.report import ImportReport, Severity
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.drafts import ConfigDraft

_FOR_FILES: Final = ("root", "alias", "index", "try_files")
_FOR_LISTENERS: Final = ("listen", "ssl_certificate", "ssl_certificate_key")


def list_unused(root: Directive, draft: ConfigDraft) -> None:
    """Add a remark for each directive that has none. A closed server keeps only those that explain it."""
    report = draft.report
    closed = _closed_blocks(draft)
    silent = {x for each in closed if each.name == "server" for x in (each, *each.walk())}
    report.withdraw({each for each in silent if each.name not in _FOR_LISTENERS})
    for directive in root.walk():
        if directive in report.handled or is_needless(directive):
            continue
        parent = directive.parent or root
        advice = advice_if_harmless(directive.name)
        if not (advice or is_translated(directive.name) or parent.name == "upstream"):
            report.lost(directive, reason_for_unknown(directive))
        elif directive in silent or (directive.name, parent.name) == ("return", "server"):
            continue  # As in certbot's servers, a last `return` is for the names that Accord refuses.
        elif block := next((each for each in parent.scopes() if each in closed), None):
            report.lost(directive, f"part of the closed route at {block.place}")
        else:
            report.lost(directive, advice or f"unused, because {_cause(directive, parent, report, closed)}")


def _closed_blocks(draft: ConfigDraft) -> set[Directive]:
    """Return the servers and locations all of whose requests are refused for lack of a translation."""
    closed: set[Directive] = set()
    served = {x for each in draft.listeners if "upstream" in each.settings for x in each.source.scopes()}
    for site in draft.sites:
        for route in site.routes:
            blocks = (site.source, *route.source.scopes())
            (closed if route.handling.closed_by else served).update(blocks)
    for remark in draft.report.remarks:  # A server without a listener has no site.
        if remark.severity is Severity.CLOSED:
            closed.update({x for x in remark.directive.scopes() if x.name == "server"} - draft.report.reached)
    return {each for each in closed - served if each.name in ("server", "location")}


def _cause(directive: Directive, parent: Directive, report: ImportReport, closed: set[Directive]) -> str:
    if parent.name == "upstream":
        return "no open route passes requests to its upstream"
    for block in reversed(list(parent.scopes())):
        if cause := _why_unreached(block, report):
            return cause
        if (answer := block.first("return")) and answer in report.handled and not block.find("if"):
            return f"the return at {answer.place} answers first"
    return _why_idle(directive, parent, report, closed)


def _why_unreached(block: Directive, report: ImportReport) -> str:
    if block in report.reached:
        return ""
    if block.name == "server":
        return "other servers take all of its host names"
    if block.name == "if":
        return "its condition holds for no request that gets here"
    if block.name == "location":
        is_named = block.args[0].startswith("@")
        return f"no open route falls back to {block.place}" if is_named else "earlier rules take its requests"
    return ""


def _why_idle(directive: Directive, parent: Directive, report: ImportReport, closed: set[Directive]) -> str:
    """Return why a directive has no effect on the requests that pass its block."""
    if directive.name in ("if", "set", "rewrite", "return", "break"):
        return "an earlier rule takes all requests"
    within = [each for each in (parent, *parent.walk()) if each in report.reached and each not in closed]
    locations = [each for each in within if each.name == "location"]
    passes = {x.name for each in within for x in each.find(*PASSES)}
    own_pass = directive.name.partition("_")[0] + "_pass"
    if not within:
        return "every server is closed"
    if own_pass in PASSES and own_pass not in passes:
        return f"no open route here has {own_pass}"
    if directive.name in _FOR_FILES and locations and all(each.find(*PASSES) for each in locations):
        return "its location is proxied" if parent.name == "location" else "every location is proxied"
    if any(each is not parent and each.find(directive.name) for each in within):
        return "the blocks that would need it have their own"
    return (
        "no open route here serves files" if directive.name in _FOR_FILES else "no open route here needs it"
    )
