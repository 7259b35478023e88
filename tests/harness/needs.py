"""
Finds the system programs that tests need.

A test declares them, and whether it needs root, with a marker that `harness.suites` enforces:

    @pytest.mark.needs("nginx", "root")
"""

import os
import shutil
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

# Debian installs servers in /usr/sbin. Python programs such as Flask have their own environment.
MORE_DIRECTORIES = ("/usr/sbin", f"{sys.prefix}/tools/bin")

_is_forbidden = False


def find_program(name: str) -> str | None:
    """Return a program's path, or None if it is not installed."""
    assert not _is_forbidden, (
        f"`make test` selects this test, so it must not use {name}; add pytest.mark.needs({name!r})"
    )
    if name == "php-fpm":  # Debian adds the version to its name.
        return max(map(str, Path("/usr/sbin").glob("php-fpm[0-9]*")), default=None)
    return shutil.which(name, path=os.pathsep.join([os.environ.get("PATH", ""), *MORE_DIRECTORIES]))


def program(name: str) -> str:
    """Return a program's path. Fail if it is not installed, or if `make test` selects the current test."""
    found = find_program(name)
    assert found is not None, f"{name} is not installed; `make test-full` installs it"
    return found


def missing(needs: Iterable[str]) -> list[str]:
    """Return the needs that this machine does not meet. Each one is "root" or the name of a program."""
    return [each for each in needs if not (os.geteuid() == 0 if each == "root" else find_program(each))]


@contextmanager
def programs_forbidden(is_forbidden: bool) -> Iterator[None]:
    """Set whether looking for a program fails during the block, even if the program is installed."""
    global _is_forbidden  # noqa: PLW0603  # Helpers at any depth look for programs.
    before, _is_forbidden = _is_forbidden, is_forbidden
    try:
        yield
    finally:
        _is_forbidden = before
