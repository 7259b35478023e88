"""The build hook chooses its modules, announces compiling, and passes each flag once."""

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


@pytest.mark.parametrize(
    ("path", "text", "is_data_path", "is_consensus"),
    [
        ("lb/proxy/inner/new.py", "", True, False),
        ("lb/proxy/new.py", "# Not compiled: it has coroutines.", False, False),
        ("lb/proxy/__init__.py", "", False, False),
        ("lb/proxying/new.py", "", False, False),
        ("lb/net/new.py", "# Compiled: it runs for most requests.", True, False),
        ("lb/raft/new.py", "", False, True),
        ("lb/registry/new.py", "# Compiled with Raft: every member runs it.", False, True),
    ],
)
def test_a_marker_overrides_the_rule_of_a_package(
    hook: Any, tmp_path: Path, path: str, text: str, is_data_path: bool, is_consensus: bool
) -> None:
    (tmp_path / path).parent.mkdir(parents=True)
    (tmp_path / path).write_text(f'"""A module."""\n\n{text}\n')

    assert hook.data_path_modules(tmp_path) == [path] * is_data_path
    assert hook.consensus_modules(tmp_path) == [path] * is_consensus


@pytest.mark.parametrize("setting", ["", "1"])
@pytest.mark.parametrize("package", ["lb/http3", "lb/raft"])
def test_build_fails_if_a_listed_package_has_moved(
    hook: Any, project: Path, monkeypatch: pytest.MonkeyPatch, package: str, setting: str
) -> None:
    monkeypatch.setenv("ACCORD_COMPILE", setting)
    (project / package).rename(project / "lb/moved")

    with pytest.raises(SystemExit, match=rf": {package}\. "):
        build(hook, project)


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
    modules = [*hook.data_path_modules(ROOT), *hook.consensus_modules(ROOT)]
    packages = {each.name for each in (ROOT / "lb").iterdir()}

    assert packages - {Path(each).parts[1] for each in modules} >= NOT_COMPILED
