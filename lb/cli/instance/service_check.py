"""
Validates a config as its systemd service would load it.

Root first loads the config with the service's environment and copies of its credentials. That shows which
paths the config uses. They are compared with the sandbox, and then tested as the service's user.
"""

import os
import re
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from lb.cli.instance.checked_config import CheckedConfig
from lb.cli.instance.service_addresses import address_warnings
from lb.cli.instance.service_paths import PathChecks
from lb.cli.instance.service_unit import ServiceUnit, credentials_path
from lb.cli.instance.service_user import ServiceUser, UnknownAccountError, user_of_unit
from lb.config.files.log_files import log_file_warnings
from lb.config.load import ConfigErrors, Problem, complete_config, load, read_and_validate
from lb.config.source.environment import unset_hint
from lb.config.source.findings import Cause
from lb.config.source.rollout import RolloutSource
from lb.config.source.sources import CandidateFile
from lb.config.validation.validate import build_config_errors
from lb.errors import OperatorError, error_reason

# These settings change which files or variables the service sees, in ways that this check does not follow.
UNSUPPORTED_SETTINGS = (
    *("RootDirectory", "RootImage", "MountImages", "ExtensionImages", "ExtensionDirectories"),
    *("LoadCredentialEncrypted", "SetCredentialEncrypted", "ImportCredential", "PassEnvironment", "PAMName"),
)


class NotCheckedError(OperatorError):
    """This user cannot find out whether the service would accept the config."""

    def __init__(self, unit: ServiceUnit, reason: str) -> None:
        super().__init__(
            f"cannot tell whether {unit.name} would start with {unit.config_path()}: {reason}",
            "run `lb check` as root on the service's machine",
        )


def check_as_service(
    unit: ServiceUnit, draft: CandidateFile | None, rolled_out: RolloutSource
) -> CheckedConfig:
    """
    Validate the config of a service, with `draft` in place of one of its files. See `load` for `rolled_out`.

    Raises:
        ConfigErrors: The service would not start, or could not use one of the config's paths.
        NotCheckedError: No error was found, but this process lacks the privileges for the whole check.
    """
    try:
        user = user_of_unit(unit)
    except UnknownAccountError as error:
        raise _unit_error(unit, error.message, error.hint) from None
    if os.geteuid() not in (0, user.uid):
        _report_errors_without_privileges(unit, draft)
        raise NotCheckedError(unit, f"only root can check as the user {user.name}")
    with ExitStack() as stack:
        try:
            copies = stack.enter_context(_private_directory(user))
            if draft:  # Tools such as Ansible keep the candidate where only root can read it.
                draft = draft._replace(file=_share(copies / "draft", Path(draft.file).read_bytes(), user))
        except OSError as error:
            raise NotCheckedError(unit, f"cannot create a temporary file: {error_reason(error)}") from None
        environ = _prepare_start(unit, user, copies / "credentials")
        try:
            with _environment(environ):
                return _load_as_service(unit, user, draft, rolled_out, str(copies))
        except ConfigErrors as error:
            problems = (_for_service(each, unit, copies / "credentials") for each in error.problems)
            raise ConfigErrors(problems, error.count) from None


def _load_as_service(
    unit: ServiceUnit, user: ServiceUser, draft: CandidateFile | None, rolled_out: RolloutSource, copies: str
) -> CheckedConfig:
    path, environ = unit.config_path(), dict(os.environ)
    validated = read_and_validate(path, environ, rolled_out, draft=draft)
    loaded = complete_config(validated, environ)
    checks = PathChecks(unit, user, validated, loaded, draft, copies)
    checks.check_sandbox()
    checks.check_data_format()
    with ExitStack() as stack:
        try:
            if os.geteuid() != user.uid:
                stack.enter_context(user.impersonate())
        except OSError as error:  # In a container, root may not be allowed to switch users.
            raise NotCheckedError(unit, f"cannot switch to {user.name}: {error_reason(error)}") from None
        checks.check_permissions()
        if checks.findings or validated.files.problems:
            raise build_config_errors(validated.files, checks.findings)
        loaded = load(path, environ, rolled_out=rolled_out, draft=draft)
    skipped = [*checks.skipped, *(f"{key} in {unit.name}" for key in _unsupported_settings(unit))]
    # Unlike the loader, `checks` knows which directories systemd creates for the logs.
    kept = tuple(each for each in loaded.placed_warnings if each.check != log_file_warnings.__name__)
    warnings = [*checks.warnings, *address_warnings(unit, loaded.config)]
    warnings += (f"the service may still fail, because this check ignores {each}" for each in skipped)
    loaded = replace(loaded, placed_warnings=kept).with_warnings(*warnings)
    return CheckedConfig(loaded, environ, is_complete=not skipped)


def _report_errors_without_privileges(unit: ServiceUnit, draft: CandidateFile | None) -> None:
    """Raise ConfigErrors for the mistakes in the config's own text, if this user can read all of it."""
    try:
        environ = unit.environment()
    except OSError:
        return
    try:
        read_and_validate(unit.config_path(), environ, draft=draft, run_plugins=False)
    except ConfigErrors as error:
        if not any(each.cause and each.cause.kind == "permission-denied" for each in error.problems):
            raise


