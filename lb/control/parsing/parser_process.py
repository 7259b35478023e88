"""
The config parser process.

Each request is a `ParseRequest` on one line. Each response is a line with a byte count, followed by a
`ParseResponse`. The process reads and validates the config files itself, and remembers them, so that
the next request costs only what changed. Plugin code can do anything, so if the config has plugins, the
rest of the work is done in a short-lived fork.

Imports are most of the work for a small config. A controller's first parser is therefore forked from
the controller early in its startup (see `fork_parser`). Later parsers run as
`python -m lb.control.parsing.parser_process`.
"""

import gc
import io
import json
import os
import resource
import signal
import sys
import traceback
from collections.abc import Callable
from contextlib import redirect_stderr, suppress
from dataclasses import asdict
from pathlib import Path
from typing import IO, Any, NoReturn, TypedDict

import orjson

from lb.config.files.certificates import CheckedPairs, preload_certificate_library
from lb.config.load import (
    ConfigErrors,
    LoadCache,
    LoadedConfig,
    PlacedWarning,
    ValidatedFiles,
    complete_config,
    read_and_validate,
)
from lb.config.plugins.discovery import involves_plugins, preload_builtin_plugins
from lb.config.sections.schema import Config
from lb.config.source import rollout
from lb.config.source.diagnostics import PROBLEMS_MAX, Problem
from lb.config.source.rollout_reader import RolloutReader
from lb.config.source.written import WrittenConfig
from lb.config.validation.table_cache import LARGE_SECTIONS, TableCache, fingerprint
from lb.config.values.secrets import DUMP_PLAINTEXT
from lb.config.values.section import Section, cached_per_section
from lb.ipc.build_id import build_id_on_disk
from lb.ipc.forked_process import ForkedProcess
from lb.ipc.message import Message, encode_message
from lb.support.gc_control import gc_paused
from lb.support.linux import close_fds_except, create_memfd, set_parent_death_signal
from lb.support.text_pool import POOL_KEY, TextPool, add_if_long
from lb.support.typed_json import from_json

PARSE_TIMEOUT_S = 120.0  # The largest config needs about 10 s of CPU time, at a low priority.
START_TIMEOUT_S = 900.0  # At startup there is no running config to keep, so a slow parse must finish.
FORK_LIFETIME_MAX_S = int(START_TIMEOUT_S) + 60  # Ends a fork that its controller has failed to stop.
SEARCH_MAX_S = 2.0  # Seconds for which the search for `.htaccess` files may delay a start or a reload.
CERT_GRACE_S = 10.0  # Seconds to wait for a certificate and key to match while being replaced.
OUTPUT_BYTES_MAX = 128 * 1024 * 1024  # 4 MiB of plain addresses expand to about 80 MiB.
STDERR_BYTES_MAX = 64 * 1024
_OWNER_KEY = "*owner"  # See `PluginEntry.owner`.
STDIN, STDOUT, STDERR = 0, 1, 2


class ParseRequest(Message):
    """
    Parse this instance's config file, with the stored rollout on top of it.

    Attributes:
        proposed_rollout: The file of a proposed rollout, to apply instead of the stored one.
        at_start: Passed to `load`.
        known_digest: The `config_digest` of a config that need not be sent again.
        for_upgrade: Tolerate unusable certificates, because the old version passes on its own.
        written: Passed to `read_and_validate`.
        ignores_rollout: Parse the config file alone.
    """

    path: str
    proposed_rollout: str = ""
    at_start: bool = False
    known_digest: str = ""
    for_upgrade: bool = False
    written: WrittenConfig | None = None
    ignores_rollout: bool = False


class LoadedConfigJson(TypedDict):
    """A `LoadedConfig` as JSON data."""

    config: object  # This is None if the receiver has it already.
    files: list[str]
    digest: str
    warnings: list[str]  # Another version reads these in an upgrade.
    placed_warnings: list[object]
    rollout: object
    checked_pairs: CheckedPairs
    include_patterns: list[str]
    written: object


class ParseResponse(Message):
    """The field that every response has, even if the parser is another `build` than the controller."""

    build: str


class ConfigValid(ParseResponse):
    """The loaded config, and a digest of its `config` field."""

    loaded: LoadedConfigJson
    config_digest: str


class ConfigInvalid(ParseResponse):
    """The first of the config's `count` errors."""

    problems: tuple[Problem, ...]
    count: int


class ParserCrashed(ParseResponse):
    """The last output of a fork that died."""

    output: str


