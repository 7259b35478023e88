"""The bundle's bytecode keeps its assertions, and the docstrings that Accord shows."""

import compileall
import marshal
import runpy
from importlib.util import cache_from_source
from pathlib import Path
from typing import Any

import pytest

SCRIPT = runpy.run_path(str(Path(__file__).parents[2] / "packaging/slim_bytecode.py"))
SOURCE = '''
class Kind:
    """A class."""

def check(value):
    """A function."""
    assert value
'''


@pytest.mark.parametrize(
    ("module", "docstrings"),
    [
        ("click/core.py", ("", "")),
        ("lb/raft/node.py", ("A class.", "")),
        ("lb/cli/root.py", ("A class.", "A function.")),
    ],
)
def test_only_unused_docstrings_are_removed(tmp_path: Path, module: str, docstrings: tuple[str, str]) -> None:
    path = tmp_path / "site-packages" / module
    path.parent.mkdir(parents=True)
    path.write_text(SOURCE)
    compileall.compile_file(path, quiet=1)

    SCRIPT["slim_bytecode"](tmp_path)

    names: dict[str, Any] = {}
    exec(marshal.loads(Path(cache_from_source(str(path))).read_bytes()[SCRIPT["HEADER_BYTES"] :]), names)
    assert (names["Kind"].__doc__, names["check"].__doc__) == docstrings
    with pytest.raises(AssertionError):
        names["check"](0)
