"""The build hook checks its lists of modules, announces compiling, and passes each flag once."""

import re
import shutil
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from harness.suites import NOT_COMPILED

ROOT = Path(__file__).resolve().parents[2]

pytestmark = pytest.mark.pure_only("checks the files of the checkout")


@pytest.fixture
def hook(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return hatch_build.py as a module, for which compiling is optional and the compiler always fails."""
    spec = spec_from_file_location("hatch_build", ROOT / "hatch_build.py")
    assert spec is not None
    assert spec.loader is not None
    module = module_from_spec(spec)
    spec.loader.exec_module(module)

    def compile_into(directory: Path, root: Path) -> list[Path]:
        raise RuntimeError("the compiler is broken")

    monkeypatch.setattr(module, "compile_into", compile_into)
    monkeypatch.setattr(module, "has_compiler", lambda: True)
    for name in ("ACCORD_COMPILE", "ACCORD_HTTP3", "HATCH_QUIET"):
        monkeypatch.delenv(name, raising=False)
    return module


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """Return a directory that has an empty file for each module of the checkout."""
    for path in ROOT.glob("lb/**/*.py"):
        copy = tmp_path / path.relative_to(ROOT)
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.touch()
    return tmp_path


def build(hook: Any, root: Path) -> None:
    """Run the hook as Hatch does before it builds a wheel."""
    plugin = hook.CompiledWheel(str(root), {}, None, None, str(root / "dist"), "wheel")
    try:
        plugin.initialize("standard", {"force_include": {}})
    finally:
        if hasattr(plugin, "_directory"):
            plugin._directory.cleanup()


def test_module_lists_match_the_checkout(hook: Any) -> None:
    hook.check_module_lists(ROOT)

    data_path = hook.data_path_modules(ROOT)
    assert "lb/proxy/exchanges/exchange.py" in data_path
    assert "lb/proxy/worker.py" not in data_path
    consensus = hook.find_modules(ROOT, hook.CONSENSUS_MODULES)
    assert {"lb/raft/node.py", "lb/registry/state_machine.py"} <= {*consensus}


@pytest.mark.parametrize("setting", ["", "1"])
@pytest.mark.parametrize("moved", ["lb/net/cidr.py", "lb/registry/codec.py", "lb/proxy/worker.py"])
def test_build_fails_if_a_listed_module_has_moved(
    hook: Any, project: Path, monkeypatch: pytest.MonkeyPatch, moved: str, setting: str
) -> None:
    monkeypatch.setenv("ACCORD_COMPILE", setting)
    (project / moved).rename((project / moved).with_name("moved.py"))

    with pytest.raises(SystemExit, match=re.escape(f": {moved}. ")):
        build(hook, project)


@pytest.mark.parametrize("package", ["lb/http3", "lb/raft"])
def test_build_fails_if_a_listed_package_has_no_module(hook: Any, project: Path, package: str) -> None:
    shutil.rmtree(project / package)
    (project / package).mkdir()
    (project / package / "__init__.py").touch()

    with pytest.raises(SystemExit, match=f": {package}/"):
        build(hook, project)


def test_build_fails_if_an_excluded_module_would_not_be_compiled_anyway(hook: Any) -> None:
    hook.EXCLUDED["lb/model.py"] = "no pattern matches it"

    with pytest.raises(SystemExit, match=r": lb/model\.py\. "):
        build(hook, ROOT)


def test_compiling_is_announced_before_it_starts(hook: Any, capsys: pytest.CaptureFixture[str]) -> None:
    build(hook, ROOT)

    announcement, failure = capsys.readouterr().err.splitlines()
    assert "takes some minutes" in announcement
    assert "ACCORD_COMPILE=0" in announcement
    assert "the compiler is broken" in failure


def test_pure_build_announces_nothing(
    hook: Any, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("ACCORD_COMPILE", "0")

    build(hook, ROOT)

    assert capsys.readouterr() == ("", "")


def test_each_compiler_option_is_passed_once(hook: Any) -> None:
    flags, directories = ["-O1"], ["runtime"]  # mypyc shares one list of flags among its extensions.
    extensions = [SimpleNamespace(extra_compile_args=flags, include_dirs=directories) for _ in range(3)]

    hook.add_compiler_options(extensions, Path("headers"))

    for extension in extensions:
        assert extension.extra_compile_args == ["-O1", "-Wno-error", "-fno-plt", "-ffp-contract=off"]
        assert extension.include_dirs == ["runtime", "headers"]


def test_ci_omits_the_compiled_run_only_for_packages_without_compiled_modules(hook: Any) -> None:
    modules = hook.find_modules(ROOT, (*hook.DATA_PATH_PATTERNS, *hook.CONSENSUS_MODULES))
    packages = {each.name for each in (ROOT / "lb").iterdir()}

    assert packages - {Path(each).parts[1] for each in modules} >= NOT_COMPILED
