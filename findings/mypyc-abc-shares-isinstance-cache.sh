#!/usr/bin/env bash
# mypy 2.5.0 (PyPI), with its compiler mypyc. The script needs a C compiler and Python's headers.
#
# Expected: `isinstance` gives the same results for a module's classes whether or not it is compiled.
# Actual: Compiled classes that derive from `abc.ABC` share one cache of subclass checks. In interpreted
# code, the first check of an object against another class than its own decides all later ones.
#
# Output seen, for an object that is checked against an unrelated class and then against its base class:
#   interpreted: False True
#   compiled: False False
#
# Behind a proxy: Connection classes form such hierarchies. Interpreted code that selects connections
# by their base class silently misses some, and only in a compiled build.
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"

python3 -m venv venv
venv/bin/pip install --quiet mypy==2.5.0 setuptools==80.9.0

cat > connections.py <<'MODULE'
from abc import ABC


class Plain(ABC):
    pass


class Multiplexed(ABC):
    pass


class Quic(Multiplexed):
    pass
MODULE

check() {
  venv/bin/python -c 'from connections import *; print(isinstance(Quic(), Plain), isinstance(Quic(), Multiplexed))'
}

interpreted=$(check)
venv/bin/mypyc connections.py > /dev/null
compiled=$(check)

echo "interpreted: $interpreted"
echo "compiled: $compiled"
[ "$interpreted, $compiled" = "False True, False False" ] || { echo "changed"; exit 1; }