class ParserTimedOut(ParseResponse):
    """The fork reached `FORK_LIFETIME_MAX_S`, for example while the whole machine was paused."""


ParseResult = ParserTimedOut | ConfigValid | ConfigInvalid | ParserCrashed


class ForkedParser(ForkedProcess):
    """A parser process forked from this process."""

    stderr: IO[bytes] | None = None  # Shared with this process; the parser does not write to it.

    def __init__(self, pid: int, stdin: IO[bytes], stdout: IO[bytes]) -> None:
        super().__init__(pid)
        self.stdin = stdin
        self.stdout = stdout


def fork_parser() -> ForkedParser:
    """Fork a parser process. This process must not have threads or an event loop yet."""
    (request_read, request_write), (responses, response) = os.pipe(), os.pipe()
    pid = os.fork()
    if pid == 0:
        status = 1
        try:
            signal.signal(signal.SIGINT, signal.SIG_IGN)  # The supervisor handles Ctrl-C.
            _set_process_name()
            null = os.open(os.devnull, os.O_RDWR)
            for fd in {STDIN, STDOUT} - {request_read, response}:  # The pipes may have been given fd 0 or 1.
                os.dup2(null, fd)
            close_fds_except(STDIN, STDOUT, STDERR, request_read, response)
            with open(request_read, "rb") as requests, open(response, "wb") as to:
                serve(requests, to)
            status = 0
        except BrokenPipeError:
            pass  # The controller has exited.
        finally:
            os._exit(status)
    os.close(request_read)
    os.close(response)
    return ForkedParser(pid, open(request_write, "wb", buffering=0), open(responses, "rb", buffering=0))


def send_parse_request(stdin: IO[bytes], request: ParseRequest) -> None:
    """Send a parse request. Only one with `written` can block, since any path fits in the pipe."""
    stdin.write(encode_message(request) + b"\n")
    stdin.flush()


def main() -> int:
    """Serve parse requests from stdin."""
    _set_process_name()
    serve(sys.stdin.buffer, sys.stdout.buffer)
    return 0


def _set_process_name() -> None:
    # The name only helps to read `ps`, so a read-only /proc must not prevent a reload.
    with suppress(OSError), open("/proc/self/comm", "w") as name:
        name.write("lb-parser")


def serve(requests: IO[bytes], responses: IO[bytes]) -> None:
    """Serve parse requests until end of file."""
    _die_with_parent(os.getppid())
    gc.freeze()  # Forks share these pages only until a collection writes to them.
    cache = LoadCache()
    while line := requests.readline():
        request = from_json(ParseRequest, json.loads(line))
        with gc_paused():
            response = respond(request, cache)
        responses.write(b"%d\n%s" % (len(response), response))
        responses.flush()


def respond(request: ParseRequest, cache: LoadCache) -> bytes:
    """
    Return the JSON response to a request, and fork unless it is certain that no plugin code will run.

    A fork makes both processes fault on each page that they touch, which is a third of the parser's work.
    """
    validated = validate_with_cache(request, cache)
    # At startup, the fork keeps the memory for the first checks out of the long-lived parser.
    if request.at_start or not isinstance(validated, ValidatedFiles) or involves_plugins(validated.config):
        return parse_in_fork(request, validated)
    try:
        with redirect_stderr(io.StringIO()):
            response = encode_message(parse(request, validated))
    except Exception:
        return parse_in_fork(request, None)
    return response if len(response) <= OUTPUT_BYTES_MAX else parse_in_fork(request, None)


def validate_with_cache(request: ParseRequest, cache: LoadCache) -> ValidatedFiles | str | None:
    """
    Do the part of a request that runs no plugin code, and update `cache`.

    After any failure, the fork loads the config without the cache. The result is then None if the config
    is invalid, or else a warning about the internal error.
    """
    try:
        with redirect_stderr(io.StringIO()):  # Nothing reads the pipe, so warnings could fill it.
            validated = read_and_validate(
                request.path,
                os.environ,
                _rollout_source(request),
                cache=cache,
                run_plugins=False,
                written=request.written,
            )
            # What the fork caches is lost with it, so fill these caches here.
            config_to_dict(validated.config)
            preload_builtin_plugins(validated.config)
            preload_certificate_library(validated.config)
    except ConfigErrors:
        return None
    except Exception as error:
        return (
            f"internal error in the validation cache ({type(error).__name__} in {_origin_of(error)}):"
            " the config was validated without the cache, which is only slower; please report this as a bug"
        )
    return validated


