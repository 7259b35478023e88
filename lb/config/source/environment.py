"""Expansion of `${VAR}` and `${VAR:-default}` in string values, after TOML parsing."""

import re
from collections.abc import Iterator, Mapping

from lb.config.source.findings import Cause
from lb.support.fast_dataclass import dataclass

# `$${` is a literal `${`. Any other `$`, as in `~^/x$`, is literal too.
_VARIABLE = re.compile(
    r"\$\$(?=\{)|\$\{(?P<name>[A-Za-z_][A-Za-z0-9_]*)(?::-(?P<default>[^}]*))?\}|\$\{[^}]*\}?"
)
VARIABLE_REFERENCE = re.compile(r"\$\{[A-Za-z_][A-Za-z0-9_]*\}")


@dataclass(frozen=True, slots=True)
class UnresolvedVariable:
    """A variable reference that could not be expanded, and the reason."""

    reference: str
    message: str
    hint: str
    cause: Cause | None = None


def expand_variables(text: str, environ: Mapping[str, str]) -> tuple[str, list[UnresolvedVariable]]:
    """
    Return the expanded text and the references that failed, which are left unchanged.

    A default also applies if the variable is set but empty.
    """
    unset: list[UnresolvedVariable] = []

    def keep_unresolved(reference: str, message: str, hint: str, cause: Cause | None = None) -> str:
        unset.append(UnresolvedVariable(reference, message, hint, cause))
        return reference

    def substitute(found: re.Match[str]) -> str:
        reference, name, default = found[0], found["name"], found["default"]
        if reference == "$$":
            return "$"
        if name is None:
            # Do not quote the text: it may be a secret that happens to contain "${".
            hint = 'write "$${" for a literal "${", or a variable such as "${PORT:-80}"'
            return keep_unresolved(reference, '"${" is not followed by a valid variable name and "}"', hint)
        current = environ.get(name)
        if current is None and default is None:
            hint = unset_hint(name, "set it (a running instance sees a new variable only after a restart)")
            cause = Cause("unset-variable", name)
            return keep_unresolved(reference, f"environment variable {name} is not set", hint, cause)
        if current is not None and not _is_valid_utf8(current):
            hint = "set it to a UTF-8 value"
            return keep_unresolved(reference, f"environment variable {name} is not valid UTF-8", hint)
        return current or default or ""

    return (_VARIABLE.sub(substitute, text), unset) if "${" in text else (text, unset)


def unset_hint(name: str, how_to_set: str) -> str:
    """Return the remedies for a variable that is not set."""
    return f'{how_to_set}, or give a default: "${{{name}:-...}}"'


def has_variables(text: str) -> bool:
    """Whether `text` references an environment variable."""
    return any(found["name"] is not None for found in _VARIABLE.finditer(text))


def variable_values(text: str, environ: Mapping[str, str]) -> dict[str, str]:
    """Return the value of each environment variable that `text` references, by name."""
    names = (found["name"] for found in _VARIABLE.finditer(text))
    return {name: environ.get(name, "") for name in names if name is not None}


def empty_variables(text: str, environ: Mapping[str, str]) -> Iterator[str]:
    """Yield the name of each variable in `text` that is set but empty, and has no default."""
    for found in _VARIABLE.finditer(text):
        if found["name"] is not None and found["default"] is None and environ.get(found["name"]) == "":
            yield found["name"]


def _is_valid_utf8(value: str) -> bool:
    return not any("\ud800" <= char <= "\udfff" for char in value)
