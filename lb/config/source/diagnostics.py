"""Config errors with source positions, and their rendering as text."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from typing import Any

from lb.config.source.findings import Cause, ConfigFinding
from lb.config.source.toml_positions import Path
from lb.config.values.redaction import redact_password
from lb.errors import ExitCode, OperatorError
from lb.support.fast_dataclass import dataclass
from lb.support.sanitize import sanitize

PROBLEMS_MAX = 100  # A garbage file has endless errors; only this many are listed.
SOURCE_COLUMNS_MAX = 160  # Longer quoted lines are trimmed around the error.


@dataclass(frozen=True, slots=True)
class Problem:
    """One config error. The admin API publishes it without `cause`, as a `ConfigError`."""

    file: str
    line: int
    column: int
    message: str
    source_line: str = ""
    width: int = 1
    hint: str = ""
    at: int = 0
    cause: Cause | None = None

    def __post_init__(self) -> None:
        for name in ("file", "message", "hint"):  # These may quote untrusted input.
            setattr(self, name, sanitize(redact_password(getattr(self, name))))

    def __str__(self) -> str:
        if self.line == 0:
            hint = f"; {self.hint}" if self.hint else ""
            return f"{self.file}: error: {self.message}{hint}"
        source, before = self.source_line, (self.at or self.column) - 1
        # Preserve tabs, so that the caret lines up.
        pad = "".join("\t" if char == "\t" else " " for char in source[:before])
        width = max(1, min(self.width, len(source) - before))
        carets = f"{'^' * width} {self.hint}".rstrip()
        return (
            f"{self.file}:{self.line}:{self.column}: error: {self.message}\n"
            f"{self.line:>5} | {source}\n"
            f"      | {pad}{carets}"
        )


@dataclass(frozen=True, slots=True)
class PlacedWarning:
    """A warning with its place, if it has one. `path` and `check` are those of its `ConfigFinding`."""

    message: str
    file: str = ""
    line: int = 0
    path: Path = ()
    check: str = ""

    def __str__(self) -> str:
        place = f"{self.file}:{self.line}" if self.line else self.file
        return f"{sanitize(place)}: {self.message}" if place else self.message


class ConfigErrors(OperatorError):  # noqa: N818  # plural, because it holds all errors
    """An invalid config. The message is what `lb check` prints."""

    exit_status = ExitCode.INVALID_CONFIG

    def __init__(
        self,
        problems: Iterable[Problem],
        count: int = 0,
        findings: Mapping[Problem, ConfigFinding] | None = None,
    ) -> None:
        """
        Args:
            count: The total number of errors, if `problems` lists only some.
            findings: The origin of each problem that is about a key path. It is not redacted.
        """
        self.findings = findings or {}
        found = tuple(problems)
        assert found, "internal error: a config error lists no problem"
        self.problems = found[:PROBLEMS_MAX]
        self.count = max(count, len(found))
        super().__init__(format_problems(self.problems, self.count))

    @property
    def summary(self) -> str:
        """A one-line summary: the first error and the number of others."""
        first = str(self.problems[0]).partition("\n")[0].replace(": error: ", ": ")
        more = self.count - 1
        return first + (f" (and {more} more: see lb check)" if more else "")

    def on_one_line(self, chars_max: int) -> str:
        """List the errors with their remedies: the first one, and as many more as fit in `chars_max`."""
        parts: list[str] = []
        for problem in self.problems:
            place = f"{problem.file}:{problem.line}:{problem.column}" if problem.line else problem.file
            part = f"{place}: {problem.message}" + (f"; {problem.hint}" if problem.hint else "")
            chars_max -= len(part) + len(" | ")
            if parts and chars_max < 0:
                break
            parts.append(part)
        more = self.count - len(parts)
        return " | ".join(parts) + (f" (and {more} more: see lb check)" if more else "")

    def to_dict(self) -> dict[str, Any]:
        """Return the JSON form used by `POST /v1/config/reload`."""
        return {
            "errors": [
                {key: value for key, value in asdict(each).items() if key != "cause"}
                for each in self.problems
            ],
            "count": self.count,
            "text": self.message,
        }


def format_problems(problems: Sequence[Problem], count: int) -> str:
    """Format the errors one after another, followed by the total count."""
    lines = [str(problem) for problem in problems]
    if count > len(lines):
        lines.append(f"... and {count - len(lines)} more")
    if any("**" in problem.source_line for problem in problems):
        lines.append("Values that could be secrets are shown as asterisks.")
    lines.append(f"{count} error{'' if count == 1 else 's'}; nothing was changed")
    return "\n".join(lines)


def trim_source_line(source: str, column: int) -> tuple[str, int]:
    """
    Trim a long line around `column`, and return the excerpt and the column within it.

    Control characters become question marks, so that they never reach a terminal.
    """
    start = 0
    if len(source) > SOURCE_COLUMNS_MAX:
        start = max(0, min(column - 1 - SOURCE_COLUMNS_MAX // 2, len(source) - SOURCE_COLUMNS_MAX))
    lead = "..." if start else ""
    text = source[start : start + SOURCE_COLUMNS_MAX]
    clean = "".join(char if char.isprintable() or char == "\t" else "?" for char in text)
    return lead + clean, column - start + len(lead)
