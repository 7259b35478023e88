"""A minimal TOML writer for `lb config show`."""

import re
from collections.abc import Iterator, Mapping
from typing import Any

_BARE = re.compile(r"[A-Za-z0-9_-]+")
_ESCAPES = {'"': '\\"', "\\": "\\\\", "\n": "\\n", "\t": "\\t", "\r": "\\r"}


def dumps(tree: Mapping[str, Any]) -> str:
    """Render a tree of plain values. `None` is omitted, because TOML has no null."""
    return "\n".join(_document_lines(tree)).strip() + "\n"


def format_value(item: Any) -> str:
    """Render one value inline."""
    match item:
        case bool():
            return "true" if item else "false"
        case str():
            return _format_string(item)
        case Mapping():
            pairs = [f"{format_key(k)} = {format_value(v)}" for k, v in item.items() if v is not None]
            return f"{{ {', '.join(pairs)} }}" if pairs else "{}"
        case list() | tuple():
            return f"[{', '.join(map(format_value, item))}]"
        case _:
            return str(item)


def format_key(name: str) -> str:
    """Render a key, quoted if necessary."""
    return name if _BARE.fullmatch(name) else _format_string(name)


def _document_lines(tree: Mapping[str, Any]) -> Iterator[str]:
    for name, item in tree.items():
        if item is not None and not isinstance(item, Mapping):
            yield f"{format_key(name)} = {format_value(item)}"
    for name, item in tree.items():
        if not isinstance(item, Mapping):
            continue
        if item and all(isinstance(inner, Mapping) for inner in item.values()):
            for inner_name, inner in item.items():
                yield from _named_table_lines(f"{format_key(name)}.{format_key(inner_name)}", inner)
        elif item:
            yield from ("", f"[{format_key(name)}]", *_table_lines(item))


def _named_table_lines(header: str, table: Mapping[str, Any]) -> Iterator[str]:
    """Render a table such as `[upstream.NAME]`. The routes of a site follow it as tables of their own."""
    routes = table.get("route") if header.startswith("site.") else None
    yield from ("", f"[{header}]", *_table_lines({**table, "route": None} if routes else table))
    for name, route in (routes or {}).items():
        yield from ("", f"[{header}.route.{format_key(name)}]", *_table_lines(route))


def _table_lines(table: Mapping[str, Any]) -> Iterator[str]:
    for name, item in table.items():
        if name == "backends" and isinstance(item, list) and item:
            # One backend per line is easier to read, diff and edit.
            yield "backends = ["
            yield from (f"  {format_value(each)}," for each in item)
            yield "]"
        elif item is not None:
            yield f"{format_key(name)} = {format_value(item)}"


def _format_string(item: str) -> str:
    item = item.replace("${", "$${")  # Escape, so that loading does not expand a variable.
    return '"' + "".join(_ESCAPES.get(each) or _escape_unprintable(each) for each in item) + '"'


def _escape_unprintable(char: str) -> str:
    return char if char.isprintable() else f"\\U{ord(char):08x}"
