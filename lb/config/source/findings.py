"""What a check has found in a config. Programs read these fields, and never the wording of a message."""

from collections.abc import Iterable
from enum import Enum
from typing import TYPE_CHECKING, Final, Literal

from lb.support.fast_dataclass import dataclass

if TYPE_CHECKING:  # Every command imports this module, and few need the TOML parser.
    from lb.config.source.toml_positions import Path

LISTED_MAX: Final = 10  # Warnings of one kind that are listed.


@dataclass(frozen=True, slots=True)
class Cause:
    """A cause for which a command may know a better remedy. `subject` names the variable or the file."""

    kind: Literal["unset-variable", "missing-file", "permission-denied"]
    subject: str


class Severity(Enum):
    """An error refuses the config. A warning describes a setting that is valid, but probably unintended."""

    ERROR = "error"
    WARNING = "warning"


@dataclass(frozen=True, slots=True)
class Fix:
    """An edit that resolves a finding: add `value` to the list `key` of its route. It is not redacted."""

    key: str
    value: str


@dataclass(frozen=True, slots=True)
class ConfigFinding:
    """
    An error or a warning at a key path, before its source position is looked up.

    Attributes:
        at_key: It points at the key rather than the value.
        secret: The value is a plugin's secret setting, which the schema does not know about.
        check: The name of the check that has found it, which `run_checks` sets.
    """

    path: Path
    message: str
    hint: str = ""
    at_key: bool = False
    secret: bool = False
    severity: Severity = Severity.ERROR
    fix: Fix | None = None
    cause: Cause | None = None
    check: str = ""


def error_at_key(path: Path, message: str, hint: str, fix: Fix | None = None) -> ConfigFinding:
    """Return an error about a whole setting or table, as opposed to its value."""
    return ConfigFinding(path, message, hint, at_key=True, fix=fix)


def warning(path: Path, message: str) -> ConfigFinding:
    """Return a warning. No line is quoted with it, so the message names its subject and its remedy."""
    return ConfigFinding(path, message, at_key=True, severity=Severity.WARNING)


def errors_in(findings: Iterable[ConfigFinding]) -> list[ConfigFinding]:
    """Return the findings that refuse the config."""
    return [each for each in findings if each.severity is Severity.ERROR]


def cause_of(error: OSError, file: str) -> Cause | None:
    """Return why a file could not be read."""
    if isinstance(error, FileNotFoundError):
        return Cause("missing-file", file)
    return Cause("permission-denied", file) if isinstance(error, PermissionError) else None
