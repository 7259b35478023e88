"""
Every regular expression in `lb/` and `plugins/` takes time linear in the length of its input.

The patterns are found automatically, so a new one is checked without being listed. Inputs are
generated from the pattern itself: the beginning of a string that it matches, then one part of that
string repeated, then a character that makes the match fail.
"""

import ast
import importlib
import importlib.util
import re
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from re import _parser
from typing import Any, Final

import pytest

from harness.cost import cpu_seconds

ROOT: Final = Path(__file__).parents[2]
SIZE: Final = 1500  # Characters of the inputs that are screened.
SUSPECT_S: Final = 0.0002  # An input of that size that takes less time is not examined further.
FACTOR: Final = 8  # A linear pattern takes 8 times as long for a longer input, a quadratic one 64.
GROWTH_MAX: Final = 24
SPAN_MAX: Final = 5  # Consecutive parts of a sample that are repeated together.
ANCHORED: Final = frozenset({"match", "fullmatch"})
SCANNING: Final = frozenset({"search", "findall", "finditer", "split", "sub", "subn"})
ALPHABET: Final = 'a0 /.-,;="\\%:\n\r\tA_\x80\0' + "".join(map(chr, range(33, 127)))

Pattern = re.Pattern[Any]


# Finding patterns


def _module(path: Path) -> Any:
    if path.parent.name != "plugins" or path.parent.parent != ROOT:
        parts = path.relative_to(ROOT).with_suffix("").parts
        return importlib.import_module(".".join(parts).removesuffix(".__init__"))
    spec = importlib.util.spec_from_file_location(f"patterns_of_{path.stem}", path)
    assert spec is not None
    assert spec.loader is not None
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def _compiled_in(value: object) -> Iterator[Pattern]:
    if isinstance(value, re.Pattern):
        yield value
    elif isinstance(value, dict | tuple | list):
        for each in value.values() if isinstance(value, dict) else value:
            yield from _compiled_in(each)


def _called_on(tree: ast.AST, names: set[str]) -> set[str]:
    return set(ANCHORED | SCANNING) & {
        node.attr
        for node in ast.walk(tree)
        if isinstance(node, ast.Attribute) and getattr(node.value, "id", "") in names
    }


def _methods(tree: ast.AST, name: str) -> set[str]:
    """Return the methods that are called on a pattern, or the costliest one if that is unknown."""
    names = {name}
    calls = [node for node in ast.walk(tree) if isinstance(node, ast.Call)]
    if any(getattr(each, "id", "") == name for call in calls for each in call.args):
        names |= {
            node.arg
            for node in ast.walk(tree)
            if isinstance(node, ast.arg) and "re.Pattern" in ast.unparse(node)
        }
    return _called_on(tree, names) or {"search"}


def _inline(call: ast.Call, namespace: dict[str, Any]) -> Pattern | None:
    """Return the pattern of a call like `re.sub(...)`, or None if the operator supplies it."""
    source = call.args[0]
    constants = [node.value for node in ast.walk(source) if isinstance(node, ast.Constant)]
    texts = [each for each in constants if isinstance(each, str | bytes) and each]
    names = {node.id for node in ast.walk(source) if isinstance(node, ast.Name)}
    if not texts and not names <= namespace.keys():
        return None
    word = b"name" if texts and isinstance(texts[0], bytes) else "name"
    flags = [each for each in call.args[1:] if re.match(r"re\.[A-Z]", ast.unparse(each))]
    flags += [each.value for each in call.keywords if each.arg == "flags"]
    scope = dict.fromkeys(names, word) | namespace
    return re.compile(*(eval(ast.unparse(each), scope) for each in (source, *flags)))


def patterns_in(path: Path) -> Iterator[tuple[Pattern, set[str]]]:
    """Yield each pattern of a source file, with the methods that are called on it."""
    tree, namespace = ast.parse(path.read_text()), vars(_module(path))
    named: set[Pattern] = set()
    for name, value in namespace.items():
        for pattern in _compiled_in(value) if not name.startswith("__") else ():
            named.add(pattern)
            yield pattern, _methods(tree, name)
    functions = [each for each in ast.walk(tree) if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)]
    for node in {node for function in functions for node in ast.walk(function)}:
        if isinstance(node, ast.Call) and ast.unparse(node.func).startswith("re."):
            method = ast.unparse(node.func).removeprefix("re.")
            if method in ANCHORED | SCANNING | {"compile"} and (found := _inline(node, namespace)):
                yield found, {"search" if method == "compile" else method}


# Generating inputs


def _members(item: tuple[Any, Any], flags: int) -> list[str]:
    """Return a few characters that a character class accepts."""
    one = _parser.SubPattern(_parser.State(), [item])
    accepts = re._compiler.compile(one, flags & ~re.UNICODE | re.ASCII).fullmatch  # type: ignore[attr-defined]
    return [char for char in ALPHABET if accepts(char)][:3] or ["\x80"]


