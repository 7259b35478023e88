"""`lb plugin test` runs plugin tests without pytest, and never passes a test that did not run."""

import json
import re
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from lb.cli.root import lb


@pytest.fixture(autouse=True)
def empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setitem(sys.modules, "pytest", None)


def run_test_file(source: str) -> Result:
    Path("test_a.py").write_text(source)
    return CliRunner().invoke(lb, ["plugin", "test", "test_a.py"])


def test_commands_suggested_for_a_new_plugin_succeed() -> None:
    created = CliRunner().invoke(lb, ["plugin", "new", "my-filter"])

    results = [CliRunner().invoke(lb, command) for command in re.findall(r"`lb (.+?)`", created.stderr)]

    assert [result.exit_code for result in results] == [0]
    assert "plugin my-filter: ok" in results[0].stdout
    assert "Ran 2 tests" in results[0].stdout
    report = json.loads(CliRunner().invoke(lb, "plugin test plugins plugins/my_filter.py -o json").stdout)
    assert (report["ok"], report["plugins"][0]["file"]) == (True, "plugins/my_filter.py")
    assert CliRunner().invoke(lb, "plugin test --settings a=1").exit_code == 2
    plugin = Path("plugins/my_filter.py")
    plugin.write_text(plugin.read_text().replace("reply(200", "reply(404"))
    broken = CliRunner().invoke(lb, ["plugin", "test"])
    assert broken.exit_code == 1
    assert "assert outcome.received.status == 200" in broken.stdout
    assert "status=404" in broken.stdout


@pytest.mark.parametrize(
    "source",
    [
        "def test_a(): assert {}",
        "async def test_a(): assert {}",
        "def test_a() -> ImportedForTypeChecking: assert {}",
        "class TestA:\n  def test_a(self): assert {}",
        "from unittest import TestCase\nclass A(TestCase):\n  def test_a(self): assert {}",
    ],
)
@pytest.mark.parametrize(("condition", "status"), [(True, 0), (False, 1)])
def test_each_style_of_test_runs(source: str, condition: bool, status: int) -> None:
    result = run_test_file(source.format(condition))

    assert result.exit_code == status
    assert "Ran 1 test " in result.stdout


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("def test_a(tmp_path): pass", "the test has parameters (tmp_path)"),
        ("def test_a(): yield", "the test is a generator"),
        ("def test_a(): raise SystemExit(0)", "SystemExit"),
        ("def check_a(): pass", "test_a.py contains no tests"),
        ("\nimport pytest", "test_a.py:2: cannot be imported"),
    ],
)
def test_test_that_cannot_run_is_a_failure(source: str, message: str) -> None:
    result = run_test_file(source)

    assert result.exit_code == 1
    assert message in result.output


def test_missing_directory_is_reported() -> None:
    result = CliRunner().invoke(lb, ["plugin", "test"])

    assert result.exit_code == 1
    assert "cannot read plugins" in result.stderr
