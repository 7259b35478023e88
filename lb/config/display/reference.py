"""Generates docs/reference/config.md from the config schema; `make docs` runs it."""

import re
from collections.abc import Iterator
from textwrap import dedent

from lb.config.display.key_docs import SITE_DEFAULT, describe_key, list_keys
from lb.config.display.section_examples import SECTION_EXAMPLES
from lb.config.sections.sites_schema import UPSTREAM_OPTIONS

PAGE_HEADER = """\
# Configuration reference

This page lists every key of the config file, `lb.toml`.
To see examples for a key, run `lb config doc KEY`.
To link to a key, use its full name without `NAME`, as in [`#upstream.health.path`](#upstream.health.path).
The settings of the [built-in plugins](plugins.md) have their own page.
A dotted key belongs to a nested table: `health.path = "/up"` equals `health = { path = "/up" }`.
Durations (`"250ms"`, `"2s"`, `"5m"`, `"1h"`), sizes (`"512B"`, `"64KiB"`) and percentages need a unit.
A key that takes a list also accepts a single value.
Relative file names are relative to the directory of the config file.
[Routing](routing.md#what-a-route-inherits) explains which keys a route inherits from its site.

## How keys are named

- A limit ends in `_max` or `_min` (`body_max`), unless it is in a `limits` table (`limits.connections`).
- A timeout is in a `timeouts` table (`timeouts.connect`), or ends in `timeout` (`response_timeout`).
- An address to listen on is `address`, and a secret can be read from `NAME_file` (`cluster.secret_file`).
- `allow` admits only the listed clients, whereas `exempt` frees them from a rule.
- The key that identifies a client is `by`, or ends in `_by` (`hash_by`).
- `[instance]` has the `name`, `data_dir` and `workers` of a running Accord.

## Environment variables

Any string can contain `${VAR}` or `${VAR:-default}`.
To set a number from a variable, put the variable in quotes: `workers = "${WORKERS}"`.
With `${VAR:-default}`, Accord uses `default` if the variable is unset or empty.
Without a default, an unset variable is an error.
So is an empty one in a route's `header`, `cookie` or `query`.
The same holds for the last segment of `files`, `fastcgi.root`, `path` or `add_prefix`.
It also holds for a pattern in a plugin's `allow` of which only `*` remains.
Elsewhere, an empty variable causes a warning; to allow it anywhere, write `${VAR:-}`.
Errors and warnings show the reference instead of the variable's value.
A warning may show a value of fewer than eight characters.
For a literal `${`, write `$${`.
Accord sees a variable's new value only after a restart.
To change a secret without a restart, store it in a file, and use a key such as `secret_file`.
`lb check` reads the variables from your shell, unless the systemd service runs the config.
With `lb rollout`, each instance reads the variables from its own environment.
"""
_FIRST_TABLES = ("site", "site.route", "site_defaults", "upstream", "upstream_defaults", "listener", "route")
_LITERAL = re.compile(r'`[^`]*`|"[^"]*"|\[[\w.]+\]|\{\w+\}|\$\w+|X-Forwarded-\*')
# The examples of a type that the page header explains, and all but the first example of any other type.
_EXAMPLES = re.compile(r'(duration|size|percentage), such as .*|(such as "[^"]*")(?:(?:,| or) "[^"]*")+')


def render_page() -> str:
    """Return the page, in Markdown."""
    tables: dict[str, list[str]] = {table: [] for table in _FIRST_TABLES}
    for key in list_keys():
        table = next(filter(key.startswith, ("site.route", "acme_dns.providers")), key.partition(".")[0])
        name = key.removeprefix(table).removeprefix(".")
        tables.setdefault(table, []).extend([name] if name else [])
    homes = _find_homes(tables)
    return "\n".join([PAGE_HEADER, *(line for each in tables.items() for line in _table_lines(*each, homes))])


def _find_homes(tables: dict[str, list[str]]) -> dict[tuple[str, str], str]:
    """Map each table and key name to the table under which it is described, so that no row is repeated."""
    first: dict[tuple[str, ...], str] = {}
    homes = {}
    for table, names in tables.items():
        for name in names:
            if _is_upstream_key(table, name):
                homes[table, name] = "upstream"
            elif table.startswith((*_FIRST_TABLES, "acme_dns")):
                homes[table, name] = first.setdefault((name, *_describe(f"{table}.{name}")[:2]), table)
            else:
                homes[table, name] = table
    return homes


def _is_upstream_key(table: str, name: str) -> bool:
    return table.startswith("site") and UPSTREAM_OPTIONS.get(name) == name


def _title(table: str) -> str:
    return describe_key(table).splitlines()[0].replace("site.route", "site.NAME.route")


def _table_lines(table: str, names: list[str], homes: dict[tuple[str, str], str]) -> Iterator[str]:
    """Yield one table's section. A row has the anchors of all the keys that it describes."""
    description, kind, _ = _describe(table)
    if _title(table) != table:  # Otherwise, the heading has this anchor.
        yield from (f'<a id="{table}"></a>', "")
    yield from (f"## `{_title(table)}`", "", description + (f" Type: {kind}." if kind != "table" else ""), "")
    if example := SECTION_EXAMPLES.get(table):
        yield from ("```toml", dedent(example).strip(), "```", "")
    rows: list[str] = []
    repeated: dict[str, list[str]] = {}
    for name in names:
        description, kind, default = _describe(f"{table}.{name}")
        home = homes[table, name]
        if home == table:
            users = [user for (user, key), each in homes.items() if (key, each) == (name, table)]
            anchors = "".join(f'<a id="{user}.{name}"></a>' for user in users)
            rows.append(f"| {anchors}[`{name}`](#{table}.{name}) | {description} | {kind} | {default} |")
        elif not _is_upstream_key(table, name) and f"`{name.partition('.')[0]}`" not in repeated.setdefault(
            home, []
        ):
            repeated[home].append(f"`{name}`" + (" (inherited)" if default == SITE_DEFAULT else ""))
    for home, keys in repeated.items():
        yield from (
            f"This table also accepts these keys of [`{_title(home)}`](#{home}): {', '.join(keys)}.",
            "",
        )
    if rows:
        yield from ("| Key | Description | Type | Default |", "|---|---|---|---|", *rows, "")


def _describe(key: str) -> tuple[str, str, str]:
    """Return a key's description, type and default, in Markdown."""
    text = describe_key(key)
    description = " ".join(re.findall(r"^  (?! )(?!type: |default: |example: |keys:)(.+)$", text, re.M))
    fields = dict(re.findall(r"^  (type|default): (.*)$", text, re.M))
    kind = _EXAMPLES.sub(r"\1\2", fields.get("type", "table")).replace("true or false", "boolean")
    default = fields.get("default", "")
    default = default if default.startswith(("none", "the ")) or not default else f"`{default}`"
    return _to_markdown(description), _to_markdown(kind.replace("list; each item:", "list:")), default


def _to_markdown(text: str) -> str:
    """Format quoted values and section names as code, so that Markdown leaves them alone."""
    return _LITERAL.sub(lambda found: f"`{found[0].strip('`')}`", text).replace("|", r"\|")


if __name__ == "__main__":
    print(render_page(), end="")  # noqa: T201  # `make docs` captures the output.
