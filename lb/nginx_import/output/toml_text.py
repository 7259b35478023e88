"""Writes the tables of a config, and the report about it, as TOML."""

from collections.abc import Iterator, Sequence
from typing import Any, Final

from lb.config.display.toml_writer import format_key, format_value
from lb.nginx_import.output.layout import Block
from lb.nginx_import.semantics.report import Remark, Severity
from lb.nginx_import.translation.drafts import Table

LINE_LENGTH_MAX: Final = 110
PLACES_PER_REMARK_MAX: Final = 6  # On one line.
_HEADINGS: Final = {
    Severity.CLOSED: "CLOSED: these may protect something, so their requests are refused.",
    Severity.LOST: "LOST: these have no effect any more.",
    Severity.CHANGED: "CHANGED: these work a little differently.",
}


def report_lines(remarks: Sequence[Remark]) -> Iterator[str]:
    """Yield the comments that list each directive without an exact translation."""
    for severity, heading in _HEADINGS.items():
        places: dict[tuple[str, str], dict[str, None]] = {}
        for remark in remarks:
            if remark.severity is severity:
                is_row = remark.directive.parent is not None and remark.directive.parent.name == "map"
                name = "map" if is_row else remark.directive.name
                places.setdefault((name, remark.reason), {})[remark.directive.place] = None
        if places:
            yield f"# {heading}"
        for (name, reason), found in places.items():
            listed = list(found)
            for start in range(0, len(listed), PLACES_PER_REMARK_MAX):
                yield _as_comment(
                    f"  {', '.join(listed[start : start + PLACES_PER_REMARK_MAX])}: {name}: {reason}"
                )


def block_lines(block: Block) -> list[str]:
    """Return the lines of a table, beginning with an empty one."""
    lines = ["", f"[{block.header}]" + (f"  {_as_comment(block.comment)}" if block.comment else "")]
    settings = _pruned(block.settings)
    plugins = settings.pop("plugins", [])
    lines += _key_lines(settings)
    if all(len(_inline(each)) < LINE_LENGTH_MAX - len("plugins = ") for each in plugins):
        return lines + list(_key_lines({"plugins": plugins} if plugins else {}))
    for plugin in plugins:
        lines += ["", f"[[{block.header}.plugins]]", *_key_lines(plugin)]
    return lines


def _as_comment(text: str) -> str:
    """Return a comment from which no character of a file's name or a directive can escape."""
    return "# " + "".join(char if char.isprintable() else "?" for char in text)


def _pruned(value: Any) -> Any:
    """Remove each setting whose value is None or empty, at any depth."""
    if isinstance(value, dict):
        pruned = {key: _pruned(each) for key, each in value.items()}
        return {key: each for key, each in pruned.items() if each not in (None, [], {})}
    if isinstance(value, list):
        return [each for each in map(_pruned, value) if each != {"use": "headers"}]
    return value


def _key_lines(table: Table, prefix: str = "") -> Iterator[str]:
    for name, value in table.items():
        key = prefix + format_key(name)
        line = f"{key} = {_inline(value)}"
        if len(line) <= LINE_LENGTH_MAX or not isinstance(value, dict | list):
            yield line
        elif isinstance(value, dict):
            yield from _key_lines(value, key + ".")
        elif len(value) == 1:
            yield from _key_lines({name: value[0]}, prefix)
        else:
            yield from (f"{key} = [", *(f"  {_inline(each)}," for each in value), "]")


def _inline(value: Any) -> str:
    if isinstance(value, list):
        return _inline(value[0]) if len(value) == 1 else f"[{', '.join(map(_inline, value))}]"
    if isinstance(value, dict):
        return "{ " + ", ".join(f"{format_key(key)} = {_inline(each)}" for key, each in value.items()) + " }"
    if (
        isinstance(value, str)
        and ("\\" in value or '"' in value)
        and "'" not in value
        and value.isprintable()
    ):
        return "'" + value.replace("${", "$${") + "'"
    return format_value(value)
