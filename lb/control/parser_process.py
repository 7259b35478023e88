"""
The parser of configurations, a process of its own.

It is told of a file by a line, JSON, and answers with a line that says how many bytes come, and
so many of JSON. A megabyte of TOML takes its time, and plugins' code may do anything, so each
file is read by a fork that ends with it; what all of them need has been imported before, which
is most of the work. For the same reason the first parser of a controller is a fork of it, made
before it is more than this: see `forked`. Each later one is `python -m lb.control.parser_process`.
"""

from __future__ import annotations

import ctypes
import gc
import hashlib
import json
import os
import resource
import signal
import sys
import traceback
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import IO, Any, NoReturn

from lb.config import rollout
from lb.config.load import ConfigErrors, Loaded, load
from lb.config.problem import Problem
from lb.config.schema import Config
from lb.config.secrets import REVEALED
from lb.ipc.build import build_on_disk
from lb.ipc.forked import Forked
from lb.linux import keep_descriptors, memory_file
from lb.renames import reports_rename

PARSE_SECONDS_MAX = 30.0
PATIENCE = 10.0  # Seconds for a certificate and a key to match that are being replaced.
OUTPUT_BYTES_MAX = 64 * 1024 * 1024  # 1 MiB of plain addresses becomes some 20 MiB.
SAID_BYTES_MAX = 64 * 1024
STDIN, STDOUT, STDERR = 0, 1, 2
PR_SET_PDEATHSIG = 1  # <sys/prctl.h>


class ForkedParser(Forked):
    """A parser that is a fork of this process."""

    stderr: IO[bytes] | None = None  # Ours: it has nothing to say there.

    def __init__(self, pid: int, stdin: IO[bytes], stdout: IO[bytes]) -> None:
        super().__init__(pid)
        self.stdin = stdin
        self.stdout = stdout


def forked() -> ForkedParser:
    """Make a parser of this process, which may have no threads and no loop yet."""
    (asked, ask), (answers, answer) = os.pipe(), os.pipe()
    pid = os.fork()
    if pid == 0:
        status = 1
        try:
            signal.signal(signal.SIGINT, signal.SIG_IGN)  # A terminal's, for the supervisor.
            with open("/proc/self/comm", "w") as name:
                name.write("lb-parser")
            null = os.open(os.devnull, os.O_RDWR)
            for fd in {STDIN, STDOUT} - {asked, answer}:  # Free ones may have become these.
                os.dup2(null, fd)
            keep_descriptors(STDIN, STDOUT, STDERR, asked, answer)
            with open(asked, "rb") as questions, open(answer, "wb") as to:
                serve(questions, to)
            status = 0
        except BrokenPipeError:
            pass  # Whoever asked is gone.
        finally:
            os._exit(status)
    os.close(asked)
    os.close(answer)
    return ForkedParser(pid, open(ask, "wb", buffering=0), open(answers, "rb", buffering=0))


def ask(
    stdin: IO[bytes], path: str, *, offered: str = "", at_start: bool = False, known: str = ""
) -> None:
    """
    Have a parser read a file. A pipe takes the longest names, so this does not wait.

    What was rolled out to this instance is in force with it; or `offered`, a file, would be.
    `at_start` is `load`'s; the file alone will do then, if what was rolled out can't be used.
    `known`: the `content` of a config that need not be sent again.
    """
    question = {"path": path, "offered": offered, "at_start": at_start, "known": known}
    stdin.write(json.dumps(question).encode() + b"\n")
    stdin.flush()


def main() -> int:
    """Answer what stdin asks."""
    serve(sys.stdin.buffer, sys.stdout.buffer)
    return 0


def serve(questions: IO[bytes], answers: IO[bytes]) -> None:
    """Answer until there are no more questions."""
    gc.freeze()  # Forks share these pages for as long as no collection writes to them.
    while line := questions.readline():
        answer = answer_of(json.loads(line))
        answers.write(b"%d\n%s" % (len(answer), answer))
        answers.flush()


def answer_of(question: dict[str, Any]) -> bytes:
    """Have a fork read a file; return its answer, or which last words it died with."""
    with (
        open(memory_file("answer"), "w+b") as answer,
        open(memory_file("said"), "w+b") as said,
    ):
        parser, child = os.getpid(), os.fork()
        if child == 0:
            _end_with(parser)
            _answer_and_end(question, answer.fileno(), said.fileno())
        _, status = os.waitpid(child, 0)
        if status == 0:
            answer.seek(0)
            return answer.read(OUTPUT_BYTES_MAX)
        said.seek(max(0, said.seek(0, os.SEEK_END) - SAID_BYTES_MAX))
        words = said.read(SAID_BYTES_MAX).decode(errors="replace").strip()
    return json.dumps({"build": build_on_disk(), "died": words or ended_by(status)}).encode()


