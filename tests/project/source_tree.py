"""Reads the project's Python files and their imports, for the checks of the architecture."""

import ast
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from lb.traits.table import PLUGINS_WITH_CHECKS

ROOT = Path(__file__).resolve().parents[2]


@dataclass(frozen=True)
class Import:
    """An internal or external import, as a dotted name."""

    name: str
    line: int
    typing_only: bool


@dataclass(frozen=True)
class Source:
    """One Python file, parsed."""

    path: str  # Relative to the root, with forward slashes.
    text: str
    tree: ast.Module

    @property
    def module(self) -> str:
        """Return the dotted module name. A package is named after its directory."""
        return self.path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")

    def where(self, line: int) -> str:
        """Return a location that editors can jump to."""
        return f"{self.path}:{line}"


@cache
def sources(workdir: str) -> tuple[Source, ...]:
    """Return all Python files under a project directory."""
    found = []
    for path in sorted((ROOT / workdir).rglob("*.py")):
        text = path.read_text()
        found.append(Source(path.relative_to(ROOT).as_posix(), text, ast.parse(text)))
    return tuple(found)


def everything() -> tuple[Source, ...]:
    """Return all of the project's Python files."""
    return sources("lb") + sources("tests") + sources("bench") + sources("plugins") + sources("tools")


@cache
def modules() -> dict[str, Source]:
    """Return the package's files by module name."""
    return {source.module: source for source in sources("lb")}


def statements(node: ast.AST) -> Iterator[ast.AST]:
    """Return the nodes inside a node, skipping expressions, which are many and define nothing."""
    return (child for child in ast.iter_child_nodes(node) if not isinstance(child, ast.expr))


@cache
def imports_of(source: Source) -> tuple[Import, ...]:
    """Return all of a file's imports, and whether each is only for type checking."""

    def walk(node: ast.AST, typing_only: bool) -> Iterator[Import]:
        for child in statements(node):
            if isinstance(child, ast.Import):
                for alias in child.names:
                    yield Import(alias.name, child.lineno, typing_only)
            elif isinstance(child, ast.ImportFrom) and child.module:
                for alias in child.names:
                    whole = f"{child.module}.{alias.name}"
                    name = whole if whole in modules() else child.module
                    yield Import(name, child.lineno, typing_only)
            elif isinstance(child, ast.If) and "TYPE_CHECKING" in ast.unparse(child.test):
                for part in child.body:
                    yield from walk(ast.Module([part], []), True)
                for part in child.orelse:
                    yield from walk(ast.Module([part], []), typing_only)
            else:
                yield from walk(child, typing_only)

    return tuple(walk(source.tree, False))


@cache
def all_nodes(source: Source) -> tuple[ast.AST, ...]:
    """Return all syntax nodes of a file, which many tests search."""
    return tuple(ast.walk(source.tree))


def nodes[Node: ast.AST](source: Source, kind: type[Node]) -> Iterator[Node]:
    """Return a file's syntax nodes of one kind."""
    return (node for node in all_nodes(source) if isinstance(node, kind))


def functions(source: Source) -> Iterator[tuple[str, ast.FunctionDef | ast.AsyncFunctionDef]]:
    """Return a file's functions with their qualified names, such as Class.method."""

    def walk(node: ast.AST, prefix: str) -> Iterator[tuple[str, ast.FunctionDef]]:
        for child in statements(node):
            if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef):
                yield prefix + child.name, child  # type: ignore[misc]  # Either kind will do.
                yield from walk(child, f"{prefix}{child.name}.")
            elif isinstance(child, ast.ClassDef):
                yield from walk(child, f"{prefix}{child.name}.")
            else:
                yield from walk(child, prefix)

    yield from walk(source.tree, "")


def cycles(graph: dict[str, set[str]]) -> set[frozenset[str]]:
    """Return each largest group of modules that all import each other, directly or indirectly."""

    def reachable(start: str) -> set[str]:
        found, left = set[str](), [start]
        while left:
            new = graph[left.pop()] - found
            found |= new
            left += new
        return found

    reach = {name: reachable(name) for name in graph}
    return {frozenset(each for each in reach[name] if name in reach[each]) for name in graph} - {frozenset()}


IMPORTED_BY_NAME = {
    "lb.config.plugins.builtin_checks": [
        Import(f"lb.builtin.{name}.checks", 0, typing_only=False) for name in PLUGINS_WITH_CHECKS
    ],
}


def closure(start: str) -> dict[str, str]:
    """Return everything that `start` imports transitively, each with its importer."""
    found, left = {start: "the start"}, [start]
    while left:
        source = modules()[left.pop()]
        for imported in (*imports_of(source), *IMPORTED_BY_NAME.get(source.module, ())):
            if imported.typing_only:
                continue
            parts = imported.name.split(".")
            names = [".".join(parts[:end]) for end in range(1, len(parts) + 1)]
            for name in names if parts[0] == "lb" else names[:1]:
                if name not in found:
                    found[name] = source.module
                    if name in modules():
                        left.append(name)
    return found
