"""`lb compare`: send the same requests to an old proxy and to Accord, and report the differences."""

import ssl
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import click

from lb.cli.observe.compare_sources import REQUESTS_MAX, RequestSources
from lb.cli.toolkit.options import output_option
from lb.cli.toolkit.output import echo, echo_err, format_count, print_error, print_result, show_progress
from lb.cli.toolkit.param_types import ParsedType
from lb.compare import verdicts
from lb.compare.answers import ProxyAnswer, Trial
from lb.compare.client import Origin, ProxyClient, parse_origin
from lb.compare.report import Finding, Report, Side, coverage_problem, to_finding
from lb.compare.requests import Request, parse_host
from lb.errors import AccordError, ExitCode, UsageError
from lb.net.tls import client_context
from lb.support.host_port import join_host_port, split_host_port

PROGRESS_INTERVAL_S: Final = 10.0  # Between the lines of progress, if stderr is not a terminal.
ORIGIN = ParsedType("url", parse_origin)


@click.command()
@click.argument("old", metavar="OLD_URL", type=ORIGIN)
@click.argument("new", metavar="NEW_URL", type=ORIGIN)
@click.option(
    "--nginx", metavar="FILE", multiple=True, help="Derive URLs from the rules of this nginx config."
)
@click.option(
    "--log",
    metavar="FILE",
    multiple=True,
    help="Repeat the GET and HEAD requests of this access log (common, combined or JSON format).",
)
@click.option(
    "--urls", metavar="FILE", multiple=True, help="Read one path or URL from each line of this list or table."
)
@click.option(
    "--host",
    type=ParsedType("text", parse_host),
    metavar="HOST",
    multiple=True,
    help="Host name for the paths that have none. Can be repeated. Defaults to the host of OLD_URL.",
)
@click.option(
    "--rate",
    type=click.IntRange(1, 10_000),
    default=5,
    show_default=True,
    help="Requests per second to each proxy.",
)
@click.option(
    "--log-max",
    type=click.IntRange(1, REQUESTS_MAX),
    default=500,
    show_default=True,
    help="Number of distinct requests to take from each log.",
)
@click.option("--ca", metavar="FILE", help="CA certificates (PEM) for the proxies, instead of the system's.")
@output_option
def compare(old: Origin, new: Origin, rate: int, ca: str | None, **words: Any) -> None:
    """Send the same requests to an old proxy and to Accord, and report the differences.

    OLD_URL and NEW_URL are the addresses at which the two proxies listen, and nothing else is contacted. The
    command sends only GET and HEAD, without credentials, and follows no redirect. It compares the status,
    the target of a redirect, the headers that protect or cache, and the content, except for words that change
    by themselves.

    Give at least one of --nginx, --log and --urls; FILE can be - for standard input. The requests reach your
    applications, where a logged GET can have an effect, such as unsubscribing. The exit status is 1 if
    a difference can do harm, or if the proxies serve too little to compare.

    \b
    Examples:
      lb compare http://127.0.0.1 http://127.0.0.1:8080 --nginx /etc/nginx/nginx.conf --urls pages.csv
      lb compare https://127.0.0.1 https://127.0.0.1:8443 --log access.log --host shop.example.com
    """
    sources = _read_sources(old, words)
    verifying = _verifying_context(ca)
    comparison = _Comparison(ProxyClient(old, rate, verifying), ProxyClient(new, rate, verifying), sources)
    try:
        comparison.run()
    except KeyboardInterrupt:
        _print_report(comparison.report())
        raise
    report = comparison.report()
    _print_report(report)
    if report.has_failed:
        click.get_current_context().exit(ExitCode.FAILURE)


def _print_report(report: Report) -> None:
    def print_groups() -> None:
        for line in report.lines():
            echo(line)

    differences = format_count(len(report.findings), "difference")
    summary = f"{differences} in {format_count(report.compared, 'request')}"
    summary += ", and none does harm" if report.findings and not report.has_failed else ""
    print_result(report.to_dict(), print_groups, summary)
    if report.problem:
        hint = "check --host and that proxy's scheme and port, and give real URLs with --log or --urls"
        print_error(AccordError(f"{report.problem}, so the comparison proves too little", hint))


