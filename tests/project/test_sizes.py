"""The report of unusually large files and pages."""

import subprocess
import sys
from pathlib import Path

import pytest

from project.source_tree import ROOT

pytestmark = pytest.mark.pure_only("checks a tool of the checkout")


def test_the_report_names_large_items_and_succeeds(tmp_path: Path) -> None:
    files = {
        "README.md": "Short.\n",
        "CONTRIBUTING.md": "word " * 1101,
        "Makefile": "".join(f"target{number}: ## Help\n" for number in range(15)),
        "docs/guides/tls.md": "word " * 2001,
        "docs/start/install.md": "word " * 1000,
        "docs/reference/config.md": "word " * 2001,
        "lb/long.py": "def work():\n" + "    pass\n" * 700,
        "lb/explained.py": 'def work():\n    """\n' + "    Why.\n" * 700 + '    """\n' + "# Why.\n" * 700,
        **{f"lb/wide/module{number}.py": "" for number in range(36)},
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)

    words = [sys.executable, str(ROOT / "tools/sizes.py"), str(tmp_path)]
    output = subprocess.run(words, capture_output=True, text=True, check=True).stdout

    assert output.splitlines() == [
        "lb/long.py: 701 lines (usually up to 700)",
        "lb/long.py:1 work: 701 lines (usually up to 60)",
        "lb/wide/: 36 modules (usually up to 35)",
        "CONTRIBUTING.md: 1,101 words (usually up to 1,100)",
        "docs/guides/tls.md: 2,001 words (usually up to 2,000)",
        "Makefile: 15 targets (usually up to 14)",
        "lb/ and plugins/ have 702 lines of code.",
        "The tutorials and guides have 3,001 words, and the aim is about 25,000.",
    ]
