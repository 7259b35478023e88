"""At first start, bytecode is precompiled on another core without running the modules."""

import sys
from importlib.util import cache_from_source, find_spec
from pathlib import Path

import pytest

from harness.daemons.daemon import Daemon, copy_of_package
from lb.supervisor.bytecode import IMPORTED_LAST, write_missing_pyc


@pytest.fixture
def package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    directory = tmp_path / "fresh"
    directory.mkdir()
    (directory / "__init__.py").write_text("raise SystemExit\n")
    (directory / "broken.py").write_text("a syntax error\n")
    monkeypatch.syspath_prepend(tmp_path)
    return directory


def bytecode_of(path: Path) -> Path:
    return Path(cache_from_source(str(path)))


def test_bytecode_is_written_without_importing(package: Path) -> None:
    write_missing_pyc([("nobody_has_this", "*.py"), ("fresh", "*.py")])

    assert list((package / "__pycache__").iterdir()) == [bytecode_of(package / "__init__.py")]
    assert "fresh" not in sys.modules


def test_no_bytecode_is_written_if_disabled(package: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    write_missing_pyc([("fresh", "*.py")])

    assert not (package / "__pycache__").exists()


@pytest.mark.parametrize(("name", "pattern"), IMPORTED_LAST)
def test_all_listed_modules_exist(name: str, pattern: str) -> None:
    spec = find_spec(name)

    assert spec is not None
    assert any(Path(str(spec.origin)).parent.glob(pattern))


def test_startup_writes_bytecode(tmp_path: Path) -> None:
    unused = copy_of_package(tmp_path) / "lb/cluster/stores/zookeeper.py"
    bytecode_of(unused).unlink(missing_ok=True)
    config = '[listener.web]\naddress = "127.0.0.1:{port}"\n[route.a]\nrespond = { status = 204 }\n'
    one = Daemon(tmp_path / "one", config, workers=1, environ={"PYTHONPATH": str(tmp_path)})
    try:
        one.start()
    finally:
        one.end()

    assert bytecode_of(unused).exists()
