"""The saved results of the balancing benchmark, and their table."""

import json
import statistics
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from common.proxy_configs import BenchError

from balancing.model import Figures
from balancing.scenarios import ALL_ROWS

LAG_MS_MAX = 50  # If the benchmark itself was later than this, a result is not valid.


class Results:
    """The figures by row, contender and seed, which accumulate in a JSON file."""

    def __init__(self, path: Path) -> None:
        saved = json.loads(path.read_text()) if path.exists() else {}
        self._path = path
        self._seconds: float | None = saved.get("seconds")
        self.rows: dict[str, dict[str, dict[str, Figures]]] = saved.get("rows", {})

    def set_length(self, seconds: float) -> None:
        """Record the length of the runs. Raise BenchError if the file has runs of another length."""
        if self._seconds not in (None, seconds):
            raise BenchError(
                f"{self._path} has runs of {self._seconds:g} s, which cannot be compared with runs of "
                f"{seconds:g} s; choose another file with --json"
            )
        self._seconds = seconds

    def add(self, row: str, seed: int, found: Mapping[str, Figures]) -> None:
        """Save the figures of each contender, in place of any earlier ones for this row and seed."""
        for contender, figures in found.items():
            self.rows.setdefault(row, {}).setdefault(contender, {})[str(seed)] = figures
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._path.write_text(json.dumps({"seconds": self._seconds, "rows": self.rows}, indent=1) + "\n")

    def values(self, row: str, contender: str, figure: str) -> dict[int, float]:
        """Return one figure of each valid run, by seed."""
        runs = self.rows.get(row, {}).get(contender, {})
        valid = {int(seed): each for seed, each in runs.items() if each.get("lag", 0) <= LAG_MS_MAX}
        return {seed: each[figure] for seed, each in valid.items() if figure in each}

    def mean(self, row: str, contender: str, figure: str) -> float | None:
        """Return the mean of the valid runs, or None if there is none."""
        values = self.values(row, contender, figure)
        return statistics.fmean(values.values()) if values else None

    def table(self) -> str:
        """Return a Markdown table of p50/p99 in milliseconds, and of the failed requests."""
        contenders = list(dict.fromkeys(name for row in self.rows.values() for name in row))
        rows = (row for row in ALL_ROWS if row in self.rows)
        lines = ([row, *(self._cell(row, each) for each in contenders)] for row in rows)
        return markdown_table(["Row", *contenders], lines)

    def _cell(self, row: str, contender: str) -> str:
        p50, p99, failed = (self.mean(row, contender, figure) for figure in ("p50", "p99", "failed"))
        if p50 is None:
            return "invalid" if contender in self.rows[row] else "-"
        text = f"{p50:.0f}/{p99:.0f}" + (f", {failed:.1f} %" if failed else "")
        seeds, all_seeds = len(self.values(row, contender, "p50")), len(self.rows[row]["ideal"])
        return text if seeds == all_seeds else f"{text} ({seeds} of {all_seeds} seeds)"


def markdown_table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table in Markdown."""
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (header, ["---"] * len(header), *rows))
