"""Translates what happens to one class of requests after nginx's rewrite phase."""

from dataclasses import replace

from lb.nginx_import.semantics.locations import PASSES
from lb.nginx_import.semantics.processing import Answer, Processing, ServerRules
from lb.nginx_import.semantics.report import UntranslatableError
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.access import translate_access
from lb.nginx_import.translation.drafts import Handling, Table
from lb.nginx_import.translation.error_pages import with_error_pages
from lb.nginx_import.translation.headers import cache_control, compresses, response_rules, with_expiry
from lb.nginx_import.translation.plans import Plan
from lb.nginx_import.translation.proxying import translate_proxy
from lb.nginx_import.translation.responses import fixed_response
from lb.nginx_import.translation.scripts import translate_fastcgi
from lb.nginx_import.translation.static_files import report_checks_of_missing_files, translate_files
from lb.nginx_import.translation.templates import redirect_plugin, rewrite_plugin, table_redirects


class HandlingTranslator:
    """Translates the requests of one server. Its methods raise UntranslatableError."""

    def __init__(self, rules: ServerRules) -> None:
        self.rules = rules
        self._report = rules.report

    def translate(self, state: Processing) -> Handling:
        """Return what a route must do with the requests."""
        return with_error_pages(self, state, self.plan(state)).handling()

    def guards(self, state: Processing) -> tuple[Table, ...] | None:
        """Return the plugins that admit the requests to their content, or None if none gets there."""
        guards = None if state.answer else translate_access(self.rules, state)
        return None if guards is None else tuple(guards)

    def plan(self, state: Processing) -> Plan:
        """Follow the requests through nginx's access checks to their content."""
        guards = self.guards(state)
        if guards is None:
            missing = None if state.answer else state.if_missing
            if missing and (missing.find("rewrite") or state.scope.inherited("error_page")):
                report_checks_of_missing_files(missing, self._report)
            plan = fixed_response(state, state.answer or Answer(state.location, 403), self._report)
        else:
            plan = self.content(state, guards)
        if state.redirects and (plan.files or plan.refuses) and cache_control(state, self._report):
            expires = state.scope.inherited("expires")[-1]
            self._report.changed(expires, "the redirects of rewrite can lack this lifetime")
        # A refusal counts as protection in Accord only if its route has no redirect.
        tables = [] if plan.refuses and state.location.args not in ((), ("/",)) else state.redirect_tables
        redirects = (
            *(x for each in tables for x in table_redirects(*each, state.variables, self._report)),
            *(redirect_plugin(each, state.variables) for each in state.redirects),
        )
        return replace(plan, redirects=redirects + plan.redirects)

    def content(self, state: Processing, guards: tuple[Table, ...]) -> Plan:
        """Return the plan for the requests that `guards` have admitted."""
        rewrites = tuple(
            rewrite_plugin(
                each.directive, each.target, state.variables, index, "" if each.is_certain else each.pattern
            )
            for index, each in enumerate(state.changes)
        )
        plan = Plan(guards=guards, rewrites=rewrites)
        if target := state.scope.first(*PASSES) or state.location.first(*PASSES):
            return self._forwarded(state, target, plan)
        if status := state.location.first("stub_status"):
            self._report.lost(status, "its requests get 404; see lb status and the metrics")
            return fixed_response(state, Answer(status, 404), self._report)
        return translate_files(self, state, plan)

    def _forwarded(self, state: Processing, target: Directive, plan: Plan) -> Plan:
        self._report.handled.add(target)
        if target.name == "fastcgi_pass":
            plan = translate_fastcgi(self.rules, state, target, plan)
        elif check := state.scope.first("try_files") or state.if_missing:
            raise UntranslatableError(check, f"a check for files before {target.name} has no translation")
        else:
            plan = translate_proxy(self.rules, state, target, plan)
        for tokens in state.scope.inherited("server_tokens"):
            if tokens.args == ("off",) and target.name != "fastcgi_pass":
                self._report.changed(tokens, "a backend's Server header is passed on; see the headers plugin")
        headers = with_expiry(response_rules(state, self._report), state, self._report)
        return replace(
            plan,
            headers=replace(headers, request=plan.headers.request),
            compresses=compresses(state, self._report),
        )
