"""The chart in the README, with one panel for each of a few rows."""

from typing import NamedTuple

from common.proxy_configs import BenchError

from balancing.results import Results

COLUMNS, MARGIN = 2, 16
PANEL_WIDTH, PANEL_HEIGHT = 410, 160
LABEL_WIDTH, BAR_WIDTH, LINE_HEIGHT = 120, 200, 20
BARS = {
    "accord": ("Accord, default", "#2563eb"),
    "nginx": ("nginx, default", "#c4c9d1"),
    "nginx:tuned": ("nginx, tuned", "#6b7280"),
    "haproxy": ("HAProxy, default", "#c4c9d1"),
    "haproxy:tuned": ("HAProxy, tuned", "#6b7280"),
}
FIGURES = {
    "p50": ("Median latency", "{:,.0f} ms"),
    "p99": ("99th percentile of latency", "{:,.0f} ms"),
    "failed": ("Failed requests", "{:.1f} %"),
}


class Panel(NamedTuple):
    """One figure of one row."""

    row: str
    figure: str
    title: str


PANELS = (
    Panel("single", "p50", "Each backend serves one request at a time"),
    Panel("slow", "p99", "One of four backends becomes ten times slower"),
    Panel("500", "failed", "One of four backends starts to return 500"),
    Panel("404", "failed", "One of four backends starts to return 404"),
    # Tuned HAProxy is ahead in these rows, because it is told the backends' sizes.
    Panel("stall", "p99", "One of four backends freezes now and then"),
    Panel("sizes", "p99", "The backends have different sizes"),
)


def chart(results: Results) -> str:
    """Return the chart as SVG. Raise BenchError if a result is missing."""
    width = MARGIN + COLUMNS * PANEL_WIDTH
    height = MARGIN + len(PANELS) // COLUMNS * PANEL_HEIGHT
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" role="img"'
        f' viewBox="0 0 {width} {height}" font-family="system-ui, sans-serif" font-size="13" fill="#1f2937">',
        "<title>Latency and failed requests with Accord, nginx and HAProxy</title>",
        '<rect width="100%" height="100%" rx="6" fill="#fff"/>',  # The text stays legible on a dark page.
    ]
    for number, panel in enumerate(PANELS):
        line, column = divmod(number, COLUMNS)
        x, y = MARGIN + column * PANEL_WIDTH, MARGIN + line * PANEL_HEIGHT
        lines += [f'<g transform="translate({x} {y})">', *_draw_panel(panel, results), "</g>"]
    return "\n".join([*lines, "</svg>", ""])


def _draw_panel(panel: Panel, results: Results) -> list[str]:
    values = []
    for contender in BARS:
        if (value := results.mean(panel.row, contender, panel.figure)) is None:
            raise BenchError(f"the chart lacks a result; run with --rows {panel.row} --proxies {contender}")
        values.append(value)
    caption, template = FIGURES[panel.figure]
    lines = [
        f'<text y="12" font-weight="bold">{panel.title}</text>',
        f'<text y="30" fill="#6b7280">{caption} (lower is better)</text>',
    ]
    for number, ((label, colour), value) in enumerate(zip(BARS.values(), values, strict=True)):
        y = (2 + number) * LINE_HEIGHT
        width = max(1, round(BAR_WIDTH * value / (max(values) or 1)))
        lines += [
            f'<text y="{y + 12}">{label}</text>',
            f'<rect x="{LABEL_WIDTH}" y="{y}" width="{width}" height="15" rx="2" fill="{colour}"/>',
            f'<text x="{LABEL_WIDTH + width + 6}" y="{y + 12}">{template.format(value)}</text>',
        ]
    return lines
