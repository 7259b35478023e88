#!/bin/sh
# Installs exactly the packages that a lock file pins: packaging/install_locked.sh FILE COMMAND...
#
# COMMAND is an install command of pip or uv with its options, such as `.venv/bin/pip install`.
# It resolves nothing against the index, so a new release of any package cannot change the result.
# The script fails if a pin has no hash, or if a pinned package needs one that is not installed.
#
# Only wheels are installed, because building from source would resolve the build tools, which no
# lock file pins. ALLOW_SOURCE_BUILDS=1 permits that on a system for which a package has no wheel.
set -eu

fail() {
  printf '%s\n' "$@" >&2
  exit 1
}

[ $# -ge 2 ] || fail "Usage: $0 FILE COMMAND..."
lock_file=$1
shift
set -- "$@" --quiet --require-hashes --requirement "$lock_file"
only_wheels=--only-binary=:all:
[ "${ALLOW_SOURCE_BUILDS-}" != 1 ] || only_wheels=

"$@" --no-deps $only_wheels || fail \
  "The packages in $lock_file could not be installed, because of the error above." \
  ${only_wheels:+"If one of them has no wheel for this system, set ALLOW_SOURCE_BUILDS=1 to build it from source."}

# Without an index, only the installed packages can satisfy the dependencies. `pip check` cannot
# replace this step, because it ignores the dependencies of extras, such as python-socketio[client].
"$@" --no-index --dry-run || fail \
  "$lock_file does not satisfy the dependency above, so the installed packages may not work." \
  "To generate the lock files again, run: make -f tools/Makefile lock"