def _origin_of(error: Exception) -> str:
    """Return where an exception was raised. Its message might quote a secret from the config."""
    frame = traceback.extract_tb(error.__traceback__)[-1]
    return f"{os.path.basename(frame.filename)}, line {frame.lineno}"


def parse_in_fork(request: ParseRequest, validated: ValidatedFiles | str | None) -> bytes:
    """Run `parse` in a fork. Return its JSON response, or its last output if it died."""
    with open(create_memfd("response"), "w+b") as response, open(create_memfd("output"), "w+b") as output:
        parser, child = os.getpid(), os.fork()
        if child == 0:
            _die_with_parent(parser)
            _parse_and_exit(request, validated, response.fileno(), output.fileno())
        _, status = os.waitpid(child, 0)
        if status == 0:
            response.seek(0)
            return response.read(OUTPUT_BYTES_MAX)
        if os.waitstatus_to_exitcode(status) == -signal.SIGALRM:
            return encode_message(ParserTimedOut(build_id_on_disk()))
        output.seek(max(0, output.seek(0, os.SEEK_END) - STDERR_BYTES_MAX))
        text = output.read(STDERR_BYTES_MAX).decode(errors="replace").strip()
    return encode_message(ParserCrashed(build_id_on_disk(), text or describe_exit(status)))


def describe_exit(status: int) -> str:
    """Describe how a process exited, given its wait status."""
    code = os.waitstatus_to_exitcode(status)
    return f"killed by {signal.Signals(-code).name}" if code < 0 else f"exit status {code}"


def parse(
    request: ParseRequest, validated: ValidatedFiles | str | None = None
) -> ConfigValid | ConfigInvalid:
    """Load the config in this process. `validated` is the result of `validate_with_cache`."""
    build = build_id_on_disk()
    try:
        loaded = _load_config_with_rollout(request, None if isinstance(validated, str) else validated)
    except ConfigErrors as errors:
        return ConfigInvalid(build, errors.problems[:PROBLEMS_MAX], errors.count)
    if isinstance(validated, str):
        loaded = loaded.with_warnings(validated)
    data = loaded_config_to_dict(loaded)
    if request.at_start or request.for_upgrade:
        data["checked_pairs"] = loaded.checked_pairs
    digest = fingerprint(data["config"]).hex()
    if digest == request.known_digest:
        data["config"] = None
    return ConfigValid(build, data, digest)


def _rollout_source(request: ParseRequest) -> Callable[[str], rollout.StoredRollout | None]:
    """Return the `rolled_out` argument of `load`."""
    if request.ignores_rollout:
        return lambda _: None
    if request.proposed_rollout:
        proposed = rollout.read_rollout_file(Path(request.proposed_rollout))
        return lambda _: proposed
    return rollout.read_stored_rollout


def _load_config_with_rollout(request: ParseRequest, validated: ValidatedFiles | None) -> LoadedConfig:
    def complete(validated: ValidatedFiles, retry_s: float, *, at_start: bool) -> LoadedConfig:
        return complete_config(validated, os.environ, retry_s, at_start=at_start, search_s=SEARCH_MAX_S)

    if request.at_start and not request.proposed_rollout:
        # An invalid rollout fails the start, because the local file may lack a login that it has added.
        reader = RolloutReader()
        with reader.explaining_errors():
            if validated is None:
                validated = read_and_validate(request.path, os.environ, reader)
            elif validated.rollout:
                reader(validated.config.instance.data_dir)
            return complete(validated, CERT_GRACE_S, at_start=True)
    validated = validated or read_and_validate(
        request.path, os.environ, _rollout_source(request), written=request.written
    )
    return complete(validated, 0.0 if request.for_upgrade else CERT_GRACE_S, at_start=request.for_upgrade)


def config_to_dict(config: Config) -> dict[str, Any]:
    """
    Convert a config to JSON data, including its secrets.

    Unset values are omitted: with thousands of upstreams nearly all values are defaults, and each
    one would be validated again on loading. A long plugin entry that routes share appears only once.
    """
    data = config.model_dump(
        mode="json", context=DUMP_PLAINTEXT, exclude_unset=True, exclude=set(LARGE_SECTIONS)
    )
    pool: TextPool = {}
    for kind in filter(config.model_fields_set.__contains__, LARGE_SECTIONS):
        data[kind] = {}
        for name, table in getattr(config, kind).items():
            data[kind][name], settings = _table_to_dict(table)
            pool |= settings
    return data | {POOL_KEY: pool} if pool else data


