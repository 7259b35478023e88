"""The tests that `promises/*.txt` name exist, and run on the compiled build."""

import re
from functools import cache
from pathlib import Path

import pytest

from harness.suites import has_integration_tests, is_in_suite

pytestmark = pytest.mark.pure_only("checks the files of the checkout")

ROOT = Path(__file__).resolve().parents[2]
TEST_ID = re.compile(r"(tests/(?:\w+/)*test_\w+\.py)::(test_\w+)")
TEST_FUNCTION = re.compile(r"^(?:async )?def (test_\w+)\(", re.MULTILINE)
FILE_MARKERS = re.compile(r"^pytestmark = .*(?:\n[ \])].*)*", re.MULTILINE)
MARKER = re.compile(r"\bmark\.(\w+)")
# A page's section has one or more promises, and each promise is followed by one or more tests.
PROMISES = re.compile(r"\S+\n(?:# .+\n(?:[^#\s]\S*\n)+)+\n*")


@cache
def markers_by_test(path: Path) -> dict[str, set[str]]:
    """Return the markers of each test function in a file. Importing the files would take much longer."""
    text = path.read_text() if path.is_file() else ""
    shared = "".join(FILE_MARKERS.findall(text))
    found = {}
    for function in TEST_FUNCTION.finditer(text):
        # The formatter puts two empty lines before a function's first decorator.
        decorators = text[text.rfind("\n\n\n", 0, function.start()) : function.start()]
        found[function[1]] = set(MARKER.findall(shared + decorators))
    return found


def exists(test: str) -> bool:
    """Return whether a pytest ID without parameters names a test function."""
    parts = TEST_ID.fullmatch(test)
    return parts is not None and parts[2] in markers_by_test(ROOT / parts[1])


def runs_on_compiled_build(test: str) -> bool:
    """Return whether `make test-full` or, if it is `long`, `make test-integration` runs a test compiled."""
    if not exists(test):
        return False
    file, _, function = test.partition("::")
    markers = markers_by_test(ROOT / file)[function]
    is_disabled = bool(markers & {"skip", "xfail"})
    return not is_disabled and is_in_suite(
        "compiled", markers, is_integration=has_integration_tests(ROOT / file)
    )


def test_every_promise_has_a_page_and_tests_that_run_on_the_compiled_build() -> None:
    lists = [path.read_text() for path in (ROOT / "tests/promises").glob("*.txt")]
    sections = [section for text in lists for section in re.split(r"^## ", text, flags=re.MULTILINE)[1:]]
    pages = [section.partition("\n")[0] for section in sections]
    tests = [line for text in lists for line in text.splitlines() if line and not line.startswith("#")]

    assert pages
    assert [page for page in pages if not (ROOT / page).is_file()] == []
    assert [section for section in sections if not PROMISES.fullmatch(section)] == []
    assert [test for test in tests if not runs_on_compiled_build(test)] == []


@pytest.mark.parametrize(
    "test",
    [
        "tests/project/test_absent.py::test_absent",
        "tests/simulator/test_seeds.py::test_absent",
        "tests/project/test_named_tests.py::test_missing_or_pure_only_test_is_detected",
        "tests/proxy/test_cache_ring.py::test_writer_is_interrupted_at_every_line",
    ],
)
def test_missing_or_pure_only_test_is_detected(test: str) -> None:
    assert not runs_on_compiled_build(test)
