"""Groups the differences of a comparison, and describes them as text and as JSON."""

from collections.abc import Iterator, Mapping, Sequence, Set
from os.path import commonprefix
from typing import Final, NamedTuple

from lb.compare.answers import ProxyAnswer
from lb.compare.requests import Request
from lb.compare.verdicts import HARMLESS, Difference, Kind
from lb.support.json_types import JsonDict

EXAMPLES_MAX: Final = 5  # The requests that the text shows for each group.
EXCERPT_BYTES: Final = 60
CONTEXT_BYTES: Final = 20  # The part of an excerpt that precedes the first difference.
SERVED_SHARE_MIN: Final = 0.1  # A default server for the wrong host name often still serves `/`.
SERVED_ENOUGH: Final = 20
HEADINGS: Final = {
    Kind.OPENED: "Refused before, served now",
    Kind.UNPROTECTED: "Refused by a rule before, now only missing",
    Kind.UNREDIRECTED: "Redirected before, served now",
    Kind.CERTIFICATE: "Certificate trusted before, rejected now",
    Kind.BROKEN: "Served before, not now",
    Kind.STATUS: "Another status",
    Kind.REDIRECT: "Another redirect",
    Kind.CONTENT: "Other content",
    Kind.HEADER: "Other headers",
    Kind.UNTESTED: "Not compared, because both proxies failed",
    Kind.STRAY: "Sent to another name's server before, refused now, which does no harm",
    Kind.FALLBACK: "Missing file got the fallback page before, 404 now, which does no harm",
    Kind.REFUSAL: "Refused in another way, which does no harm",
}


class Side(NamedTuple):
    """What one proxy answered. `detail` is a redirect's target, an excerpt, headers or a TLS problem."""

    status: int | str
    detail: str = ""


class Finding(NamedTuple):
    """A difference without its bodies, which would fill the memory of a long comparison."""

    kind: Kind
    request: Request
    old: Side
    new: Side
    group: str = ""  # If neither the rule nor the directory is the likely cause.


def to_finding(difference: Difference) -> Finding:
    """Reduce a difference to what the report shows."""
    kind, request, old, new, names = difference
    at = len(commonprefix([old.body, new.body]))  # noqa: RUF071  # These are no paths.

    def side(answer: ProxyAnswer) -> Side:
        if names:
            values = dict(answer.headers)
            lines = (f"{name}: {values[name]}" if name in values else f"no {name}" for name in names)
            return Side(answer.status, " | ".join(lines))
        excerpt = answer.body[max(at - CONTEXT_BYTES, 0) :][:EXCERPT_BYTES].decode(errors="replace")
        return Side(answer.status, " ".join(excerpt.split()) if kind is Kind.CONTENT else answer.location)

    return Finding(kind, request, side(old), side(new), ", ".join(names))


def coverage_problem(reached: Set[Request], pages: Set[Request], *, has_reached_new: bool) -> str:
    """
    Return why a comparison proves too little, or "".

    `reached` has the requests that the old proxy served, and `pages` those that it should have served.
    """
    served = len(reached & pages)
    if pages and served < SERVED_ENOUGH and served <= len(pages) * SERVED_SHARE_MIN:
        return f"the old proxy served {served} of the {len(pages)} listed or logged URLs"
    if not reached:
        return "the old proxy served none of the requests"
    return "" if has_reached_new else "the new proxy served none of the requests"


class Report(NamedTuple):
    """The outcome of a comparison. `rules` has the place in nginx's config that a request is meant for."""

    scheme: str
    compared: int
    problem: str  # Why the comparison proves too little, if it does.
    findings: Sequence[Finding]
    rules: Mapping[Request, str]

    @property
    def has_failed(self) -> bool:
        """Whether the move is not known to be correct."""
        return bool(self.problem) or any(each.kind not in HARMLESS for each in self.findings)

    def to_dict(self) -> JsonDict:
        """Return the JSON output, which has every difference."""
        differences = [
            {
                "kind": each.kind,
                "group": group,
                "method": each.request.method,
                "url": self._url(each.request),
                "headers": dict(each.request.headers),
                "old": each.old._asdict(),
                "new": each.new._asdict(),
            }
            for groups in self._grouped().values()
            for group, findings in groups.items()
            for each in findings
        ]
        return {"compared": self.compared, "differences": differences}

    def lines(self) -> Iterator[str]:
        """Yield the text output, which has a few examples of each group."""
        for kind, groups in self._grouped().items():
            yield f"{HEADINGS[kind]} ({sum(map(len, groups.values()))}):"
            for group, findings in groups.items():
                yield f"  {group}"
                for each in findings[:EXAMPLES_MAX]:
                    yield from self._describe(each)
                if len(findings) > EXAMPLES_MAX:
                    yield f"    and {len(findings) - EXAMPLES_MAX} more, which -o json lists"
            yield ""

    def _describe(self, finding: Finding) -> Iterator[str]:
        _, request, old, new, _ = finding
        headers = "".join(f" with {name}: {value}" for name, value in request.headers)
        yield f"    {old.status} -> {new.status}  {request.method} {self._url(request)}{headers}"
        for name, side in (("old", old), ("new", new)):
            if side.detail:
                yield f"      {name}: {side.detail}"

    def _url(self, request: Request) -> str:
        return f"{self.scheme}://{request.host}{request.target}"

    def _grouped(self) -> dict[Kind, dict[str, list[Finding]]]:
        kinds: dict[Kind, dict[str, list[Finding]]] = {kind: {} for kind in Kind}
        for each in self.findings:
            group = each.group or self.rules.get(each.request, each.request.area)
            kinds[each.kind].setdefault(group, []).append(each)
        return {kind: groups for kind, groups in kinds.items() if groups}
