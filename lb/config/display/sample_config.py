"""Access to the sample config file."""

from pathlib import Path

from lb.errors import OperatorError

_PACKAGE = Path(__file__).parents[2]
_SAMPLE_PATHS = (_PACKAGE / "_conf" / "lb.toml", _PACKAGE.parent / "conf" / "lb.toml")


def read_sample_config() -> str:
    """Return the file that `lb init` writes, from the wheel or from a checkout."""
    for path in _SAMPLE_PATHS:
        if path.is_file():
            return path.read_text(encoding="utf-8")
    raise OperatorError(f"{_SAMPLE_PATHS[0]} is missing", "reinstall Accord")
