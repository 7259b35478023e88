"""The qualification and the release build repeat only what has not passed on the current code."""

import fcntl
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from harness.tested_build import SCRIPT_PYTHON
from project.source_tree import ROOT

pytestmark = [pytest.mark.needs("git"), pytest.mark.pure_only("checks the scripts of the checkout")]

# Each stand-in step logs its name, and then runs the script out/NAME.sh if there is one.
QUALIFY = """
import sys
from qualify import Step, qualify, select

steps = [
    Step(name, f"echo {name} >>out/log; [ ! -e out/{name}.sh ] || . out/{name}.sh", (f"tests/{name}",))
    for name in ("first", "second")
]
sys.exit("\\n".join(qualify(select(sys.argv[1:], steps))) or None)
"""
# The preparation and each part of this step do the same. The file tests/first/parts lists the parts.
QUALIFY_PARTS = """
import os, sys
from qualify import Step, qualify, select

command = "echo {part} >>out/log; [ ! -e out/{part}.sh ] || . out/{part}.sh"
preparation, jobs = command.format(part="prepare"), int(os.environ.get("JOBS", "1"))
step = Step("first", command, ("tests/first",), preparation, "cat tests/first/parts", jobs)
sys.exit("\\n".join(qualify(select(sys.argv[1:], [step]))) or None)
"""
# Each stand-in part logs its name and writes a file. It then fails if the arguments name it.
BUILD = """
import sys
from qualify import RELEASE
from release_parts import ReleaseParts
from release_tools import OUT

def build_and_test(name):
    with (OUT.parent / "log").open("a") as log, (OUT / name).open("x") as file:
        print(name, file=log)
        print(name, file=file)
    if name in sys.argv:
        sys.exit(1)
    return {OUT / name: "tested"}

parts = ReleaseParts(None if "afresh" in sys.argv else RELEASE.hashes)
for name in ("first", "second"):
    assert parts.build(name, lambda: build_and_test(name)) == {OUT / name: "tested"}
"""


