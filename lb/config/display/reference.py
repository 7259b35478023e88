"""Generates docs/reference/config.md from the config schema; `make docs` runs it."""

from __future__ import annotations

import re
from collections.abc import Iterator

from lb.config.display.key_docs import HOST_NAME_DEFAULT, REQUIRED, SITE_DEFAULT, describe_key, list_keys
from lb.config.sections.sites_schema import UPSTREAM_OPTIONS

PAGE_HEADER = """\
# Configuration reference

This page lists every key of the config file, `lb.toml`, with its type and default.
It is generated from the config schema by `make docs`.

- `lb config doc KEY` describes one key, with examples.
- `lb init` writes a short config file to start from, and `lb check` validates a config file.
- `lb config schema` prints a JSON Schema for editors. The schema includes the built-in plugins' settings.

A key with a dot in its name belongs to a nested table.
For example, you can write `limits.header_count = 50` or `limits = { header_count = 50 }`.
If a site's route sets none of `backends`, `upstream`, `files` and `respond`, \
it [inherits](../guides/sites.md) these keys from the site, together with their options, such as `cache`.
A key that takes a list also accepts a single value.
Relative file names are relative to the directory of the config file.
String values can contain [environment variables](environment-variables.md).
For the settings of each built-in plugin, see the [plugin reference](plugins.md).

If your editor rejects your own plugin's name in an included file, add `include = []` to that file.
The JSON Schema then accepts plugins, balancers and health check types that are not built in.
"""
_TABLE = re.compile(r"  keys:$", re.MULTILINE)
_LITERAL = re.compile(r'`[^`]*`|"[^"]*"|\[[\w.]+\]|\{\w+\}|\$\w+|X-Forwarded-\*')


def render_page() -> str:
    """Return the page, in Markdown."""
    return PAGE_HEADER + "".join(f"{line}\n" for line in _page_lines())


def _page_lines() -> Iterator[str]:
    top = ""
    named: list[str] = []  # Nested tables such as [acme_dns.providers.NAME].
    for key in list_keys():
        name = key.rpartition(".")[2]
        if key in (f"site.{name}", f"site.route.{name}") and UPSTREAM_OPTIONS.get(name) == name:
            continue  # It is listed under [upstream.NAME].
        text = describe_key(key)
        description = " ".join(re.findall(r"^  (?! )(?!type: |default: |example: |keys:)(.+)$", text, re.M))
        first, _, rest = key.partition(".")
        is_table = _TABLE.search(text) is not None
        if first != top:
            top = first
            yield from ("", f"## `{text.splitlines()[0]}`")
            if is_table:
                yield from ("", _to_markdown(description))
            if first == "upstream_defaults":
                continue  # Its keys are listed under [upstream.NAME].
            yield ""
            yield from ("| Key | Description | Type | Default |", "|---|---|---|---|")
        if is_table and not rest:
            continue
        if text.startswith(f"[{key}.NAME]"):
            named.append(key)
        for table in (each for each in named if f"{key}.".startswith(f"{each}.")):
            rest = f"{table.partition('.')[2]}.NAME{key.removeprefix(table)}"
        kind = "table" if is_table else _to_markdown(_extract_field(text, "type"))
        default = "" if is_table else _extract_field(text, "default")
        cells = (f"`{rest or first}`", _to_markdown(description), kind, default)
        yield f"| {' | '.join(each.replace('|', chr(92) + '|') for each in cells)} |"


def _to_markdown(text: str) -> str:
    """Format quoted values and section names as code, so that Markdown leaves them alone."""
    return _LITERAL.sub(lambda found: f"`{found[0].strip('`')}`", text)


def _extract_field(text: str, label: str) -> str:
    found = re.search(rf"^  {label}: (.*)$", text, re.MULTILINE)
    value = found[1] if found else ""
    is_code = label == "default" and value not in ("", "none", HOST_NAME_DEFAULT, REQUIRED, SITE_DEFAULT)
    return f"`{value}`" if is_code else value


if __name__ == "__main__":
    print(render_page(), end="")  # noqa: T201  # `make docs` captures the output.
