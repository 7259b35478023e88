"""The position scanner finds the same keys and values as tomli, at the right locations."""

import json
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import tomli
from hypothesis import given, settings
from hypothesis import strategies as st

from lb.config.source.toml_positions import (
    PATH_PARTS_MAX,
    Position,
    Positions,
    ScanError,
    scan_positions,
    uses_toml_1_1,
)

ROOT = Path(__file__).resolve().parents[2]
Keys = tuple[str | int, ...]

DOCUMENTS = {
    "empty": "",
    "a comment": "# nothing",
    "pairs": 'a = 1\nb="two"   # three\n\tc\t=\t3.5',
    "dotted": "a.b.c = 1\na . \"d e\" = 2\na.'f.g' = 3",
    "headers": "[a]\nx = 1\n[a.b]\n[c.d.e]\ny = 2\n[c]\nz = 3\n",
    "header with spaces": '[ a . "b c" ]\nx = 1',
    "lists of tables": "[[a]]\nx = 1\n[[a]]\n[a.b]\ny = 2\n[[a.c]]\n[[a.c]]\nz = 1\n",
    "list": 'a = [1, 2,\n  3, # no ] here\n  "]", [4, [5]],\n]\n',
    "inline": 'a = { b = 1, c = { d = [ { e = "}" } ] }, f.g = 2 }',
    "empties": 'a = []\nb = {}\nc = ""\nd = \'\'\n"" = 1',
    "long text": 'a = """x\n"y" ""z\\" """\nb = \'\'\'it\'s\n# no comment\'\'\'\nc = 1',
    "quotes at the end": 'a = """x"""""\nb = \'\'\'x\'\'\'\'\nc = """"x"""\nd = """"""\ne=1',
    "escapes": r'"a\"b\u00e4\t" = "\\"' + "\nc = '\\'\nd = 1",
    "dates": "a = 1979-05-27 07:32:00\nb = 1979-05-27T07:32:00Z # x\nc = [07:32:00, 1979-05-27]",
    "numbers": "a = [+1, -2.5e3, 0xff, 1_000, inf, -nan, true]\nb = { c = -1 }",
}


def paths_of(tree: Any, path: Keys = ()) -> Iterator[tuple[Keys, Any]]:
    """Yield every key and list index of a tree, with its value."""
    if isinstance(tree, dict):
        pairs: list[tuple[str | int, Any]] = list(tree.items())
    elif isinstance(tree, list):
        pairs = list(enumerate(tree))
    else:
        return
    for part, value in pairs:
        yield (*path, part), value
        yield from paths_of(value, (*path, part))


def leaves(tree: Any) -> dict[Keys, str]:
    """Return all paths. Tables are represented by their type, since key order is not preserved."""
    return {
        path: type(value).__name__ if isinstance(value, dict | list) else repr(value)
        for path, value in paths_of(tree)
    }


def cut(text: str, place: Position) -> str:
    line = text.split("\n")[place.line - 1]
    return line[place.column - 1 : place.column - 1 + place.width]


def check(text: str) -> Positions:
    found = scan_positions(text)
    tree = tomli.loads(text)
    wanted = dict(paths_of(tree))
    assert found.keys.keys() | found.values.keys() == wanted.keys()
    assert found.duplicates == []
    for path, place in found.keys.items():
        if isinstance(path[-1], str):
            assert tomli.loads(f"{cut(text, place)} = 0") == {path[-1]: 0}
    for path, place in found.values.items():
        written = cut(text, place)
        if "\n" not in written and not written.startswith(('"""', "'''", "[", "{")):
            assert repr(tomli.loads(f"x = {written}")["x"]) == repr(wanted[path])
    return found


@pytest.mark.parametrize("text", DOCUMENTS.values(), ids=DOCUMENTS.keys())
def test_documents(text: str) -> None:
    check(text)
    assert not uses_toml_1_1(text)


@pytest.mark.parametrize(
    "text",
    [
        "a = {\n b = 1 }",
        "a = { # no } here\n}",
        "a = { b = 1\n}",
        "a = [{ b = 1 # Why.\n}]",
        "a = { b = [1],\n c = 2 }",
        "a = { b = { c = 1, } }",
        r'"\x41" = 1',
        r'a = "\\\e"',
        "a = 07:32",
        "a = 1979-05-27 07:32+01:00",
    ],
)
def test_syntax_of_toml_1_1_is_located_and_noticed(text: str) -> None:
    check(text)
    assert uses_toml_1_1(text)


@pytest.mark.parametrize("text", [r"a = '\x41'", r'a = "\\x41" # \e', "a = { b = [\n1,\n] }", 'a = "07:32"'])
def test_similar_syntax_is_toml_1_0(text: str) -> None:
    assert not uses_toml_1_1(text)


@pytest.mark.parametrize("path", [*ROOT.glob("*.toml"), *ROOT.glob("conf/*.toml")], ids=str)
def test_real_files(path: Path) -> None:
    check(path.read_text())


NAMES = st.text(
    st.characters(codec="utf-8", exclude_categories=["Cs", "Cc"], include_characters="\t"), max_size=8
)
SCALARS = st.one_of(
    st.integers(-(2**63), 2**63 - 1),
    st.floats(),
    st.booleans(),
    NAMES,
    st.dates(),
    st.datetimes().map(lambda each: each.replace(fold=0)),
    st.times().map(lambda each: each.replace(fold=0)),
)
TREES = st.recursive(
    SCALARS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(NAMES, inner, max_size=4),
    max_leaves=12,
)


