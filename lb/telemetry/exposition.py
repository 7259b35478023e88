"""
Renders the metrics of all workers in the Prometheus and OpenMetrics text formats.

This is separate from `metrics` because workers only count and never render. The text is generated
here because a scrape with 1,000 backends has 30,000 lines, and prometheus-client takes 8 us per
line. That library still collects the process metrics, and the tests check the output with its
parsers.
"""

# Not compiled: only the controller runs it.

import platform
from collections.abc import Iterable, Iterator, Mapping
from itertools import accumulate
from typing import Final, NamedTuple

from lb.support.reclaim import shrinking_cache
from lb.telemetry.metric_names import FAMILIES, MetricType
from lb.telemetry.metrics import BOUNDS, SUM, Labels, MetricsSnapshot, Values

OPENMETRICS, PLAIN = "application/openmetrics-text", "text/plain"
LABEL_CACHE_SIZE: Final = 65_536  # label sets whose text is cached between scrapes
_BOUND_TEXTS = (*map(str, BOUNDS), "+Inf")
_SMALL_NUMBERS: Final[dict[float, str]] = {float(number): f"{number}.0" for number in range(1000)}
_ESCAPES = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})
WORKER_PROCESS_METRICS: Final = {  # the process metrics exported for each worker, and their names
    "process_cpu_seconds_total": "lb_worker_cpu_seconds_total",
    "process_resident_memory_bytes": "lb_worker_memory_bytes",
    "process_open_fds": "lb_worker_open_fds",
    "process_max_fds": "lb_worker_open_fds_max",
}


class RenderedFamily(NamedTuple):
    """A metric family ready for rendering. Each sample is (label text, value)."""

    name: str
    kind: str
    help: str
    samples: list[tuple[str, float]]


class _Template(NamedTuple):
    """The text of the series with these `labels`, in this order, without their numbers."""

    labels: list[Labels]
    text: bytes


_templates: dict[str, _Template] = {}  # The latest one for each name in `FAMILIES`.


def render_metrics(
    snapshot: MetricsSnapshot, extra: Iterable[RenderedFamily] = (), accept: str = ""
) -> tuple[bytes, str]:
    """
    Return the body and content type for a scrape, negotiated from the `Accept` header.

    `extra` holds the controller's own metrics (see `make_family`). A family that the workers also
    report is merged with theirs, because each name may appear only once.
    """
    openmetrics = wants_openmetrics(accept)
    joined: dict[str, RenderedFamily] = {}
    for each in extra:
        if each.name in joined:
            joined[each.name].samples.extend(each.samples)
        elif each.samples:
            joined[each.name] = each
    known = {name for name in FAMILIES if snapshot.series(name)} | joined.keys()
    parts: list[bytes] = []
    for name, found in FAMILIES.items():
        series = snapshot.series(name)
        more = joined.pop(name, None)
        if series or more:
            parts += (
                _encode(_help_and_type_lines(name, found.kind.value, found.help, known, openmetrics)),
                _render_series(name, series),
                _encode(_sample_lines(name, more.samples if more else ())),
            )
    for each in joined.values():
        parts += (
            _encode(_help_and_type_lines(each.name, each.kind, each.help, known, openmetrics)),
            _encode(_sample_lines(each.name, each.samples)),
        )
    if openmetrics:
        parts.append(b"# EOF\n")
    media = f"{OPENMETRICS}; version=1.0.0" if openmetrics else f"{PLAIN}; version=0.0.4"
    return b"".join(parts), f"{media}; charset=utf-8"


def _encode(lines: Iterable[str]) -> bytes:
    return "".join(lines).encode("utf-8", "replace")


def make_family(name: str, samples: Iterable[tuple[Mapping[str, str], float]]) -> RenderedFamily:
    """Return a counter or gauge from `FAMILIES`. Each sample is (labels, value)."""
    return family_from_label_texts(
        name, [(format_labels(tuple(labels.items())), value) for labels, value in samples]
    )


def family_from_label_texts(name: str, samples: list[tuple[str, float]]) -> RenderedFamily:
    """Like `make_family`, but the labels are already in the form that `format_labels` returns."""
    found = FAMILIES[name]
    return RenderedFamily(name, found.kind.value, found.help, samples)


@shrinking_cache(LABEL_CACHE_SIZE)
def format_labels(labels: Labels) -> str:
    """Return the sorted and escaped labels, as they appear between the braces."""
    return _join_labels(labels)


def _join_labels(labels: Labels) -> str:
    return ",".join([f'{name}="{value.translate(_ESCAPES)}"' for name, value in sorted(labels)])