def _unsupported_settings(unit: ServiceUnit) -> Iterator[str]:
    yield from (key for key in UNSUPPORTED_SETTINGS if unit.values(key))
    yield from (key for key in ("BindPaths", "BindReadOnlyPaths") if ":" in " ".join(unit.words(key)))


def _prepare_start(unit: ServiceUnit, user: ServiceUser, credentials: Path) -> dict[str, str]:
    """Do what systemd does before it runs Accord, and return the environment, or raise ConfigErrors."""
    try:
        environ = {"USER": user.name, "LOGNAME": user.name, "HOME": user.home, **unit.environment()}
        for name, content in dict(_read_credentials(unit)).items():
            environ["CREDENTIALS_DIRECTORY"] = os.path.dirname(_share(credentials / name, content, user))
        for key in ("ReadWritePaths", "ReadOnlyPaths", "InaccessiblePaths"):
            for path in (each for each in unit.words(key) if not each.startswith("-")):
                os.stat(path.removeprefix("+"))
    except OSError as error:
        reason = f"{error.filename}: {error_reason(error)}"
        if isinstance(error, PermissionError):
            raise NotCheckedError(unit, reason) from None
        hint = "create it, or remove the line that names it; `systemctl cat` shows that line"
        raise _unit_error(unit, f"systemd cannot start the service without {reason}", hint) from None
    return environ


def _read_credentials(unit: ServiceUnit) -> Iterator[tuple[str, bytes]]:
    """Yield the name and content of each credential. Of two with the same name, the later one applies."""
    defaults = dict(each.partition(":")[::2] for each in unit.values("SetCredential"))
    for name, text in defaults.items():
        yield name, os.fsencode(text).decode("unicode_escape", "replace").encode("latin-1", "replace")
    for name, given in (each.partition(":")[::2] for each in unit.values("LoadCredential")):
        stores = ("/etc/credstore", "/run/credstore", "/usr/lib/credstore")
        source = next(filter(os.path.exists, (Path(each, given or name) for each in stores)), None)
        if source is None and os.path.isabs(given) and name not in defaults:
            source = Path(given)  # Reading it raises the error.
        if source is not None and source.is_dir():
            for file in filter(Path.is_file, source.rglob("*")):
                yield "_".join((name, *file.relative_to(source).parts)), file.read_bytes()
        elif source is not None:
            yield name, source.read_bytes()


@contextmanager
def _private_directory(user: ServiceUser) -> Iterator[Path]:
    """Provide a temporary directory that the service's group can list, but not change."""
    # Root's $TMPDIR may be closed to other users.
    directory = Path(tempfile.mkdtemp(prefix="lb-check-", dir="/tmp"))
    try:
        (directory / "credentials").mkdir()
        for each in (directory / "credentials", directory):
            os.chown(each, -1, user.groups[0])
            each.chmod(0o750)
        yield directory
    finally:
        shutil.rmtree(directory)


def _share(path: Path, content: bytes, user: ServiceUser) -> str:
    """Write a file in `_private_directory` that only `user` can read, and return its name."""
    path.touch(0o600)
    path.write_bytes(content)
    path.chmod(0o400)
    os.chown(path, user.uid, -1)  # The service's group may be shared, such as www-data.
    return str(path)


@contextmanager
def _environment(environ: Mapping[str, str]) -> Iterator[None]:
    """Temporarily replace the process's environment, which plugins may read."""
    saved = dict(os.environ)
    os.environ.clear()
    os.environ.update(environ)
    try:
        yield
    finally:
        os.environ.clear()
        os.environ.update(saved)


def _for_service(problem: Problem, unit: ServiceUnit, credentials: Path) -> Problem:
    """Rewrite an error so that it names the service's own files."""
    real = credentials_path(unit.name)
    message, hint = problem.message.replace(str(credentials), real), problem.hint
    match problem.cause:
        case Cause(kind="unset-variable", subject=name):
            place = next(iter(unit.environment_files()), f"Environment= in {unit.name}")
            message += f" for {unit.name}"
            hint = unset_hint(name, f"set it in {place} and restart the service")
            if _has_export_line(place):
                hint = f"remove the word `export` in {place}, because systemd ignores such lines, or {hint}"
        case Cause(kind="missing-file", subject=file) if Path(file).is_relative_to(credentials):
            hint = f"add a LoadCredential line for it to {unit.name}, or write the original file's path"
        case Cause(kind="missing-file", subject=file) if Path(file).is_relative_to(real):
            hint = "write the directory as ${CREDENTIALS_DIRECTORY}, because it exists only in the service"
    return replace(problem, message=message, hint=hint)


def _has_export_line(environment_file: str) -> bool:
    with suppress(OSError):
        return bool(re.search(rb"(?m)^[ \t]*export\s", Path(environment_file).read_bytes()))
    return False


def _unit_error(unit: ServiceUnit, message: str, hint: str) -> ConfigErrors:
    return ConfigErrors([Problem(unit.path, 0, 0, message, hint=hint)])
