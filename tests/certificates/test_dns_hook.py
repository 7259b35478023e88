"""The example DNS hook reports every failure of lexicon in its exit status."""

import subprocess
from pathlib import Path

import pytest

HOOK = Path(__file__).parents[2] / "examples/dns-hook/dns-hook"


@pytest.mark.parametrize(
    ("result", "status", "expected"), [("True", 0, 0), ("None", 0, 0), ("False", 0, 1), ("", 3, 3)]
)
def test_exit_status(tmp_path: Path, result: str, status: int, expected: int) -> None:
    lexicon = tmp_path / "lexicon"
    lexicon.write_text(f"printf 'RESULT\\n------\\n{result}\\n'; exit {status}")
    script = HOOK.read_text().replace("/opt/lexicon/bin/lexicon", f"sh {lexicon}")

    done = subprocess.run(
        ["sh", "-c", script, "dns-hook", "present", "_acme-challenge.example.com.", "value"],
        capture_output=True,
        text=True,
        check=False,
    )

    assert done.returncode == expected
    assert ("refused to create" in done.stderr) == (result == "False")
