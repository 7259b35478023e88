"""
Renders the metrics of all workers in the Prometheus and OpenMetrics text formats.

This is separate from `metrics` because workers only count and never render. The text is generated
here because a scrape with 1,000 backends has 30,000 lines, and prometheus-client takes 8 us per
line. That library still collects the process metrics, and the tests check the output with its
parsers.
"""

from __future__ import annotations

import platform
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from itertools import accumulate
from typing import Final, NamedTuple

from prometheus_client import ProcessCollector
from prometheus_client.registry import CollectorRegistry

from lb.telemetry.metric_names import FAMILIES, MetricType
from lb.telemetry.metrics import BOUNDS, SUM, Labels, Reading, Values

OPENMETRICS, PLAIN = "application/openmetrics-text", "text/plain"
TEXTS_MAX: Final = 65_536  # label sets whose text is cached between scrapes
_BOUND_TEXTS = (*map(str, BOUNDS), "+Inf")
_ESCAPES = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})
OF_PROCESS: Final = {  # the process metrics exported for each worker, and their names
    "process_cpu_seconds_total": "lb_worker_cpu_seconds_total",
    "process_resident_memory_bytes": "lb_worker_memory_bytes",
    "process_open_fds": "lb_worker_open_fds",
    "process_max_fds": "lb_worker_max_fds",
}


class Shown(NamedTuple):
    """A metric family ready for rendering. Each sample is (label text, value)."""

    name: str
    kind: str
    meaning: str
    samples: list[tuple[str, float]]


def exposition(
    reading: Reading, extra: Iterable[Shown] = (), accept: str = ""
) -> tuple[bytes, str]:
    """
    Return the body and content type for a scrape, negotiated from the `Accept` header.

    `extra` holds the controller's own metrics (see `family`). A family that the workers also report
    is merged with theirs, because each name may appear only once.
    """
    openmetrics = wants_openmetrics(accept)
    joined: dict[str, Shown] = {}
    for each in extra:
        if each.name in joined:
            joined[each.name].samples.extend(each.samples)
        elif each.samples:
            joined[each.name] = each
    known = {name for name in FAMILIES if reading.series(name)} | joined.keys()
    lines: list[str] = []
    for name, found in FAMILIES.items():
        series = reading.series(name)
        more = joined.pop(name, None)
        if series or more:
            lines += _opening(name, found.kind.value, found.meaning, known, openmetrics)
            lines += _of_series(name, series)
            lines += _of_samples(name, more.samples if more else ())
    for each in joined.values():
        lines += _opening(each.name, each.kind, each.meaning, known, openmetrics)
        lines += _of_samples(each.name, each.samples)
    if openmetrics:
        lines.append("# EOF\n")
    media = f"{OPENMETRICS}; version=1.0.0" if openmetrics else f"{PLAIN}; version=0.0.4"
    return "".join(lines).encode("utf-8", "replace"), f"{media}; charset=utf-8"


def family(name: str, samples: Iterable[tuple[Mapping[str, str] | str, float]]) -> Shown:
    """Return a counter or gauge from `FAMILIES`. Each sample is (labels or label text, value)."""
    found = FAMILIES[name]
    made = [
        (labels if isinstance(labels, str) else label_text(tuple(labels.items())), value)
        for labels, value in samples
    ]
    return Shown(name, found.kind.value, found.meaning, made)


@lru_cache(maxsize=TEXTS_MAX)
def label_text(labels: Labels) -> str:
    """Return the sorted and escaped labels, as they appear between the braces."""
    return ",".join([f'{name}="{value.translate(_ESCAPES)}"' for name, value in sorted(labels)])


def standard_metrics(version: str) -> Iterator[Shown]:
    """Yield `lb_build_info` and the `process_*` metrics of the calling process."""
    build = {"version": version, "python": platform.python_version()}
    yield family("lb_build_info", [(build, 1)])
    for name, (kind, meaning, value) in _of_process("self").items():
        yield Shown(name, kind, meaning, [("", value)])


def worker_metrics(pids: Mapping[str, int]) -> Iterator[Shown]:
    """Yield each worker's resource usage. `pids` is keyed by slot; exited workers are omitted."""
    found = {slot: _of_process(pid) for slot, pid in pids.items()}
    for name, ours in OF_PROCESS.items():
        yield family(
            ours,
            [({"worker": slot}, each[name][2]) for slot, each in found.items() if name in each],
        )


def _of_process(pid: int | str) -> dict[str, tuple[str, str, float]]:
    collector = ProcessCollector(pid=lambda: pid, registry=CollectorRegistry())
    return {
        sample.name: (metric.type, metric.documentation, sample.value)
        for metric in collector.collect()
        for sample in metric.samples
    }


def _opening(
    name: str, kind: str, meaning: str, known: Iterable[str], openmetrics: bool
) -> Iterator[str]:
    """Yield the HELP and TYPE lines. OpenMetrics names a counter's family without `_total`."""
    if openmetrics and kind == MetricType.COUNTER:
        family_name = name.removesuffix("_total")
        if family_name in known:  # Family names must be unique.
            kind = "unknown"
        else:
            name = family_name
    yield f"# HELP {name} {meaning}\n# TYPE {name} {kind}\n"


def _of_samples(name: str, samples: Iterable[tuple[str, float]]) -> Iterator[str]:
    for labels, value in samples:
        yield f"{name}{{{labels}}} {float(value)!r}\n" if labels else f"{name} {float(value)!r}\n"


def _of_series(name: str, series: Mapping[Labels, Values]) -> Iterator[str]:
    found = FAMILIES[name]
    if found.kind is not MetricType.HISTOGRAM:
        scale = found.scale
        yield from _of_samples(
            name, [(label_text(labels), values[0] * scale) for labels, values in series.items()]
        )
        return
    template = "".join([f'{name}_bucket{{%s,le="{bound}"}} %d.0\n' for bound in _BOUND_TEXTS])
    template += f"{name}_count{{%s}} %d.0\n{name}_sum{{%s}} %r\n"
    for labels, values in series.items():
        text = label_text(labels)
        words: list[object] = [text] * (2 * SUM + 4)
        words[1 : 2 * SUM : 2] = counts = list(accumulate(values[:SUM]))
        words[2 * SUM + 1], words[2 * SUM + 3] = counts[-1], values[SUM] * found.scale
        yield template % tuple(words)


def wants_openmetrics(accept: str) -> bool:
    """Whether the `Accept` header prefers OpenMetrics. The default is the plain text format."""
    shares = {OPENMETRICS: 0.0, PLAIN: 0.0}
    for offer in accept.split(","):
        media, *parameters = (part.strip().lower() for part in offer.split(";"))
        if media in shares:
            share = next((p[2:] for p in parameters if p.startswith("q=")), "1")
            shares[media] = max(shares[media], _number(share))
    return shares[OPENMETRICS] > 0 and shares[OPENMETRICS] >= shares[PLAIN]


def _number(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        return 0.0
