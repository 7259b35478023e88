#!/usr/bin/env bash
# Python 3.12.15 and 3.14.8 (conda-forge), os.preadv
#
# Expected: On Linux 4.14 or later, `os.preadv(fd, buffers, offset, os.RWF_NOWAIT)` reads from the
# page cache without blocking, and raises OSError where that is not possible.
# Actual: These builds have `os.preadv` but not the constant. Passing its value raises
# NotImplementedError, which `except OSError` does not catch. The same read works through libc.
#
#   os.RWF_NOWAIT: missing
#   os.preadv with the flag: NotImplementedError
#   preadv2 in libc: accepted
#
# Consequence: An asynchronous file server that tries the page cache before it uses a thread works
# with Debian's Python, but fails in the middle of a response with these builds. Test for the
# constant, and call preadv2 through ctypes or use the thread.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

cat > read.py <<'READ'
import ctypes, errno, os

NOWAIT = 8
fd = os.open(__file__, os.O_RDONLY)
print("os.RWF_NOWAIT:", getattr(os, "RWF_NOWAIT", "missing"))
try:
    result = os.preadv(fd, [bytearray(6)], 0, NOWAIT)
except (OSError, NotImplementedError) as error:
    result = type(error).__name__
print("os.preadv with the flag:", result)

buffer = ctypes.create_string_buffer(6)
iovec = (ctypes.c_size_t * 2)(ctypes.addressof(buffer), 6)
count = ctypes.CDLL(None, use_errno=True).preadv2(fd, iovec, 1, ctypes.c_long(0), NOWAIT)
# Some file systems do not support the flag, but that error comes from the kernel.
accepted = count == 6 or ctypes.get_errno() in (errno.EAGAIN, errno.EOPNOTSUPP)
print("preadv2 in libc:", "accepted" if accepted else "failed")
READ

cat > expected <<'EXPECTED'
os.RWF_NOWAIT: missing
os.preadv with the flag: NotImplementedError
preadv2 in libc: accepted
EXPECTED

for version in 3.12.15 3.14.8; do
  micromamba create -y -q -p "$work/$version" -c conda-forge "python=$version" > log
  "$version/bin/python" --version
  "$version/bin/python" read.py | tee actual
  diff expected actual
done
