"""Generate docs/reference/metrics.md: `PYTHONPATH=tools python -m reference.metrics`."""

from pathlib import Path
from typing import Final

from lb.telemetry.exposition import build_and_process_metrics
from lb.telemetry.metric_names import FAMILIES, METHODS, OTHER_METHOD
from lb.telemetry.metrics import BOUNDS

PAGE: Final = Path(__file__).parents[2] / "docs/reference/metrics.md"

# A metric belongs to the first section that has a prefix of its name, after `lb_`.
SECTIONS: Final = {
    "Requests": ("request", "response", "failures", "rate_limited"),
    "Backends and upstreams": ("backend", "upstream", "retries", "ejections", "health", "queue"),
    "Cache": ("cache",),
    "Listeners and TLS": ("connections", "limit", "http2", "http3", "tls", "untrusted"),
    "Plugins": ("plugin",),
    "Cluster": ("cluster", "registry"),
    "Config": ("config",),
    "Workers and the instance": ("",),
}

INTRODUCTION: Final = """\
# Prometheus metrics

<!-- Generated from lb/telemetry/metric_names.py by `make docs`. Do not edit. -->

For scraping, alerts and the Grafana dashboard, see [Monitoring](../guides/monitoring.md).

Each instance serves its own metrics at `GET /metrics` on `admin.address`.
If `admin.probe_address` is set, the metrics are also served at that address, without authentication.
The format is Prometheus text, or OpenMetrics if the `Accept` header requests it.

- Values are summed over the instance's workers, unless the metric has a `worker` label.
- Request paths and client addresses are never labels.
- A series may be absent until its first event has been counted.
- The `method` label is one of {methods}, or `{other}`.
- The `outcome` label takes the values listed in the [access log reference](access-log.md).
- The `alarm` label takes the names in the [alarm reference](alarms.md).
- Histogram buckets have these upper bounds, in seconds: {bounds} and `+Inf`.
"""


def code_list(names: tuple[str, ...]) -> str:
    """Return the names as inline code, separated by commas."""
    return ", ".join(f"`{name}`" for name in names)


def table(rows: list[str]) -> str:
    """Return a Markdown table of metrics, from rows that end in a newline."""
    return "| Metric | Type | Labels | Description |\n| --- | --- | --- | --- |\n" + "".join(rows)


def page() -> str:
    """Return the text of the page."""
    rows: dict[str, list[str]] = {title: [] for title in SECTIONS}
    for name, family in FAMILIES.items():
        short = name.removeprefix("lb_")
        title = next(title for title, prefixes in SECTIONS.items() if short.startswith(prefixes))
        labels = code_list(family.labels) or "-"
        rows[title].append(f"| `{name}` | {family.kind} | {labels} | {family.help} |\n")
    process = tuple(each.name for each in build_and_process_metrics("") if each.name not in FAMILIES)
    return "\n".join(
        [
            INTRODUCTION.format(
                methods=code_list(tuple(METHODS.values())),
                other=OTHER_METHOD,
                bounds=", ".join(f"{bound:g}" for bound in BOUNDS),
            ),
            *(f"## {title}\n\n{table(lines)}" for title, lines in rows.items()),
            "## Controller process\n",
            "These standard metrics describe only the process that serves the admin API:"
            f" {code_list(process)}.",
            "For the processes that handle traffic, use the `lb_worker_*` metrics.\n",
        ]
    )


if __name__ == "__main__":
    PAGE.write_text(page())
