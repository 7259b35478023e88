"""The core does not name the built-in plugins, and their hooks do not import the config loader."""

import ast
from collections.abc import Iterator

import pytest

from lb.traits import BUILTIN_TRAITS
from project.source_tree import Source, closure, imports_of, modules, nodes, sources
from project.test_architecture import _trees, agree, example  # noqa: F401  # The first is a fixture.

pytestmark = pytest.mark.pure_only("checks the files of the checkout")

# The files outside `lb/builtin` that treat one plugin specially, each with that plugin.
NAMED_PLUGINS: dict[str, str] = {
    "lb/traits/rules.py ip_filter": "its lists decide whether a route is public",
    "lb/traits/rules.py redirect": "it decides whether a request reaches its route's destination",
    "lb/http/rewriting.py rewrite": "the workers' guards must judge the path that it produces",
    "lb/config/sites/plugins.py headers": "a route inherits its entries header by header",
    "lb/control/credentials/cookie_secret.py oidc": "the controller creates the secret of its sessions",
    "lb/control/credentials/cookie_secret.py login_limit": "it needs that secret for its digests",
    "lb/alarms/instance_checks.py trace": "an alarm reads one of its counters",
    "lb/proxy/plugins/transforms.py compress": "it feeds a body to the plugin's reusable compression",
    "lb/proxy/worker_state.py compress": "all of its entries in a worker share the compressed bodies",
}
# The importer writes plugin entries, and the feature levels record what each release has added.
MAY_NAME_PLUGINS = (
    "lb/builtin/",
    "lb/nginx_import/",
    "lb/traits/table.py",
    "lb/config/validation/newer_settings.py",
)


def test_plugins_import_neither_their_checks_nor_the_config_loader() -> None:
    """Workers run the plugins, and `builtin` is above `config` only for the sake of the checks."""
    parts = {each.name for plugin in sources("plugins") for each in imports_of(plugin)} & set(modules())

    assert not {name for each in parts for name in closure(each) if name.startswith("lb.config")}


def named_plugins(source: Source) -> Iterator[tuple[str, int]]:
    """Yield each plugin that a file imports, or whose name it compares or keeps for that, with the line."""
    for each in imports_of(source):
        if each.name.startswith("lb.builtin."):
            yield each.name.split(".")[2], each.line
    operands = [x for each in nodes(source, ast.Compare) for x in (each.left, *each.comparators)]
    operands += [each.value for each in nodes(source, ast.MatchValue)]
    operands += [each.value for each in nodes(source, ast.keyword) if each.arg in ("plugin", "use")]
    constants = (each.value for each in source.tree.body if isinstance(each, ast.Assign | ast.AnnAssign))
    operands += [each for each in constants if set(strings_in(each)) <= BUILTIN_TRAITS.keys()]
    for each in operands:
        yield from ((name, each.lineno) for name in strings_in(each) if name in BUILTIN_TRAITS)


def strings_in(node: ast.expr | None) -> list[str]:
    """Return the strings of a literal, or of a collection of literals."""
    match node:
        case ast.Constant(str(text)):
            return [text]
        case ast.Tuple(items) | ast.List(items) | ast.Set(items) | ast.Call(ast.Name("frozenset"), items):
            return [text for each in items for text in strings_in(each)]
        case _:
            return []


def test_the_core_names_no_plugin() -> None:
    found = {
        f"{source.path} {name}": f"{source.where(line)}: ask for a trait, or move this to lb/builtin/{name}"
        for source in sources("lb")
        if not source.path.startswith(MAY_NAME_PLUGINS)
        for name, line in named_plugins(source)
    }

    agree(found, NAMED_PLUGINS)


@pytest.mark.parametrize(
    ("text", "is_named"),
    [
        ('entry.use == "oidc"', True),
        ('"oidc" in uses', True),
        ('entry.use not in ("oidc", "own")', True),
        ('match entry.use:\n    case "oidc":\n        pass', True),
        ('LOGINS: Final = frozenset({"oidc"})', True),
        ("from lb.builtin.oidc.cookies import sign", True),
        ('KEYS = ("headers", "body")', False),
        ('hint = {"use": "oidc"}', False),
    ],
)
def test_names_of_plugins_are_detected(text: str, is_named: bool) -> None:
    assert [name for name, _ in named_plugins(example(text))] == ["oidc"] * is_named
