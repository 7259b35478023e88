"""Formats the scores of the outage benchmark as Markdown and for JSON."""

from collections import Counter
from collections.abc import Sequence
from statistics import fmean

from balancing.outage_rows.rows import ROWS, Harm, Kind, Loss, Row
from balancing.outage_rows.scoring import Score, sums
from balancing.results import markdown_table

HEADINGS = {
    "failover": "Accord, `failover`",
    "backup": "Accord, `backup`",
    "nginx": "Tuned nginx",
    "haproxy": "Tuned HAProxy",
}
OUTAGES_LEGEND = """\
Outages: failed GETs/failed POSTs, seconds until service is back, and seconds until the return to the pool.
The target has the failed requests and the two times, and ! marks a miss."""
HARM_LEGEND = """\
Working pools: requests that reached the standby, and innocent requests that the pool did not serve."""
FURTHER_LEGEND = """\
Further outages. They have no target, and the summary omits their failed requests."""
SUMMARY_LEGEND = "Summary: the mean number of failed requests in each kind of outage, and the sums."


def tables(scores: Sequence[Score], subjects: Sequence[str]) -> str:
    """Return the tables of the rows that were measured, followed by the summary."""
    measured = [row for row in ROWS if any(each.row is row for each in scores)]
    outages = [row for row in measured if isinstance(row.target, Loss)]
    harm_rows = [row for row in measured if row.is_harm]
    further = [row for row in measured if row.target is None]
    parts = []
    for legend, rows in ((OUTAGES_LEGEND, outages), (HARM_LEGEND, harm_rows), (FURTHER_LEGEND, further)):
        if rows:
            parts += [legend, _row_table(rows, scores, subjects)]
    return "\n\n".join([*parts, SUMMARY_LEGEND, _summary(scores, subjects, len(outages), len(harm_rows))])


def _row_table(rows: Sequence[Row], scores: Sequence[Score], subjects: Sequence[str]) -> str:
    cells = {(each.row.label, each.subject): _cell(each) for each in scores}
    lines = [
        [row.label, *(cells[row.label, each] for each in subjects), " ".join(map(str, row.target or ["-"]))]
        for row in rows
    ]
    return markdown_table(["Row", *(HEADINGS[each] for each in subjects), "Target"], lines)


def _cell(score: Score) -> str:
    figures, failed = score.figures, score.failed_by_method
    if isinstance(figures, Harm):
        text = f"{figures.at_standby} {figures.taken}"
    else:
        text = f"{failed['GET']}/{failed['POST']} {figures.service_back_s:.1f} {figures.pool_back_s:.1f}"
    if score.is_missed:
        text += " !"
    if not score.was_healthy:
        text += " ?"
    if score.posts_twice:
        text += f" twice:{score.posts_twice}"
    return text


def _summary(scores: Sequence[Score], subjects: Sequence[str], outages: int, harm_rows: int) -> str:
    lines = [
        [kind.value, *(_mean_failed(scores, kind, subject) for subject in subjects)]
        for kind in Kind
        if any(each.row.kind is kind for each in scores)
    ]
    titles = (
        f"Failed requests in all {outages} outages",
        f"Requests taken from a working pool, in {harm_rows} situations",
        "POSTs that arrived twice",
    )
    totals = [sums(scores, subject) for subject in subjects]
    for title, *values in zip(titles, *totals, strict=True):
        lines.append([f"**{title}**", *(f"**{value:,}**" for value in values)])
    return markdown_table(["Outage", *(HEADINGS[each] for each in subjects)], lines)


def _mean_failed(scores: Sequence[Score], kind: Kind, subject: str) -> str:
    own = [each for each in scores if each.row.kind is kind and each.subject == subject]
    return f"{fmean(each.failed_by_method.total() for each in own):.1f}"


def as_json(score: Score) -> dict[str, object]:
    """Return a score with its details, in types that JSON can encode."""
    target = score.row.target
    return {
        "row": score.row.label,
        "subject": score.subject,
        "figures": score.figures._asdict(),
        "target": None if target is None else target._asdict(),
        "is_missed": score.is_missed,
        "was_healthy": score.was_healthy,
        "requests": len(score.visits),
        "statuses": Counter(each.status for each in score.visits),
        "failed_by_method": score.failed_by_method,
        "slowest_s": round(max((each.seconds for each in score.visits), default=0.0), 2),
        "posts_twice": score.posts_twice,
        "probes": score.probes,
    }
