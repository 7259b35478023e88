"""The location of the build that is being tested, which every process that a test starts must use."""

import json
import sys
from importlib.metadata import distributions
from pathlib import Path
from urllib.parse import unquote, urlsplit

import lb

# The directory that contains `lb`: the checkout, or the installed wheel in `make test-full`.
IMPORT_PATH = Path(lb.__file__).resolve().parents[1]
# -E ignores PYTHONSAFEPATH, which would keep a script from importing the modules next to it.
SCRIPT_PYTHON = (sys.executable, "-E")


def installed_wheel() -> Path | None:
    """Return the wheel from which the build was installed (PEP 610), or None if the checkout is tested."""
    for distribution in distributions(name="accord-lb", path=[str(IMPORT_PATH)]):
        if origin := distribution.read_text("direct_url.json"):
            return Path(unquote(urlsplit(json.loads(origin)["url"]).path))
    return None
