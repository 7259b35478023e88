"""Compares the proxies for a seed, and reduces a failure to the lines that cause it."""

from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from textwrap import indent
from typing import NamedTuple

from lb.errors import OperatorError
from lb.nginx_import.importer import ImportResult, import_config
from lb.nginx_import.syntax.parser import parse_config
from wire.generated_nginx.accord import running_accord
from wire.generated_nginx.configs import generate_config
from wire.generated_nginx.evidence import RESPONSE, Evidence
from wire.generated_nginx.lab import Lab
from wire.generated_nginx.messages import Outcome, Request
from wire.generated_nginx.nginx import InvalidConfigError, running_nginx
from wire.generated_nginx.requests import generate_requests
from wire.generated_nginx.verdicts import Verdict, judge


class Finding(NamedTuple):
    """A verdict, with what it is about."""

    config: str
    imported: ImportResult
    request: Request
    old: Outcome
    new: Outcome
    verdict: Verdict

    @property
    def signature(self) -> str:
        """What failures with the same cause usually have in common."""
        outcomes = f" ({self.old.kind} became {self.new.kind})" if self.verdict.aspect == RESPONSE else ""
        return f"{self.verdict.kind} {self.verdict.aspect}{outcomes or f' ({self.old.kind})'}"

    def describe(self, *, with_translation: bool = True) -> str:
        """Return the finding for a person to read."""
        lines = [
            f"{self.verdict.kind} {self.verdict.aspect} {self.verdict.detail}".strip(),
            f"  request: {self.request}",
            f"  nginx:   {self.old}",
            f"  Accord:  {self.new}",
            indent(self.config, "    "),
        ]
        return "\n".join([*lines, indent(self.imported.text, "    ")] if with_translation else lines)


def compare_seed(lab: Lab, seed: int) -> list[Finding]:
    """Return the findings for the config and the requests of a seed."""
    config = generate_config(seed)
    return compare(lab, config, generate_requests(seed, config))


def compare(lab: Lab, config: str, requests: list[Request]) -> list[Finding]:
    """Send the requests to both proxies. Raises InvalidConfigError."""
    findings: list[Finding] = []
    with running_nginx(lab, config) as nginx:
        answers = [nginx.send(each) for each in requests]
        parsed = parse_config(lab.localise(config), "nginx.conf")
        directives = {each.line: each for each in parsed.root.walk()}
        imported = import_config(parsed)
        ask_new = partial(_ask_new_accord, lab, imported.text)
        with running_accord(lab, imported.text) as ask_accord:
            for request, (old, trace) in zip(requests, answers, strict=True):
                new = ask_accord(request)
                evidence = Evidence(
                    request, old, new, trace, directives, imported.remarks, nginx.send, ask_accord, ask_new
                )
                findings += (Finding(config, imported, request, old, new, each) for each in judge(evidence))
    return findings


def _ask_new_accord(lab: Lab, text: str, request: Request) -> Outcome:
    with running_accord(lab, text) as ask_accord:
        return ask_accord(request)


def shrink(lab: Lab, failure: Finding) -> Finding:
    """Remove directives from a failure's config, for as long as its request fails in the same way."""
    position = 1
    while position < len(lines := failure.config.splitlines(keepends=True)):
        smaller = (x for each in _without(lines, position) for x in _failures_like(lab, failure, each))
        if found := next(smaller, None):
            failure = found
        else:
            position += 1
    return failure


def _without(lines: list[str], position: int) -> Iterator[str]:
    """Yield the config without the directive that starts at a line, if it can do without."""
    line = lines[position]
    if line.split()[0] in ("}", "ssl_certificate", "ssl_certificate_key"):
        return
    # Without any `listen`, nginx would bind the real port 80.
    if "listen" in line and not any("listen" in lines[position + each] for each in (-1, 1)):
        return
    margin = line.removesuffix(line.lstrip())
    end = lines.index(margin + "}\n", position) if line.endswith("{\n") else position
    yield "".join(lines[:position] + lines[end + 1 :])


def _failures_like(lab: Lab, failure: Finding, config: str) -> list[Finding]:
    with suppress(InvalidConfigError, OperatorError):
        return [
            each for each in compare(lab, config, [failure.request]) if each.signature == failure.signature
        ]
    return []
