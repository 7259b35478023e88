#!/usr/bin/env bash
# mypy 2.5.0 (PyPI), with its compiler mypyc. The script needs a C compiler and Python's headers.
#
# Expected: A compiled function can read its module's `Final` tuple of floats, as it can one of integers.
# Actual: The module compiles and imports without a warning, but the function raises NameError.
# The type `tuple[float, ...]` avoids this.
#
# Output seen:
#   integers: (1, 3)
#   floats: NameError: value for final name "FLOATS" was not set
#   annotated: (0.1, 0.3)
#
# Behind a proxy: Ranges of delays are such tuples. The error appears only in a compiled build, and
# only when a rare path, such as a retry, reads the constant.
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"

python3 -m venv venv
venv/bin/pip install --quiet mypy==2.5.0 setuptools==80.9.0

cat > delays.py <<'MODULE'
from typing import Final

INTEGERS: Final = (1, 3)
FLOATS: Final = (0.1, 0.3)
ANNOTATED: Final[tuple[float, ...]] = (0.1, 0.3)


def integers() -> object:
    return INTEGERS


def floats() -> object:
    return FLOATS


def annotated() -> object:
    return ANNOTATED
MODULE
venv/bin/mypyc delays.py > /dev/null

for name in integers floats annotated; do
  seen=$(venv/bin/python -c "import delays; print(delays.$name())" 2>&1 | tail -n 1 || true)
  echo "$name: $seen"
  case "$name $seen" in
    "integers (1, 3)" | "annotated (0.1, 0.3)") ;;
    'floats NameError: value for final name "FLOATS" was not set') ;;
    *) echo "changed"; exit 1 ;;
  esac
done
