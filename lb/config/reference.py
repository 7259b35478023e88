"""Every key of the file on one page, made from the schema: `make docs` writes docs/reference/config.md."""

from __future__ import annotations

import re
from collections.abc import Iterator

from lb.config.doc import describe, keys

HEAD = """\
# Every key of the config file

Made from the schema by `make docs`; `lb config doc KEY` says the same of one key.
`lb init` writes a file with all of them, and `lb config schema` is for editors.
The settings of plugins are on [a page of their own](plugins-included.md).
"""
HOST = "this machine's name"
_TABLE = re.compile(r"  keys:$", re.MULTILINE)


def page() -> str:
    """Return the page, in Markdown."""
    return HEAD + "".join(f"{line}\n" for line in _lines())


def _lines() -> Iterator[str]:
    top = ""
    for key in keys():
        text = describe(key)
        about = " ".join(
            re.findall(r"^  (?! )(?!type: |default: |example: |keys:)(.+)$", text, re.M)
        )
        first, _, rest = key.partition(".")
        if first != top:
            top = first
            yield from ("", f"## {text.splitlines()[0]}", "", about, "")
            yield from ("| key | what it means | type | default |", "|---|---|---|---|")
        is_table = _TABLE.search(text) is not None
        if is_table and not rest:
            continue
        kind = "a table" if is_table else _said(text, "type")
        cells = (f"`{rest or first}`", about, kind, "" if is_table else _said(text, "default"))
        yield f"| {' | '.join(each.replace('|', chr(92) + '|') for each in cells)} |"


def _said(text: str, what: str) -> str:
    found = re.search(rf"^  {what}: (.*)$", text, re.MULTILINE)
    value = found[1] if found else ""
    return f"`{value}`" if what == "default" and value not in ("", "none", HOST) else value


if __name__ == "__main__":
    print(page(), end="")  # noqa: T201 - `make docs` takes it.
