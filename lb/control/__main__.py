"""
Entry point of the controller process: `python -m lb.control`.

The process first imports only the config parsing code and forks the parser process. The parser then
reads the config file while this process imports the rest of the controller.
"""

import gc
import sys

from lb.control.parsing import parser_process
from lb.ipc import child_runtime
from lb.support.linux import limit_malloc_arenas
from lb.telemetry import daemon_log

SWITCH_INTERVAL_S = 0.0005  # Python's default is 0.005.


def main() -> int:
    """Run the controller."""
    args = child_runtime.parse_args(fd=int, config=str)
    # Threads encode the snapshots, and `malloc_trim` cannot free the end of a thread's own arena.
    limit_malloc_arenas(1)
    parser = parser_process.fork_parser()
    parser_process.send_parse_request(parser.stdin, parser_process.ParseRequest(args.config, at_start=True))
    gc.disable()  # Imports create no garbage, and collections would take a sixth of the time.
    # Imported after the fork, so that the parser starts sooner and stays small.
    from lb.control.lifecycle import run_controller_with_restarts  # noqa: PLC0415

    # While another thread holds the GIL, each event loop iteration waits this long for it.
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    gc.freeze()  # A collection would write to memory pages shared with the forked parser.
    gc.enable()
    daemon_log.start("controller")
    return child_runtime.main(lambda: run_controller_with_restarts(args.config, args.fd, parser))


if __name__ == "__main__":
    sys.exit(main())
