"""Finds the requests that a draft serves although nginx refuses them, and the names that it has lost."""

from collections.abc import Iterator
from typing import Final, NamedTuple

from lb.admin.explain.explain import ExplainRequest
from lb.config.checks.lint_unprotected_routes import find_unprotected_routes
from lb.config.sections.schema import Config, Route
from lb.errors import ClientError
from lb.model import DENIED, NO_ROUTE
from lb.nginx_import.checking.draft_model import DraftModel
from lb.nginx_import.checking.nginx_model import Admission, NginxModel, NginxOutcome, NginxPort
from lb.nginx_import.output.remedies import SettledDraft
from lb.nginx_import.samples import SampleUrl, all_samples
from lb.nginx_import.semantics.report import ImportReport, Severity, UntranslatableError
from lb.nginx_import.syntax.tree import Directive, NginxConfig
from lb.nginx_import.translation.drafts import SiteDraft

_OPENED: Final = "the translation would serve requests that this rule refuses, so the whole site is closed"
_OUTRANKED: Final = "lb check warns that a route avoids one of its refusals, so the whole site is closed"
# Without it, a rule against clients that send none would hide all other rules.
_USUAL_HEADERS: Final = {"user-agent": "Mozilla/5.0"}


class Faults(NamedTuple):
    """
    What is wrong with a draft.

    Attributes:
        leaks: The sites that may serve what nginx refuses, each with the first evidence.
        lost_servers: The servers that have no site for some of their requests, each with the port.
    """

    leaks: dict[SiteDraft, UntranslatableError]
    lost_servers: dict[Directive, int]


def find_faults(nginx: NginxConfig, settled: SettledDraft, report: ImportReport) -> Faults:
    """Compare a draft with the config that it translates. `report` has the differences that are listed."""
    if settled.config is None:
        return Faults({}, {})
    sites = {each.header.removeprefix("site."): each.site for each in settled.blocks if each.site}
    comparison = _Comparison(nginx, settled.config, report)
    for sample in all_samples(nginx):
        comparison.add(sample)
    leaks = {sites[name]: UntranslatableError(rule, _OPENED) for name, rule in comparison.opened.items()}
    for name in _sites_with_lost_refusals(settled.config):
        leaks.setdefault(sites[name], UntranslatableError(sites[name].source, _OUTRANKED))
    return Faults(leaks, comparison.lost_servers)


def _sites_with_lost_refusals(config: Config) -> Iterator[str]:
    """Yield the sites with such a warning. The loader itself lists only the first few."""
    by_site: dict[str, dict[str, Route]] = {}
    for name, route in config.route.items():
        if route.site and route.refusal != DENIED:
            by_site.setdefault(route.site, {})[name] = route
    return (site for site, routes in by_site.items() if any(find_unprotected_routes(config, routes)))


class _Comparison:
    """Collects the faults that sample requests show. `opened` has a lost rule of each site, by its name."""

    def __init__(self, nginx: NginxConfig, config: Config, report: ImportReport) -> None:
        self.opened: dict[str, Directive] = {}
        self.lost_servers: dict[Directive, int] = {}
        self._nginx = NginxModel(nginx)
        self._draft = DraftModel(config)
        self._listed = {each.directive for each in report.remarks}
        self._closed = {each.directive for each in report.remarks if each.severity is Severity.CLOSED}
        self._served: set[tuple[NginxPort, str]] = set()

    def add(self, sample: SampleUrl) -> None:
        """Send a request to each address that has its port."""
        sample = sample._replace(headers=tuple((_USUAL_HEADERS | dict(sample.headers)).items()))
        for port in self._nginx.ports.get((sample.scheme, sample.port), ()):
            try:
                outcomes = self._nginx.outcomes(port, sample)
            except ClientError:
                return  # Neither proxy accepts the path.
            for outcome in outcomes:
                if outcome.admission is not Admission.SERVED:
                    self._expect_refusal(port, sample, outcome)
                if outcome.admission is not Admission.REFUSED and (port, sample.host) not in self._served:
                    self._served.add((port, sample.host))
                    self._expect_site(port, sample)

    def _expect_refusal(self, port: NginxPort, sample: SampleUrl, outcome: NginxOutcome) -> None:
        listener, request = self._draft.listeners.get(port.port.address), _request(sample, outcome.client)
        routed = listener and self._draft.route(listener, request)
        if not routed or routed.match.site in self.opened:
            return
        if self._draft.serves(request, routed, can_log_in=outcome.admission is Admission.REFUSED):
            self.opened[routed.match.site] = outcome.rule

    def _expect_site(self, port: NginxPort, sample: SampleUrl) -> None:
        server = port.server_for(sample.host)
        if self._may_lack_site(port, server, sample.host):
            return
        if listener := self._draft.listeners.get(port.port.address):
            routed = self._draft.route(listener, _request(sample))
            if routed is None or (routed.match.route and routed.match.route.refusal != NO_ROUTE):
                return
        self.lost_servers.setdefault(server, sample.port)

    def _may_lack_site(self, port: NginxPort, server: Directive, host: str) -> bool:
        """Whether nginx has no certificate for a name, or the report already states that the name is lost."""
        if port.scheme == "https" and not server.inherited("ssl_certificate"):
            return True
        if port.port.listen.directive in self._closed:
            return True
        return port.named_server(host) is None and (bool(port.patterns) or server in self._listed)


def _request(sample: SampleUrl, client: str = "") -> ExplainRequest:
    url = f"{sample.scheme}://{sample.host}:{sample.port}{sample.target}"
    return ExplainRequest(sample.method, url, sample.headers, client=client)
