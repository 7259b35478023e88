"""Access to the annotated sample config file."""

from __future__ import annotations

from pathlib import Path

from lb.errors import OperatorError

_PACKAGE = Path(__file__).parent.parent
_PLACES = (_PACKAGE / "_conf" / "lb.toml", _PACKAGE.parent / "conf" / "lb.toml")


def sample() -> str:
    """Return the annotated file that `lb init` writes, from the wheel or from a checkout."""
    for place in _PLACES:
        if place.is_file():
            return place.read_text(encoding="utf-8")
    raise OperatorError(f"{_PLACES[0]} is missing", "reinstall Accord")
