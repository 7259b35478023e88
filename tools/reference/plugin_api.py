"""Generate docs/reference/plugin-api.md from the docstrings of `lb.plugin` and `lb.testing`."""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from types import ModuleType

import lb.plugin
import lb.testing
from lb.plugin import config_types

PAGE = Path(__file__).parents[2] / "docs/reference/plugin-api.md"
INTRODUCTION = """\
# Plugin API reference

This page lists the Python classes and functions that plugins and their tests can use.
For an introduction, see [Writing plugins](../guides/writing-plugins.md).
`make docs` generates this page from the source code.
"""


def page() -> str:
    """Return the page as Markdown."""
    blocks = [INTRODUCTION.rstrip()]
    for module in (lb.plugin, lb.testing):
        blocks += [f"## `{module.__name__}`", *_exports(module)]
    blocks += ["## Setting types", "Use these types from `lb.plugin` for the fields of `Config`."]
    blocks.append("\n".join(_attributes(ast.parse(inspect.getsource(config_types)).body)))
    return "\n\n".join(blocks) + "\n"


def _exports(module: ModuleType) -> Iterator[str]:
    for name in module.__all__:
        value = getattr(module, name)
        if inspect.isfunction(value):
            yield from (f"### `{name}()`", *_function(name, value))
        elif inspect.isclass(value):
            yield from (f"### `{name}`", inspect.getdoc(value) or "", *_members(value))


def _members(cls: type) -> Iterator[str]:
    [definition] = ast.parse(inspect.getsource(cls)).body
    assert isinstance(definition, ast.ClassDef)
    attributes = list(_attributes(definition.body))
    methods: list[str] = []
    inherited = vars(cls.__base__) if cls in (lb.plugin.Request, lb.plugin.Response) else {}
    for name, member in {**inherited, **vars(cls)}.items():
        if name.startswith("_") or not member.__doc__:
            continue
        if isinstance(member, property):
            attributes.append(f"- `{name}`: {' '.join(member.__doc__.split())}")
        elif inspect.isfunction(member):
            methods += [f"#### `{cls.__name__}.{name}()`", *_function(name, member)]
    fields = [
        f"`{ast.unparse(node.target)}: {ast.unparse(node.annotation)}`"
        for node in definition.body
        if isinstance(node, ast.AnnAssign) and not ast.unparse(node.target).startswith("_")
    ]
    if fields and not attributes:
        yield f"Fields: {', '.join(fields)}."
    if attributes:
        yield "\n".join(attributes)
    yield from methods


def _attributes(body: list[ast.stmt]) -> Iterator[str]:
    """Yield a list item for each assignment that is followed by a docstring."""
    for node, after in pairwise(body):
        if (
            isinstance(node, ast.Assign | ast.AnnAssign)
            and isinstance(after, ast.Expr)
            and isinstance(after.value, ast.Constant)
        ):
            target = node.targets[0] if isinstance(node, ast.Assign) else node.target
            yield f"- `{ast.unparse(target)}`: {' '.join(str(after.value.value).split())}"


def _function(name: str, function: object) -> Iterator[str]:
    assert callable(function)
    # Annotations are strings, which `inspect` prints in quotes.
    signature = re.sub(r"(: |-> )'([^']*)'", r"\1\2", str(inspect.signature(function)))
    signature = signature.replace("(self, ", "(").replace("(self)", "()")
    prefix = "async def" if inspect.iscoroutinefunction(function) else "def"
    yield f"```python\n{prefix} {name}{signature}\n```"
    yield inspect.getdoc(function) or ""


if __name__ == "__main__":
    PAGE.write_text(page())
