"""
Count the bytecodes per request of the pure Python build, and compare them with the recorded values.

The traffic is that of `instructions.py`, with varied requests. The count covers `lb` and the Python
code that it calls, except asyncio, which uvloop replaces in a worker. The clocks are simulated, so the
result depends only on the source and the version of Python. It does not cover work in C, or the fast
parser that only a compiled build uses.

    python bench/bytecodes.py            # fails if a count is more than 2 % from its recorded value
    python bench/bytecodes.py --record   # after a change whose cost or gain is intended
"""

import argparse
import asyncio
import itertools
import json
import resource
import sys
import time
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any, Final

ROOT: Final = Path(__file__).resolve().parent.parent
RECORDED: Final = Path(__file__).with_suffix(".json")
PYTHON: Final = f"{sys.version_info.major}.{sys.version_info.minor}"  # Each version has its own bytecode.
TOLERANCE: Final = 0.02
COUNTS: Final = (100, 300)  # The result is the difference between these two runs.
FILES_MAX: Final = 1024  # A worker that is short of descriptors does more work for each connection.
TITLES: Final = {
    "kept": "HTTP/1.1",
    "new": "HTTP/1.1 with a connection for each request",
    "session": "HTTP/1.1 with an oidc session and one rule",
    "nine": "HTTP/1.1 with nine backends",
    "zones": "HTTP/1.1 with nine backends in three zones",
    "http2": "HTTP/2",
    "post": "HTTP/2 POST",
    "cached": "HTTP/2 cache hit",
    "tcp": "TCP with a connection for each request",
}
_COUNTED: Final = str(ROOT / "lb")
_IGNORED: Final = (str(ROOT / "bench"), str(Path(asyncio.__file__).parent))


def count_bytecodes(function: Callable[..., None], *arguments: object) -> int:
    """Call `function`, and return the number of bytecodes that Accord has executed in it."""
    total = 0

    def on_step(_frame: FrameType, event: str, _argument: object) -> Any:
        nonlocal total
        total += event == "opcode"
        return on_step

    def on_call(frame: FrameType, _event: str, _argument: object) -> Any:
        path = frame.f_code.co_filename
        is_called_by_accord = frame.f_back is not None and frame.f_back.f_trace is on_step
        if not path.startswith(_COUNTED) and (not is_called_by_accord or path.startswith(_IGNORED)):
            return None
        frame.f_trace, frame.f_trace_lines, frame.f_trace_opcodes = on_step, False, True
        return on_step

    sys.settrace(on_call)
    try:
        function(*arguments)
    finally:
        sys.settrace(None)
    return total


def measure() -> dict[str, int]:
    """Return the bytecodes per request for each kind of traffic. Call this before `lb` is imported."""
    time.monotonic = itertools.count(1000.0, 1e-5).__next__
    time.clock_gettime = lambda _: 1.8e9
    resource.setrlimit(resource.RLIMIT_NOFILE, (FILES_MAX, FILES_MAX))
    sys.path.insert(0, str(ROOT))
    from instructions import carry, reads  # noqa: PLC0415  # `lb` must import the simulated clocks.

    counts = {}
    for kind, title in TITLES.items():
        carry(list(reads(COUNTS[0], kind, vary=True)), kind)  # This fills the memos of the modules.
        few, many = (count_bytecodes(carry, list(reads(each, kind, vary=True)), kind) for each in COUNTS)
        counts[title] = round((many - few) / (COUNTS[1] - COUNTS[0]))
    return counts


def differences(counts: dict[str, int], recorded: dict[str, int]) -> list[str]:
    """Describe the counts that are not within `TOLERANCE`. A gain counts too, or it would hide a loss."""
    return [
        f"{title}: {count} bytecodes per request, but the recorded value is {recorded.get(title)}."
        for title, count in counts.items()
        if title not in recorded or abs(count - recorded[title]) > TOLERANCE * recorded[title]
    ]


def main() -> None:
    """Print the counts, and then check or record them."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").strip().splitlines()[0])
    parser.add_argument("--record", action="store_true", help=f"write the counts to {RECORDED.name}")
    given = parser.parse_args()
    recorded, counts = json.loads(RECORDED.read_text()), measure()
    for title, count in counts.items():
        print(f"{count:6} {title}")
    if given.record:
        RECORDED.write_text(json.dumps(recorded | {PYTHON: counts}, indent=2, sort_keys=True) + "\n")
    elif problems := differences(counts, recorded.get(PYTHON, {})):
        advice = f"If that is intended, run `python bench/bytecodes.py --record` with Python {PYTHON}."
        sys.exit("\n".join([*problems, advice]))


if __name__ == "__main__":
    main()