def build_and_process_metrics(version: str) -> Iterator[RenderedFamily]:
    """Yield `lb_build_info` and the `process_*` metrics of the calling process."""
    build = {"version": version, "python": platform.python_version()}
    yield make_family("lb_build_info", [(build, 1)])
    for name, (kind, help_text, value) in _process_metrics("self").items():
        yield RenderedFamily(name, kind, help_text, [("", value)])


def worker_process_metrics(pids: Mapping[str, int]) -> Iterator[RenderedFamily]:
    """Yield each worker's resource usage. `pids` is keyed by slot; exited workers are omitted."""
    found = {slot: _process_metrics(pid) for slot, pid in pids.items()}
    for name, exported in WORKER_PROCESS_METRICS.items():
        yield make_family(
            exported, [({"worker": slot}, each[name][2]) for slot, each in found.items() if name in each]
        )


def _process_metrics(pid: int | str) -> dict[str, tuple[str, str, float]]:
    try:
        # An instance that is never scraped saves the 1 MiB that this library occupies.
        from prometheus_client import CollectorRegistry, ProcessCollector  # noqa: PLC0415
    except ImportError, OSError:
        # No descriptor is free, or the package is being replaced. The other metrics are still useful.
        return {}

    collector = ProcessCollector(pid=lambda: pid, registry=CollectorRegistry())
    return {
        sample.name: (metric.type, metric.documentation, sample.value)
        for metric in collector.collect()
        for sample in metric.samples
    }


def _help_and_type_lines(
    name: str, kind: str, help_text: str, known: Iterable[str], openmetrics: bool
) -> Iterator[str]:
    """Yield the HELP and TYPE lines. OpenMetrics names a counter's family without `_total`."""
    if openmetrics and kind == MetricType.COUNTER:
        family_name = name.removesuffix("_total")
        if family_name in known:  # Family names must be unique.
            kind = "unknown"
        else:
            name = family_name
    yield f"# HELP {name} {help_text}\n# TYPE {name} {kind}\n"


def _sample_lines(name: str, samples: Iterable[tuple[str, float]]) -> list[str]:
    # Formatting a float is slow, and most values are small integers.
    return [
        f"{name}{{{labels}}} {_SMALL_NUMBERS.get(value) or float(value)}\n"
        if labels
        else f"{name} {float(value)}\n"
        for labels, value in samples
    ]


def _render_series(name: str, series: Mapping[Labels, Values]) -> bytes:
    """Return the lines of a family's series. Between scrapes, usually only their numbers change."""
    found, labels = FAMILIES[name], list(series)
    template = _templates.get(name)
    if template is None or template.labels != labels:
        template = _templates[name] = _Template(labels, _encode(_template_lines(name, labels)))
    numbers: list[float] = []
    if found.kind is MetricType.HISTOGRAM:
        for values in series.values():
            numbers += accumulate(values[:SUM])
            numbers += numbers[-1], values[SUM] * found.scale  # The count equals the last bucket.
    elif found.scale == 1.0:
        numbers = [values[0] for values in series.values()]
    else:
        numbers = [values[0] * found.scale for values in series.values()]
    return template.text % tuple(numbers)


def _template_lines(name: str, series: Iterable[Labels]) -> Iterator[str]:
    """Yield the lines of a family's series, with a placeholder of the `%` operator for each number."""
    found = FAMILIES[name]
    number = "%d.0" if found.scale == 1.0 else "%r"  # Integers are faster to format than floats.
    for labels in series:
        text = _join_labels(labels).replace("%", "%%")
        if found.kind is MetricType.HISTOGRAM:
            yield "".join([f'{name}_bucket{{{text},le="{bound}"}} %d.0\n' for bound in _BOUND_TEXTS])
            yield f"{name}_count{{{text}}} %d.0\n{name}_sum{{{text}}} %r\n"
        else:
            yield f"{name}{{{text}}} {number}\n" if text else f"{name} {number}\n"


def wants_openmetrics(accept: str) -> bool:
    """Whether the `Accept` header prefers OpenMetrics. The default is the plain text format."""
    qvalues = {OPENMETRICS: 0.0, PLAIN: 0.0}
    for offer in accept.split(","):
        media, *parameters = (part.strip().lower() for part in offer.split(";"))
        if media in qvalues:
            qvalue = next((p[2:] for p in parameters if p.startswith("q=")), "1")
            qvalues[media] = max(qvalues[media], _parse_qvalue(qvalue))
    return qvalues[OPENMETRICS] > 0 and qvalues[OPENMETRICS] >= qvalues[PLAIN]


def _parse_qvalue(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        return 0.0
