"""The smoke tests for the files of a release also pass on the build that is being tested."""

import subprocess
import sys
from pathlib import Path

import pytest

from harness.daemons.daemon import ROOT
from lb.net.quic_support import missing_http3_reason


@pytest.mark.heavy
def test_smoke_test_passes() -> None:
    options = [] if missing_http3_reason() else ["--http3"]
    lb = Path(sys.executable).with_name("lb")
    command = [sys.executable, str(ROOT / "packaging/smoke_test.py"), *options, str(lb)]

    result = subprocess.run(command, capture_output=True, text=True, check=False)

    assert result.returncode == 0, result.stderr
