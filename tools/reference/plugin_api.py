"""Generate docs/reference/plugin-api.md from the docstrings of `lb.plugin` and `lb.testing`."""

import ast
import inspect
from annotationlib import Format
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path
from types import ModuleType

import lb.plugin
import lb.testing
from lb.plugin import config_types

PAGE = Path(__file__).parents[2] / "docs/reference/plugin-api.md"
INTRODUCTION = """\
# Plugin API reference

<!-- Generated from the docstrings by `make docs`. Do not edit. -->

For an introduction, see [Writing plugins](../guides/writing-plugins.md).

## How plugins run

- Accord loads each `*.py` file in `plugins.dirs`, unless its name starts with `_` or `test_`. \
Each file defines one plugin, whose `name` must be unique, and other users must not be able to write to it.
- A package declares its plugin as an entry point in the group `accord_lb.plugins`, \
and the operator lists that name in `plugins.enable`. \
A new version of the package needs `lb upgrade`, because a reload does not import it again.
- If a plugin's code and settings are unchanged, a reload keeps its object and its state.
- `on_request` runs in the config's order until a plugin returns a response, \
and `on_response` runs in the reverse order. \
`on_response` is not called if the backend accepts a protocol upgrade, such as a WebSocket.
- Accord cancels an async hook after 30 seconds, or earlier if the request ends.
- Run CPU-intensive work with `asyncio.to_thread`, and limit the concurrent calls, because Accord does not.
- `req.rewrite` does not change the route, so the plugin must check that the client may use the new path.
- A custom health check must use only asynchronous I/O, or it also stalls reloads and the admin API.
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
        if value is lb.testing.call_async:
            yield from (f"### `{name}()`", "The asynchronous form of `call()`, with the same arguments.")
        elif inspect.isfunction(value):
            yield from (f"### `{name}()`", f"`{_signature(name, value)}`", inspect.getdoc(value) or "")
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
            methods.append(f"- `{_signature(name, member)}`: {' '.join(member.__doc__.split())}")
    fields = [
        f"`{ast.unparse(node.target)}: {ast.unparse(node.annotation)}`"
        for node in definition.body
        if isinstance(node, ast.AnnAssign) and not ast.unparse(node.target).startswith("_")
    ]
    if fields and not attributes:
        yield f"Fields: {', '.join(fields)}."
    if attributes or methods:
        yield "\n".join(attributes + methods)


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


def _signature(name: str, function: Callable[..., object]) -> str:
    """Return a function's parameters with their defaults, and its return type unless that is None."""
    signature = inspect.signature(function, annotation_format=Format.STRING)
    parameters = [
        each.replace(annotation=each.empty) for each in signature.parameters.values() if each.name != "self"
    ]
    prefix = "async " if inspect.iscoroutinefunction(function) else ""
    returns = "" if signature.return_annotation == "None" else f" -> {signature.return_annotation}"
    return f"{prefix}{name}{inspect.Signature(parameters)}{returns}".replace("Ellipsis", "...")


if __name__ == "__main__":
    PAGE.write_text(page())
