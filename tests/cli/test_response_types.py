"""The CLI reads admin API responses through the declared types. These tests close the gaps in mypy."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import lb.cli
from lb.admin.endpoints.openapi import TYPES
from lb.admin.server import all_operations
from lb.ipc import worker_reports

# The commands that use the admin API.
COMMANDS = {
    path.stem: ast.parse(text)
    for path in Path(lb.cli.__file__).parent.rglob("*.py")
    if re.search(r"import api_types|lb\.cli\.toolkit\.admin_client", text := path.read_text())
}
UNTYPED = {
    "cluster_backup": "a backup has the registry's storage format",
    "config_diff": "the running config has the format of a config file, which pydantic validates",
    "docker": "it also reads the responses of Docker",
}


def nodes() -> Iterator[tuple[str, ast.AST]]:
    return ((name, node) for name, tree in COMMANDS.items() for node in ast.walk(tree))


def test_responses_are_not_passed_around_untyped() -> None:
    """Only keyword arguments, which come from click, may be `Any`."""
    untyped = set()
    for name, tree in COMMANDS.items():
        code = re.sub(r"(\*\*\w+|options): (Any|Mapping\[str, Any\])", "", ast.unparse(tree))
        if re.search(r"(: |-> |\[|, )(Any|JsonDict)\b", re.sub(r"(?m)^\s*from .*", "", code)):
            untyped.add(name)

    assert untyped == set(UNTYPED)


def test_only_optional_fields_are_looked_up_with_a_default() -> None:
    """For `data.get("name")` and `"name" in data`, mypy accepts any name."""
    types = [*TYPES.values(), *vars(worker_reports).values()]
    optional = {key for each in types for key in getattr(each, "__optional_keys__", ())}
    looked_up = set()
    for name, node in nodes():
        match node:
            case ast.Call(ast.Attribute(ast.Name(owner), "get"), [ast.Constant(str(key)), *_]) | ast.Compare(
                ast.Constant(str(key)), [_], [ast.Name(owner)]
            ) if name not in UNTYPED and owner != "options" and re.fullmatch("[a-z_]+", key):
                looked_up.add((name, key))
            case _:
                pass

    # These required fields tell a response from another one: `Registered` from `Backend`, and so on.
    assert {each for each in looked_up if each[1] not in optional} == {
        ("writes", "expires"),
        ("demo", "leader"),
    }


def test_each_request_names_the_type_that_its_operation_returns() -> None:
    """A request whose path is in a variable is not checked."""
    returns = {(op.method, re.sub(r"{\w+}", "{}", op.path)): op.returns for op in all_operations()}
    checked = 0
    for name, node in nodes():
        match node:
            case ast.Call(args=[ast.Attribute(ast.Name("api"), expected), ast.Constant(method), path, *_]):
                pass
            case ast.Call(args=[*_, ast.Attribute(ast.Name("api"), expected), path]):
                method = "GET"
            case _:
                continue
        if template := path_template(path):
            assert re.search(rf"api\.{expected}\b", returns[str(method), template]), (name, template)
            checked += 1

    assert checked > 40


def path_template(path: ast.expr) -> str:
    """Return the path with `{}` for each variable segment, or "" if it is not known."""
    match path:
        case ast.Constant(str(text)):
            return text
        case ast.Call(ast.Name("api_path"), segments):
            return "".join(f"/{path_template(each) or '{}'}" for each in segments)
        case _:
            return ""