def ended_by(status: int) -> str:
    """Say in words with which wait status a process ended."""
    code = os.waitstatus_to_exitcode(status)
    return f"killed by {signal.Signals(-code).name}" if code < 0 else f"exit status {code}"


def parsed(
    path: str, offered: str = "", *, at_start: bool = False, known: str = ""
) -> dict[str, Any]:
    """
    Return a `Loaded`, or the errors, as JSON has it, and what program would read it anew.

    `content` is a digest of the config; where that is `known`, the config itself is None.
    """
    build = {"build": build_on_disk()}
    try:
        plain = build | loaded_to_plain(_load(path, offered, at_start=at_start))
    except ConfigErrors as errors:
        return build | errors.as_plain()
    content = hashlib.sha256(json.dumps(plain["config"]).encode()).hexdigest()
    return plain | {"content": content} | ({"config": None} if content == known else {})


def _load(path: str, offered: str, *, at_start: bool) -> Loaded:
    if offered:
        rolled = rollout.read(Path(offered))
        return load(path, os.environ, PATIENCE, lambda _: rolled)
    try:
        return load(path, os.environ, PATIENCE, rollout.kept_in, at_start=at_start)
    except ConfigErrors as errors:
        if not at_start:
            raise
        loaded = load(path, os.environ, at_start=True)
        if any(reports_rename(problem.message) for problem in errors.problems):
            raise _outdated_rollout(loaded.config.node.data_dir, errors) from None
        warning = (
            f"the rolled-out config is invalid on this instance, so {path} is used instead: "
            f"{errors.brief}"
        )
        return replace(loaded, warnings=(*loaded.warnings, warning))


def _outdated_rollout(data_dir: str, errors: ConfigErrors) -> ConfigErrors:
    """
    Return the error for a stored rollout that uses renamed keys.

    Falling back to the local config file would silently change routing after an upgrade.
    """
    summary = Problem(
        os.path.join(data_dir, rollout.KEPT_FILE),
        line=0,
        column=0,
        message="the rollout stored in this file uses old config names, so Accord cannot start",
        hint="update the names listed below in this file (line numbers do not count its first"
        " line), start Accord, and then roll out the updated config with `lb rollout apply`",
    )
    return ConfigErrors((summary, *errors.problems), errors.count + 1)


def config_to_plain(config: Config) -> dict[str, Any]:
    """
    For JSON, secrets included.

    Defaults are left out: of thousands of upstreams nearly all is one, and each would be judged.
    """
    return config.model_dump(mode="json", context=REVEALED, exclude_unset=True)


def loaded_to_plain(loaded: Loaded, plain_config: object = None) -> dict[str, Any]:
    """For JSON; see `loaded_from_plain`. `plain_config` is its config, if that is known so."""
    return {
        "config": plain_config or config_to_plain(loaded.config),
        "files": list(loaded.files),
        "digest": loaded.digest,
        "warnings": list(loaded.warnings),
        "rollout": loaded.rollout and asdict(loaded.rollout),
    }


def loaded_from_plain(plain: dict[str, Any], known: Config | None = None) -> Loaded:
    """Undo `loaded_to_plain`; `known` is the config that was not sent again."""
    return Loaded(
        config=known or Config.model_validate(plain["config"]),
        files=tuple(plain["files"]),
        digest=plain["digest"],
        warnings=tuple(plain["warnings"]),
        rollout=rollout.InPlace(**kept) if (kept := plain.get("rollout")) else None,
    )


def _end_with(parser: int) -> None:
    """Have the kernel end this fork when its parser ends, whatever a plugin is doing in it."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parser:
        os._exit(1)  # It ended before prctl: no signal will come.


def _answer_and_end(question: dict[str, Any], answer: int, said: int) -> NoReturn:
    """Be the fork: nobody waits for it for longer, and what plugins print is not the answer."""
    status = 1
    try:
        signal.alarm(int(PARSE_SECONDS_MAX) + 1)
        gc.disable()  # It ends before there is garbage; looking for it took a sixth of its time.
        with suppress(OSError):  # A filter of system calls may refuse it.
            _, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
            most = (
                OUTPUT_BYTES_MAX if hard == resource.RLIM_INFINITY else min(hard, OUTPUT_BYTES_MAX)
            )
            resource.setrlimit(resource.RLIMIT_FSIZE, (most, hard))
        # It may be the pipe that the parser reads questions from.
        os.dup2(os.open(os.devnull, os.O_RDONLY), STDIN)
        os.dup2(said, STDOUT)
        os.dup2(said, STDERR)
        plain = json.dumps(parsed(**question)).encode()
        with open(answer, "wb", closefd=False) as file:
            file.write(plain)
        status = 0
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        os._exit(status)


if __name__ == "__main__":
    sys.exit(main())