class Checkout:
    """A Git repository with the release scripts, some code, and tests for two steps."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.errors = ""
        for directory in ("packaging", "out"):
            (root / directory).mkdir()
        for name in ("qualify", "release_parts", "release_tools"):
            shutil.copy(ROOT / f"packaging/{name}.py", root / "packaging")
        shutil.copy(ROOT / ".gitignore", root)
        subprocess.run(["git", "init", "--quiet"], cwd=root, check=True)
        (root / "tests/first").mkdir(parents=True)
        (root / "tests/first/parts").write_text("a\nb\nc\n")
        self.change("lb/code.py", "tests/first/test.py", "tests/second/test.py")

    def change(self, *names: str) -> None:
        """Add a line to each file, and commit everything."""
        for path in map(self.root.joinpath, names):
            path.parent.mkdir(parents=True, exist_ok=True)
            with path.open("a") as file:
                file.write("pass\n")
        commit = "git add --all; git -c user.name=a -c user.email=a@example.com commit --quiet -m change"
        subprocess.run(["sh", "-ec", commit], cwd=self.root, check=True)

    def run(self, script: str, *arguments: str, **environment: str) -> tuple[list[str], bool]:
        """Run a script. Return what its stand-ins have logged, and whether it succeeded."""
        log = self.root / "out/log"
        log.write_text("")
        result = subprocess.run(
            [*SCRIPT_PYTHON, "-c", script, *arguments],
            cwd=self.root / "packaging",
            env=os.environ | environment,
            capture_output=True,
            text=True,
            check=False,
        )
        self.errors = result.stderr
        return log.read_text().split(), result.returncode == 0


@pytest.fixture
def checkout(tmp_path: Path) -> Checkout:
    return Checkout(tmp_path)


@pytest.mark.parametrize(
    ("changed", "repeated"),
    [("CHANGELOG.md", []), ("tests/second/test.py", ["second"]), ("lb/code.py", ["first", "second"])],
)
def test_a_change_repeats_only_the_steps_that_depend_on_it(
    checkout: Checkout, changed: str, repeated: list[str]
) -> None:
    assert checkout.run(QUALIFY) == (["first", "second"], True)

    checkout.change(changed)

    assert checkout.run(QUALIFY) == (repeated, True)


def test_stored_results_do_not_outdate_a_step_that_depends_on_their_directory(checkout: Checkout) -> None:
    script = QUALIFY.replace('(f"tests/{name}",)', '("packaging",)')
    assert checkout.run(script) == (["first", "second"], True)
    assert (checkout.root / "packaging/qualification.json").exists()
    assert checkout.run(script) == ([], True)

    checkout.change("CHANGELOG.md")  # This commits the results too.
    assert checkout.run(script) == ([], True)

    checkout.change("packaging/debian/build.sh")
    assert checkout.run(script) == (["first", "second"], True)


def test_a_failed_step_is_repeated_and_does_not_hold_up_the_others(checkout: Checkout) -> None:
    script = checkout.root / "out/first.sh"
    script.write_text("false")

    assert checkout.run(QUALIFY) == (["first", "second"], False)
    assert checkout.errors == "step first: it failed\n"
    script.unlink()
    assert checkout.run(QUALIFY) == (["first"], True)


def test_a_killed_qualification_resumes_at_the_interrupted_step(checkout: Checkout) -> None:
    script = checkout.root / "out/second.sh"
    script.write_text("kill -KILL $PPID")

    assert checkout.run(QUALIFY) == (["first", "second"], False)
    script.unlink()
    assert checkout.run(QUALIFY) == (["second"], True)


def test_a_step_with_uncommitted_files_neither_runs_nor_counts_as_passed(checkout: Checkout) -> None:
    checkout.run(QUALIFY)
    (checkout.root / "tests/first/new.py").touch()

    assert checkout.run(QUALIFY) == ([], False)
    assert checkout.errors == "step first: the changes to tests/first/new.py are not committed\n"


def test_a_step_does_not_pass_if_the_code_changes_while_it_runs(checkout: Checkout) -> None:
    script = checkout.root / "out/second.sh"
    script.write_text("touch lb/new.py")

    assert checkout.run(QUALIFY) == (["first", "second"], False)
    script.unlink()
    (checkout.root / "lb/new.py").unlink()
    assert checkout.run(QUALIFY) == (["second"], True)


def test_a_new_clone_recognises_the_committed_results(checkout: Checkout, tmp_path: Path) -> None:
    checkout.run(QUALIFY)
    checkout.change()
    subprocess.run(["git", "clone", "--quiet", ".", "out/clone"], cwd=tmp_path, check=True)
    checkout.root = tmp_path / "out/clone"
    (checkout.root / "out").mkdir()

    assert checkout.run(QUALIFY) == ([], True)


def test_only_the_failed_part_of_a_step_is_repeated(checkout: Checkout) -> None:
    script = checkout.root / "out/b.sh"
    script.write_text("false")

    assert checkout.run(QUALIFY_PARTS) == (["prepare", "a", "b", "c"], False)
    assert checkout.errors == "step first:b: it failed\n"
    script.unlink()
    assert checkout.run(QUALIFY_PARTS) == (["prepare", "b"], True)
    assert checkout.run(QUALIFY_PARTS) == ([], True)


def test_a_selected_part_does_not_pass_its_whole_step(checkout: Checkout) -> None:
    checkout.run(QUALIFY_PARTS)
    checkout.change("lb/code.py")

    assert checkout.run(QUALIFY_PARTS, "first:b") == (["prepare", "b"], True)
    assert checkout.run(QUALIFY_PARTS, "first:misspelt") == (["prepare"], False)
    assert checkout.run(QUALIFY_PARTS) == (["prepare", "a", "c"], True)


@pytest.mark.parametrize("fault", ["failed preparation", "empty list"])
def test_a_step_without_parts_has_not_passed(checkout: Checkout, fault: str) -> None:
    if fault == "empty list":
        (checkout.root / "tests/first/parts").write_text("")
        checkout.change()
    else:
        (checkout.root / "out/prepare.sh").write_text("false")

    assert checkout.run(QUALIFY_PARTS) == (["prepare"], False)


def test_concurrent_parts_have_their_own_ports_and_logs(checkout: Checkout) -> None:
    os.mkfifo(checkout.root / "out/pipe")  # Each end waits for the other one.
    (checkout.root / "out/a.sh").write_text("echo $TEST_PORT_SHARE; timeout 60 cat out/pipe")
    (checkout.root / "out/b.sh").write_text("echo $TEST_PORT_SHARE | timeout 60 tee out/pipe")

    assert checkout.run(QUALIFY_PARTS, JOBS="2")[1]
    assert sorted((checkout.root / "out/qualification/first-a.log").read_text().split()) == ["0/2", "1/2"]


def test_steps_are_strict_and_cannot_be_shortened(checkout: Checkout) -> None:
    (checkout.root / "out/first.sh").write_text('[ "$STRICT$SEED$MAKEFLAGS$RELEASE_ARCHITECTURES" = 1 ]')

    _, has_passed = checkout.run(QUALIFY, STRICT="0", SEED="1", MAKEFLAGS="n", RELEASE_ARCHITECTURES="x86_64")

    assert has_passed


def test_only_one_qualification_runs_at_a_time(checkout: Checkout) -> None:
    with (checkout.root / "out/qualification.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)

        assert checkout.run(QUALIFY) == ([], False)


def test_the_release_build_resumes_after_its_last_complete_part(checkout: Checkout) -> None:
    assert checkout.run(BUILD, "second") == (["first", "second"], False)
    assert checkout.run(BUILD) == (["second"], True)
    assert checkout.run(BUILD) == ([], True)


def test_a_part_of_the_release_is_built_again_if_its_file_or_the_code_has_changed(checkout: Checkout) -> None:
    checkout.run(BUILD)

    (checkout.root / "out/release/first").write_text("damaged")
    assert checkout.run(BUILD) == (["first"], True)
    checkout.change("lb/code.py")
    assert checkout.run(BUILD) == (["first", "second"], True)


def test_an_ordinary_release_build_neither_resumes_nor_is_resumed(checkout: Checkout) -> None:
    for arguments in ([], ["afresh"], []):
        assert checkout.run(BUILD, *arguments) == (["first", "second"], True)


def output_of(script: str) -> list[str]:
    """Return the lines that a script prints, after it has imported everything from the real `qualify`."""
    command = [*SCRIPT_PYTHON, "-c", f"from qualify import *\n{script}"]
    result = subprocess.run(command, cwd=ROOT / "packaging", capture_output=True, text=True, check=True)
    return result.stdout.splitlines()


def test_the_real_steps_depend_on_existing_paths() -> None:
    paths = output_of("for each in STEPS: print(*CODE, *each.tests, sep='\\n')")

    assert "lb" in paths
    for path in paths:
        assert (ROOT / path).exists()


def test_the_real_steps_name_only_targets_that_exist() -> None:
    commands = output_of("for each in STEPS: print(each.command, each.preparation, each.list_parts)")
    targets = re.findall(r"make (?:-f (\S+) )?(\S+)", "\n".join(commands))

    assert ("", "soak") in targets
    for makefile, target in targets:
        assert f"\n{target}:" in (ROOT / (makefile or "Makefile")).read_text()
