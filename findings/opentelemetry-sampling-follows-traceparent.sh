#!/usr/bin/env bash
# opentelemetry-sdk 1.46.2 (PyPI)
#
# Expected: An application's own sampler decides which requests it records, and by default it
# records all of them.
# Actual: It records all requests that arrive without a trace. If a request has a `traceparent`, the
# last digits of that header decide, so the component in front of the application controls sampling.
#
#   with no proxy:                               100 of 100 recorded
#   through a proxy that samples one in hundred: 1 of 100 recorded
#
# Behind a proxy: Once the proxy starts tracing a small fraction of requests, the services behind it
# lose nearly all their traces, including those of errors. Sample the same fraction in both, or give
# the application a sampler that ignores the header (`OTEL_TRACES_SAMPLER=always_on`).
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq opentelemetry-sdk==1.46.2

"$work/venv/bin/python" <<'RECORD'
import sys

from opentelemetry.propagate import extract
from opentelemetry.sdk.trace import TracerProvider

tracer = TracerProvider().get_tracer("application")


def recorded(requests: list[dict[str, str]]) -> int:
    spans = [tracer.start_span("request", context=extract(headers)) for headers in requests]
    return sum(span.is_recording() for span in spans)


alone = recorded([{}] * 100)
proxied = recorded(
    [{"traceparent": f"00-{n + 1:032x}-{n + 1:016x}-{n == 0:02x}"} for n in range(100)]
)
print(f"with no proxy:                               {alone} of 100 recorded")
print(f"through a proxy that samples one in hundred: {proxied} of 100 recorded")
sys.exit((alone, proxied) != (100, 1))
RECORD
