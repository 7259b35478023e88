"""
Run one part for `soak.all`, and fail it if a process crashes or logs a traceback.

    python -m soak.watched LOG MODULE [ARGUMENT ...]

The supervisor restarts a crashed child, so a part's own checks often pass regardless. As in
`harness.crashes`, a process that the part has killed does not count. The instances' output is copied to
LOG, because their directories are temporary.
"""

import os
import signal
import sys
import traceback
from importlib import import_module
from pathlib import Path
from unittest import mock

from harness.crash_watcher import EXIT_CRASHED, WATCHER
from lb.ipc.build_id import is_compiled

REPORTS_MAX = 20


def main() -> int:
    """Run the part. Return its exit status, or `EXIT_CRASHED`."""
    _, log, module, *arguments = sys.argv
    sys.argv = [module, *arguments]
    print(f"{' '.join(sys.argv)}, on the {'compiled' if is_compiled() else 'pure Python'} build")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # The part then stops its instances.
    WATCHER.copy_to = Path(log)
    with mock.patch.object(os, "kill", WATCHER.recording(os.kill)):
        try:
            status = int(import_module(module).main())
        except Exception:  # A crash may be the cause, so it must still be reported.
            traceback.print_exc()
            status = 1
    reports = WATCHER.take_reports()
    for report in reports[:REPORTS_MAX]:
        print(f"A process crashed or logged a traceback: {report}")
    return EXIT_CRASHED if reports else status


if __name__ == "__main__":
    sys.exit(main())
