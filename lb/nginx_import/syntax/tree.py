"""The tree of directives that an nginx config consists of."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from lb.errors import ExitCode, OperatorError
from lb.support.sanitize import sanitize

# The entries of these blocks are data, even if they look like directives.
TABLES: Final = frozenset({"map", "geo", "types", "split_clients", "charset_map", "match"})


class NginxSyntaxError(OperatorError):
    """nginx would refuse the config too, or it exceeds a limit."""

    exit_status = ExitCode.INVALID_CONFIG

    def __init__(self, file: str, line: int, problem: str) -> None:
        super().__init__(sanitize(f"{file}:{line}: {problem}" if line else f"{file}: {problem}"))


@dataclass(eq=False, slots=True)
class Directive:
    """One directive, with unquoted arguments. An `include` remains only if its file is missing."""

    name: str
    args: tuple[str, ...]
    file: str
    line: int
    parent: Directive | None = field(default=None, repr=False)
    is_block: bool = False
    children: list[Directive] = field(default_factory=list, repr=False)
    _by_name: dict[str, list[Directive]] = field(default_factory=dict, repr=False)

    @property
    def place(self) -> str:
        """The file and line, as in `sites/shop.conf:12`."""
        return f"{self.file}:{self.line}"

    def add(self, child: Directive) -> None:
        """Append a directive to this block."""
        child.parent = self
        self.children.append(child)
        self._by_name.setdefault(child.name, []).append(child)

    def find(self, *names: str) -> list[Directive]:
        """Return the directives of this block that have one of the names, in their order."""
        present = [name for name in names if name in self._by_name]
        if len(present) > 1:
            return [each for each in self.children if each.name in present]
        return list(self._by_name[present[0]]) if present else []

    def first(self, *names: str) -> Directive | None:
        """Return the first directive of this block that has one of the names."""
        return next(iter(self.find(*names)), None)

    def scopes(self) -> Iterator[Directive]:
        """Yield this directive, and then the blocks around it."""
        scope: Directive | None = self
        while scope is not None:
            yield scope
            scope = scope.parent

    def inherited(self, *names: str) -> list[Directive]:
        """Apply nginx's inheritance: the innermost block that has any of these replaces all outer ones."""
        return next((found for scope in self.scopes() if (found := scope.find(*names))), [])

    def walk(self) -> Iterator[Directive]:
        """Yield all directives below this one, except for the rows of tables such as `map`."""
        for child in self.children:
            yield child
            if child.name not in TABLES:
                yield from child.walk()


@dataclass(frozen=True, slots=True)
class NginxConfig:
    """A config with its includes. Relative file names in it refer to `directory`."""

    root: Directive
    directory: str
    assumed_includes: tuple[Directive, ...] = ()  # Missing files for which the stock content is used.

    @property
    def http(self) -> Directive:
        """The `http` block, or the whole file if it is meant to be included in one."""
        return self.root.first("http") or self.root