def _read_sources(old: Origin, words: dict[str, Any]) -> RequestSources:
    sources = RequestSources(old, words["host"])
    for path in words["nginx"]:
        sources.add_nginx(path)
    for path in words["urls"]:
        sources.add_list(path)
    for path in words["log"]:
        sources.add_log(path, words["log_max"])
    if not sources.requests:
        raise UsageError("there are no URLs to compare", "add --nginx FILE, --log FILE or --urls FILE")
    if words["host"] and not (words["urls"] or words["log"]):
        raise UsageError("--host has no effect, because --nginx gives the host names", "remove --host")
    for note in sources.notes:
        echo_err(note)
    if words["log"]:
        echo_err("warning: a logged GET is repeated with its effects, such as unsubscribing; Ctrl-C stops")
    return sources


def _verifying_context(ca: str | None) -> ssl.SSLContext:
    try:
        return client_context(ca_certs=None if ca is None else Path(ca).read_bytes())
    except (OSError, ValueError) as error:
        raise UsageError(f"cannot load {ca}: {error}", "give --ca a file with PEM certificates") from None


class _Comparison:
    """One run over all requests."""

    def __init__(self, old: ProxyClient, new: ProxyClient, sources: RequestSources) -> None:
        self.findings: list[Finding] = []
        self._old, self._new, self._sources = old, new, sources
        self._compared: set[Request] = set()
        self._hosts = list(dict.fromkeys(each.host for each in sources.requests))
        names = {split_host_port(each)[0] for each in self._hosts}
        trial = Trial(old.origin.scheme, {old.origin.port, new.origin.port}, names)
        self._judge = verdicts.Judge(self._ask_both, trial)

    def run(self) -> None:
        """Compare the certificates and the requests."""
        if (address := self._old.find_address()) == self._new.find_address():
            raise UsageError(
                f"OLD_URL and NEW_URL both lead to {join_host_port(*address)}",
                "start Accord on other ports for the comparison, and put its port into NEW_URL",
            )
        requests = list(self._sources.requests)
        echo_err(f"comparing {format_count(len(requests), 'request')}")
        self._compare_certificates()
        for request in self._with_progress(requests):
            if difference := self._judge.compare(request, self._sources.purpose_of(request)):
                self.findings.append(to_finding(difference))
            self._compared.add(request)

    def report(self) -> Report:
        """Return what has been found so far."""
        judge, pages = self._judge, self._sources.pages & self._compared
        problem = coverage_problem(judge.reached, pages, has_reached_new=judge.has_reached_new)
        return Report(
            self._old.origin.scheme, len(self._compared), problem, self.findings, self._sources.rules
        )

    def _compare_certificates(self) -> None:
        untrusted = 0
        for host in self._hosts:
            if not (problem := self._new.certificate_problem(host)):
                continue
            if self._old.origin.scheme == "https" and not self._old.certificate_problem(host):
                sides = Side("trusted"), Side("rejected", problem)
                self.findings.append(Finding(verdicts.Kind.CERTIFICATE, Request("GET", host, "/"), *sides))
            else:
                untrusted += 1
        if untrusted:
            hosts = format_count(untrusted, "host")
            echo_err(
                f"warning: neither proxy has a trusted certificate for {hosts}; for a private CA, use --ca"
            )

    def _ask_both(self, request: Request) -> tuple[ProxyAnswer, ProxyAnswer]:
        return self._old.ask(request), self._new.ask(request)

    def _with_progress(self, requests: Sequence[Request]) -> Iterator[Request]:
        is_terminal, shown_at = sys.stderr.isatty(), time.monotonic()
        for done, request in enumerate(requests):
            line = f"{done} of {len(requests)} compared, {format_count(len(self.findings), 'difference')}"
            if is_terminal:
                show_progress(line)
            elif time.monotonic() - shown_at >= PROGRESS_INTERVAL_S:
                echo_err(line)
                shown_at = time.monotonic()
            yield request
        if is_terminal:
            show_progress("")
