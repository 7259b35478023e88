#!/usr/bin/env bash
# opentelemetry-sdk 1.46.2 with opentelemetry-exporter-otlp-proto-http 1.46.1 (PyPI)
#
# Expected: Tracing has no significant cost for an application when nothing receives its spans.
# OTEL_EXPORTER_OTLP_TIMEOUT is in milliseconds, as OpenTelemetry specifies for all languages.
# Actual: A process that has finished its work does not exit until it gives up on its last spans.
# The variable is read as seconds, so a value that means 10 seconds elsewhere means nearly three
# hours; here, only the retry limit ends the wait.
#
#   by default:                       the end takes 7 s
#   OTEL_EXPORTER_OTLP_TIMEOUT=10000: the end takes 33 s
#
# Behind a proxy: While the collector is down, every backend takes that much longer to stop. Docker
# kills a process after 10 seconds and Kubernetes after 30, and deployments slow down accordingly.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq opentelemetry-sdk==1.46.2 opentelemetry-exporter-otlp-proto-http==1.46.1
cd "$work"

cat > application.py <<'APPLICATION'
import socket
import time

from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor

nobody = socket.socket()
nobody.bind(("127.0.0.1", 0))  # Connections are refused.
collector = f"http://127.0.0.1:{nobody.getsockname()[1]}/v1/traces"
provider = TracerProvider()
provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter(collector)))
with provider.get_tracer("application").start_as_current_span("request"):
    pass
print(int(time.time()))
APPLICATION
seconds() {
  local done
  done=$("$@" venv/bin/python application.py 2> log)
  echo $(($(date +%s) - done))
}
default=$(seconds env)
long=$(seconds env OTEL_EXPORTER_OTLP_TIMEOUT=10000)
echo "by default:                       the end takes $default s"
echo "OTEL_EXPORTER_OTLP_TIMEOUT=10000: the end takes $long s"
((default >= 3 && long >= 25))
