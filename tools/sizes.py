"""
Reports the files, functions, packages, pages and Makefiles that have grown beyond their usual size.

The report fails nothing. A hard limit makes authors write densely or split one idea in two, so each
line only suggests a review: does the item still cover one idea?
"""

import argparse
import ast
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PRODUCT_DIRECTORIES = ("lb", "plugins")
CODE_DIRECTORIES = (*PRODUCT_DIRECTORIES, "tests", "bench", "tools")
FILE_LINES = 700
FUNCTION_LINES = 60
PACKAGE_MODULES = 35
MAKEFILE_TARGETS = 14
README_LINES = 140
CONTRIBUTING_WORDS = 1_100
PAGE_WORDS = 5_000
# Readers search a reference page, and do not read all of it.
PAGE_WORDS_BY_DIRECTORY = {"start": 1_000, "guides": 2_000, "reference": 12_000}
MANUAL_DIRECTORIES = ("start", "guides")
MANUAL_WORDS = 25_000
LISTED_TARGET = re.compile(r"^[a-z0-9-]+:.*## ", re.MULTILINE)


@dataclass(frozen=True)
class Size:
    """The size of one item, and the size up to which such an item needs no review."""

    item: str
    count: int
    usual: int
    unit: str


def code_lines(text: str, tree: ast.Module) -> set[int]:
    """Return the numbers of the lines of `text` that are not empty, a comment or a docstring."""
    lines = enumerate(map(str.strip, text.splitlines()), 1)
    found = {number for number, line in lines if line and not line.startswith("#")}
    for node in ast.walk(tree):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            found -= _span(node)
    return found


def _span(node: ast.stmt) -> set[int]:
    return set(range(node.lineno, (node.end_lineno or node.lineno) + 1))


def _words(page: Path) -> int:
    return len(page.read_text().split())


def code_sizes(root: Path) -> Iterator[Size]:
    """Yield the size of each Python file and function, and of each package of `lb`."""
    for directory in CODE_DIRECTORIES:
        for path in sorted((root / directory).rglob("*.py")):
            name, text = path.relative_to(root), path.read_text()
            tree = ast.parse(text)
            lines = code_lines(text, tree)
            yield Size(str(name), len(lines), FILE_LINES, "lines")
            for node in ast.walk(tree):
                if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                    item = f"{name}:{node.lineno} {node.name}"
                    yield Size(item, len(_span(node) & lines), FUNCTION_LINES, "lines")
    packages = Counter(path.parent.relative_to(root) for path in (root / "lb").rglob("*.py"))
    for package, count in sorted(packages.items()):
        yield Size(f"{package}/", count, PACKAGE_MODULES, "modules")


def text_sizes(root: Path) -> Iterator[Size]:
    """Yield the size of each page of the documentation, and of each Makefile's list of targets."""
    yield Size("README.md", (root / "README.md").read_text().count("\n"), README_LINES, "lines")
    yield Size("CONTRIBUTING.md", _words(root / "CONTRIBUTING.md"), CONTRIBUTING_WORDS, "words")
    for page in sorted((root / "docs").rglob("*.md")):
        usual = PAGE_WORDS_BY_DIRECTORY.get(page.parent.name, PAGE_WORDS)
        yield Size(str(page.relative_to(root)), _words(page), usual, "words")
    for makefile in (*root.glob("Makefile"), *sorted(root.glob("*/Makefile"))):
        targets = len(LISTED_TARGET.findall(makefile.read_text()))
        yield Size(str(makefile.relative_to(root)), targets, MAKEFILE_TARGETS, "targets")


def report(root: Path) -> Iterator[str]:
    """Yield a line for each unusually large item in the checkout at `root`, and then the totals."""
    for size in (*code_sizes(root), *text_sizes(root)):
        if size.count > size.usual:
            yield f"{size.item}: {size.count:,} {size.unit} (usually up to {size.usual:,})"
    texts = [path.read_text() for name in PRODUCT_DIRECTORIES for path in (root / name).rglob("*.py")]
    lines = sum(len(code_lines(text, ast.parse(text))) for text in texts)
    yield f"lb/ and plugins/ have {lines:,} lines of code."
    words = sum(_words(page) for name in MANUAL_DIRECTORIES for page in (root / "docs" / name).glob("*.md"))
    yield f"The tutorials and guides have {words:,} words, and the aim is about {MANUAL_WORDS:,}."


def main() -> None:
    """Print the report."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("root", nargs="?", type=Path, default=ROOT, help="The checkout (default: this one).")
    print(*report(parser.parse_args().root), sep="\n")


if __name__ == "__main__":
    main()