@cached_per_section
def _table_to_dict(table: Section) -> tuple[dict[str, Any], TextPool]:
    """Return a table as JSON data, and the long plugin entries to which it refers."""
    data = table.model_dump(mode="json", context=DUMP_PLAINTEXT, exclude_unset=True)
    pool: TextPool = {}
    for index, entry in enumerate(data.get("plugins", ())):
        own = {key: value for key, value in entry.items() if key == _OWNER_KEY}  # It differs between sites.
        rest = {key: value for key, value in entry.items() if key != _OWNER_KEY}
        if digest := add_if_long(pool, orjson.dumps(rest).decode()):
            data["plugins"][index] = own | {POOL_KEY: digest}
    return data, pool


def with_pooled_entries(data: Any) -> Any:
    """Resolve the references in a result of `config_to_dict`. Equal entries then share their values."""
    if POOL_KEY not in data:
        return data
    pool = {digest: orjson.loads(text) for digest, text in data[POOL_KEY].items()}

    def resolve(table: dict[str, Any]) -> dict[str, Any]:
        shared = pool[table[POOL_KEY]] if POOL_KEY in table else {}
        return shared | {key: value for key, value in table.items() if key != POOL_KEY}

    routes = {
        name: route | {"plugins": list(map(resolve, route["plugins"]))} if "plugins" in route else route
        for name, route in data["route"].items()
    }
    return {key: value for key, value in data.items() if key != POOL_KEY} | {"route": routes}


def loaded_config_to_dict(loaded: LoadedConfig, config_json: object = None) -> LoadedConfigJson:
    """Convert a `LoadedConfig` to JSON data. `config_json` is its config, if already converted."""
    return {
        "config": config_json or config_to_dict(loaded.config),
        "files": list(loaded.files),
        "digest": loaded.digest,
        "warnings": list(loaded.warnings),
        "placed_warnings": list(map(asdict, loaded.placed_warnings)),
        "rollout": loaded.rollout and asdict(loaded.rollout),
        "checked_pairs": {},
        "include_patterns": list(loaded.include_patterns),
        "written": loaded.written and asdict(loaded.written),
    }


def loaded_config_from_dict(
    data: LoadedConfigJson, known: Config | None = None, tables: TableCache | None = None
) -> LoadedConfig:
    """
    Invert `loaded_config_to_dict`.

    `known` is the config, if the parser did not resend it. `tables` supplies the unchanged tables.
    """
    validate = Config.model_validate if tables is None else tables.validate
    return LoadedConfig(
        config=known or validate(with_pooled_entries(data["config"])),
        files=tuple(data["files"]),
        digest=data["digest"],
        placed_warnings=tuple(from_json(PlacedWarning, each) for each in data.get("placed_warnings", ())),
        rollout=from_json(rollout.AppliedRollout, data["rollout"]) if data["rollout"] else None,
        checked_pairs=data["checked_pairs"],
        include_patterns=tuple(data["include_patterns"]),
        written=from_json(WrittenConfig, data["written"]) if data["written"] else None,
    )


def _die_with_parent(parent: int) -> None:
    """Have the kernel kill this process when `parent` exits, even if a plugin or a regex never returns."""
    with suppress(OSError):  # A seccomp filter may deny this.
        set_parent_death_signal(signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(1)  # The parent exited before prctl, so no signal will arrive.


def _parse_and_exit(
    request: ParseRequest, validated: ValidatedFiles | str | None, response: int, output: int
) -> NoReturn:
    """Parse in the fork and exit. The response goes to fd `response`, other output to `output`."""
    status = 1
    try:
        signal.alarm(FORK_LIFETIME_MAX_S)
        gc.disable()  # The fork is short-lived, and collections took a sixth of its time.
        with suppress(OSError):  # A seccomp filter may deny this.
            _, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
            limit = OUTPUT_BYTES_MAX if hard == resource.RLIM_INFINITY else min(hard, OUTPUT_BYTES_MAX)
            resource.setrlimit(resource.RLIMIT_FSIZE, (limit, hard))
        # stdin may be the pipe from which the parser reads its requests.
        os.dup2(os.open(os.devnull, os.O_RDONLY), STDIN)
        os.dup2(output, STDOUT)
        os.dup2(output, STDERR)
        data = encode_message(parse(request, validated))
        with open(response, "wb", closefd=False) as file:
            file.write(data)
        status = 0
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        os._exit(status)


if __name__ == "__main__":
    sys.exit(main())
