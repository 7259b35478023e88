#!/usr/bin/env bash
# toml 0.10.2 (PyPI), for long the usual reader of TOML in Python
#
# Expected: The library either parses an array that mixes tables and strings, as TOML 1.0 allows, or
# rejects it.
# Actual: Strings after a table are silently dropped. The array is rejected only if a string comes
# first.
#
#   tomllib: [{'address': '10.0.0.5:80', 'weight': 3}, '10.0.0.6:80']
#   toml:    [{'address': '10.0.0.5:80', 'weight': 3}]
#
# Behind a proxy: `backends` is such an array if only some backends have a weight. A script that
# reads the file with toml, changes something else and writes it back removes the other backends
# from service. tomllib parses the array, and tomlkit also preserves comments.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq toml==0.10.2

"$work/venv/bin/python" <<'READ'
import sys
import tomllib

import toml

TEXT = 'backends = [{ address = "10.0.0.5:80", weight = 3 }, "10.0.0.6:80"]'
right, read = tomllib.loads(TEXT)["backends"], toml.loads(TEXT)["backends"]
print("tomllib:", right)
print("toml:   ", read)
sys.exit(read != right[:1])
READ