class Writer:
    """Writes a tree in one of the many equivalent TOML styles."""

    def __init__(self, draw: st.DataObject) -> None:
        self._draw = draw

    def document(self, tree: dict[str, Any], prefix: str = "") -> str:
        """Write pairs first, then tables: as headers, arrays of tables, dotted keys or inline."""
        pairs, tables = [], []
        for name, value in tree.items():
            key = self.key(name)
            header = f"{prefix}{key}"
            if isinstance(value, dict) and self.either():
                tables.append(f"[{self.gap()}{header}{self.gap()}]{self.end()}")
                tables.append(self.document(value, f"{header}{self.gap()}.{self.gap()}"))
            elif (
                isinstance(value, list)
                and value
                and self.either()
                and all(isinstance(each, dict) for each in value)
            ):
                for each in value:
                    tables.append(f"[[{header}]]{self.end()}")
                    tables.append(self.document(each, f"{header}."))
            else:
                pairs.append(self.pair(key, value) + self.end())
        return "".join(pairs + tables)

    def pair(self, key: str, value: Any) -> str:
        if isinstance(value, dict) and len(value) == 1 and self.either():
            ((name, inner),) = value.items()
            return self.pair(f"{key}{self.gap()}.{self.gap()}{self.key(name)}", inner)
        return f"{key}{self.gap()}={self.gap()}{self.value(value)}"

    def value(self, value: Any) -> str:
        if isinstance(value, dict):
            inner = ", ".join(self.pair(self.key(name), each) for name, each in value.items())
            return f"{{{self.gap()}{inner}{self.gap()}}}"
        if isinstance(value, list):
            inner = "".join(f"{self.break_()}{self.value(each)}{self.break_()}," for each in value)
            return f"[{inner if self.either() else inner.rstrip(',')}{self.break_()}]"
        if isinstance(value, str):
            return self.text(value)
        if isinstance(value, bool):
            return "true" if value else "false"
        return repr(value) if isinstance(value, int | float) else value.isoformat()

    def text(self, value: str) -> str:
        basic = json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
        forms = [basic, f'""{basic}""' if basic != '""' else basic]
        if "'" not in value:
            forms += [f"'{value}'", f"'''\n{value}'''", f"'''{value}'''"]
        return self._draw.draw(st.sampled_from(forms))

    def key(self, name: str) -> str:
        bare = name.isascii() and name.replace("-", "").replace("_", "").isalnum()
        if bare and self.either():
            return name
        if "'" not in name and self.either():
            return f"'{name}'"
        return json.dumps(name, ensure_ascii=False)

    def either(self) -> bool:
        return self._draw.draw(st.booleans())

    def gap(self) -> str:
        return self._draw.draw(st.sampled_from(["", " ", "\t "]))

    def end(self) -> str:
        return self._draw.draw(st.sampled_from(["\n", " # ] } = \" '\n", "\n\n  "]))

    def break_(self) -> str:
        return self._draw.draw(st.sampled_from(["", " ", "\n", "# ] , \" '\n"]))


@pytest.mark.heavy
@pytest.mark.slow
@settings(max_examples=300)
@given(st.dictionaries(NAMES, TREES, max_size=5), st.data())
def test_any_document(tree: dict[str, Any], draw: st.DataObject) -> None:
    text = Writer(draw).document(tree)
    assert leaves(tomli.loads(text)) == leaves(tree), "the test's own writer is wrong"
    check(text)


@settings(max_examples=300)
@given(st.text(st.sampled_from("ab[]{}\"'=.,#\n \\0"), max_size=40))
def test_invalid_toml_does_not_crash_the_scanner(text: str) -> None:
    """The scanner is only used on valid TOML, or to locate duplicate keys."""
    with suppress(ScanError):
        scan_positions(text)


TOKENS = st.sampled_from(
    [
        *("a", "b", '"c"', "'d'", '"""e"""', "'''f'''", ".", "=", "1", "[", "]", "[[", "]]"),
        *("{", "}", ",", "\n", " ", "# x", '"', "'", "\\", "a = ", "[a]\n", "[[a]]\n", "= 1\n"),
    ]
)


@settings(max_examples=500)
@given(st.lists(TOKENS, max_size=20).map("".join))
def test_whatever_tomli_accepts_is_read(text: str) -> None:
    try:
        tomli.loads(text)
    except tomli.TOMLDecodeError:
        return
    check(text)


@pytest.mark.parametrize(
    "text", ["a = " + "[" * 5000 + "]" * 5000, ".".join("a" * 5000) + " = 1", "[" + ".".join("a" * 99) + "]"]
)
def test_nesting_depth_is_limited(text: str) -> None:
    with pytest.raises(ScanError, match=str(PATH_PARTS_MAX)):
        scan_positions(text)


def test_positions_are_one_based() -> None:
    found = scan_positions("\n  [listener.web]\naddress = [ 'ä', \"b\" ]")

    assert found.keys["listener", "web"] == Position(2, 13, 3)
    assert found.keys["listener", "web", "address"] == Position(3, 1, 7)
    assert found.values["listener", "web", "address", 1] == Position(3, 18, 3)