def _choices(item: tuple[Any, Any], flags: int) -> list[list[str]]:  # noqa: PLR0911
    kind, value = str(item[0]), item[1]
    if kind == "LITERAL":
        return [[chr(value)]]
    if kind in ("IN", "ANY", "NOT_LITERAL"):
        return [["", char, ""] for char in _members(item, flags)]
    if kind == "BRANCH":
        return [["", *each, ""] for branch in value[1] for each in _samples(branch, flags)]
    if kind == "SUBPATTERN":
        return _samples(value[3], flags)
    if kind == "ATOMIC_GROUP":
        return _samples(value, flags)
    if kind.endswith("_REPEAT"):
        least = max(1, min(value[0], 3))
        return [["", *each * least, ""] for each in _samples(value[2], flags)] + [[]] * (not value[0])
    if kind in ("ASSERT", "ASSERT_NOT"):
        return [[], *_samples(value[1], flags)]
    return [[]]


def _samples(items: Any, flags: int) -> list[list[str]]:
    """Return strings that together take every branch. An empty string separates their parts."""
    choices = [_choices(item, flags) for item in items]
    return [
        [piece for each in choices for piece in each[number % len(each)]]
        for number in range(max(map(len, choices), default=1))
    ]


def repetitions(pattern: Pattern) -> set[tuple[str, str]]:
    """Return pairs of a prefix and a string to repeat after it."""
    found: set[tuple[str, str]] = set()
    for sample in _samples(_parser.parse(pattern.pattern, pattern.flags), pattern.flags):
        parts = [each for each in "".join(each or "\uffff" for each in sample).split("\uffff") if each]
        for start in range(len(parts)):
            ends = {*range(start + 1, start + SPAN_MAX + 1), len(parts) - 1, len(parts)}
            prefix = "".join(parts[:start])
            found |= {(prefix, "".join(parts[start:end])) for end in ends if end > start}
    return found


# Measuring


def _seconds(pattern: Pattern, method: str, parts: tuple[str, str, str], size: int, runs: int) -> float:
    prefix, repeated, last = parts
    text: Any = prefix + repeated * (size // len(repeated) + 1) + last
    if isinstance(pattern.pattern, bytes):
        text = text.encode("latin-1")
    call = getattr(pattern, method if method in ANCHORED | {"search"} else "findall")
    return cpu_seconds(partial(call, text), runs)


def superlinear_input(pattern: Pattern, methods: set[str]) -> tuple[str, str, str] | None:
    """Return the prefix, repeated part and ending of an input whose cost grows too fast."""
    for method in sorted(methods):
        screened = []
        for prefix, repeated in sorted(repetitions(pattern)):
            for last in ("\0", "\n\n") if method in ANCHORED else ("\0",):
                parts = (prefix, repeated, last)
                # An exponential pattern would never finish an input of the full size.
                short = 18 * len(repeated)
                if _seconds(pattern, method, parts, short, 1) > 25 * SUSPECT_S and (
                    _seconds(pattern, method, parts, short, 3) > 25 * SUSPECT_S
                ):
                    return parts
                screened.append((_seconds(pattern, method, parts, SIZE, 1), parts))
        for seconds, parts in sorted(screened, reverse=True)[:4]:
            cost = partial(_seconds, pattern, method, parts)
            if seconds > SUSPECT_S and all(
                cost(SIZE * FACTOR // 2, 2) > GROWTH_MAX * cost(SIZE // 2, 3) for _ in range(2)
            ):
                return parts
    return None


SOURCES: Final = sorted(
    path.relative_to(ROOT).as_posix()
    for directory in ("lb", "plugins")
    for path in (ROOT / directory).rglob("*.py")
    if re.search(r"^(import re$|from re )", path.read_text(), re.MULTILINE)
)


@pytest.mark.heavy
@pytest.mark.slow
@pytest.mark.parametrize("source", SOURCES)
def test_patterns_take_linear_time(source: str) -> None:
    slow = {
        pattern.pattern: found
        for pattern, methods in patterns_in(ROOT / source)
        if (found := superlinear_input(pattern, methods)) is not None
    }
    assert not slow, f"superlinear on (prefix, repeated, ending): {slow}"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pattern", "method"),
    [
        (r"\r\naccept:[^\r]*(?:json|text/[^\r,]*;stream)", "search"),
        pytest.param(r"\s+$", "sub", marks=pytest.mark.long("only varies the pattern")),
        pytest.param(r"(\d+)px", "findall", marks=pytest.mark.long("only varies the pattern")),
        (r"[a-z]*[a-z0-9]*!", "match"),
        (r"(?:a+)+", "fullmatch"),
    ],
)
def test_a_superlinear_pattern_is_detected(pattern: str, method: str) -> None:
    assert superlinear_input(re.compile(pattern), {method}) is not None


def test_named_nested_and_inline_patterns_are_found() -> None:
    found = {
        str(pattern.pattern): methods
        for source in ("lb/http/conditional.py", "lb/plugin/api.py")
        for pattern, methods in patterns_in(ROOT / source)
    }
    assert found["[!-~]{1,128}"] == {"fullmatch"}
    assert any("GMT" in each for each in found)
    assert any("bytes=" in each for each in found)
