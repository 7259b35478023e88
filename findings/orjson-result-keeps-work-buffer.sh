#!/usr/bin/env bash
# orjson 3.13.0 (PyPI), a JSON library for Python
#
# Expected: The bytes that orjson.dumps returns take about as much memory as sys.getsizeof reports.
# Actual: The result is the encoder's whole work buffer, which has at least 4 KiB. Only its length is
# reduced, so neither len nor sys.getsizeof shows the cost.
#
#   10,000 results of 208 bytes: getsizeof 2.3 MiB, resident memory 40 MiB
#
# Behind a proxy: A backend that caches encoded responses, and limits the cache by their length, can
# use twenty times its limit. This looks like a leak. bytes(memoryview(result)) makes a compact copy.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq orjson==3.13.0

"$work/venv/bin/python" <<'MEASURE'
import resource
import sys

import orjson


def resident() -> int:
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * resource.getpagesize()


before = resident()
kept = [orjson.dumps({"a": "x" * 200}) for _ in range(10_000)]
grown, reported = resident() - before, sum(map(sys.getsizeof, kept))
print(
    f"{len(kept):,} results of {len(kept[0])} bytes:",
    f"getsizeof {reported / 2**20:.1f} MiB, resident memory {grown / 2**20:.0f} MiB",
)
sys.exit(grown < 10 * reported)
MEASURE
