"""Translates `return`, and the refusals that nginx gives without it."""

from lb.nginx_import.semantics.processing import REDIRECT_STATUSES, Answer, Processing
from lb.nginx_import.semantics.report import ImportReport, UntranslatableError
from lb.nginx_import.semantics.values import Variable, literal, split_query
from lb.nginx_import.translation.header_rules import HeaderRules, ResponseHeader, Statuses
from lb.nginx_import.translation.headers import response_rules, with_expiry
from lb.nginx_import.translation.media_types import type_of_fixed_body
from lb.nginx_import.translation.plans import FixedResponse, Plan
from lb.nginx_import.translation.templates import redirect_plugin


def fixed_response(state: Processing, answer: Answer, report: ImportReport) -> Plan:
    """Return the plan for requests that all get `answer`. Raises UntranslatableError."""
    if answer.status == 444:
        return Plan(FixedResponse(444), rule=answer.directive)
    headers = response_rules(state, report)
    if answer.status < 400:
        headers = with_expiry(headers, state, report)
    text = literal(answer.text)
    if answer.status not in REDIRECT_STATUSES:
        body = _body(state, answer, report)
        if body is not None and (media_type := type_of_fixed_body(state, report)):
            headers = _with_type(headers, media_type, answer.status)
        return Plan(FixedResponse(answer.status, body=body), headers=headers, rule=answer.directive)
    has_other_query = any(split_query(each.target)[1] != (Variable("args"),) for each in state.changes)
    if has_other_query and Variable("args") in answer.text:
        raise UntranslatableError(answer.directive, "a redirect with a rewritten query has no translation")
    # For a target with variables, the plugin responds to all requests, but a route needs a destination.
    location = text.removesuffix("?") if text else literal(split_query(answer.text)[0]) or "/"
    redirects = (redirect_plugin(answer, state.variables),) if text is None else ()
    response = FixedResponse(answer.status, location)
    return Plan(response, headers=headers, redirects=redirects, rule=answer.directive)


def _body(state: Processing, answer: Answer, report: ImportReport) -> str | None:
    text = literal(answer.text)
    if text is None and answer.status < 400:
        parts = state.variables.known(answer.text)
        if literal(parts) is None:
            report.changed(answer.directive, "Accord's body is a fixed text, so its variables are empty")
        return "".join(each for each in parts if isinstance(each, str)) or None
    if text is None:
        report.changed(answer.directive, "the response has no body, because it has a variable")
    return text if text and answer.status not in (204, 304) else None


def _with_type(headers: HeaderRules, media_type: str, status: int) -> HeaderRules:
    """Set the body's media type, unless an `add_header` does so for this status."""
    statuses = Statuses.ALL if status >= 400 else Statuses.SUCCESSFUL
    own = [each for each in headers.response if each.name.lower() == "content-type"]
    if any(each.statuses in (statuses, Statuses.ALL) for each in own):
        return headers
    return headers.adding(ResponseHeader("Content-Type", media_type, statuses, replaces=True))
