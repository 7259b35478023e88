#!/usr/bin/env bash
# mypy 2.5.0 (PyPI), with its compiler mypyc. The script needs a C compiler and Python's headers.
#
# Expected: `2 * sum(values)` doubles the sum of a list of floats, whether or not it is compiled.
# Actual: The module compiles without a warning, but the function raises TypeError unless the list is
# empty. Comparing two such sums fails in the same way. The start value `0.0` avoids this.
#
# Output seen:
#   doubled: TypeError: int object expected; got float
#   compared: TypeError: int object expected; got float
#   with_start: 3.0
#
# Behind a proxy: Loads and durations are such sums. The error appears only in a compiled build, and
# only when the expression is reached, for example during an overload.
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"

python3 -m venv venv
venv/bin/pip install --quiet mypy==2.5.0 setuptools==80.9.0

cat > loads.py <<'MODULE'
def doubled(values: list[float]) -> float:
    return 2 * sum(values)


def compared(values: list[float]) -> bool:
    return sum(values[:1]) > sum(values)


def with_start(values: list[float]) -> float:
    return 2 * sum(values, 0.0)
MODULE
venv/bin/mypyc loads.py > /dev/null

for name in doubled compared with_start; do
  seen=$(venv/bin/python -c "import loads; print(loads.$name([1.5]))" 2>&1 | tail -n 1 || true)
  echo "$name: $seen"
  case "$name $seen" in
    "with_start 3.0") ;;
    "doubled TypeError: int object expected; got float") ;;
    "compared TypeError: int object expected; got float") ;;
    *) echo "changed"; exit 1 ;;
  esac
done
