"""Turns a copy of the package into another version, which loads the same config differently."""

from pathlib import Path

NEW_SETTING = "added_later"
# This version refuses /filtered and /denied, and the other version serves them.
CONFIG = """
[listener.web]
address = "127.0.0.1:{port}"
plugins = [{ use = "ip_filter", allow = "127.0.0.0/8" }]
[site.office]
host = "127.0.0.1"
tls = false
respond = { status = 200 }
deny = "/denied"
route.filtered = { path = "/filtered", plugins = [{ use = "ip_filter", allow = "192.0.2.0/24" }] }
"""
_ADDITIONS = {
    "__init__.py": '__version__ = "1.99.0"',
    "_plugins/ip_filter.py": f"""
import dataclasses

@dataclasses.dataclass(frozen=IpFilter.Config.__dataclass_params__.frozen)
class LaterConfig(IpFilter.Config):
    {NEW_SETTING}: bool = False

IpFilter.Config = LaterConfig
IpFilter._decide = lambda self, client: (True, "")
""",
    "config/load.py": """
def validate_config(files, *args, validate=validate_config):
    for site in files.tree.get("site", {}).values():
        site.pop("deny", None)
    return validate(files, *args)
""",
}


def make_other_version(package: Path) -> dict[Path, str]:
    """
    Edit the directory `lb` of a copy, and return the original text of each changed file.

    The result has a further plugin setting, an `ip_filter` without effect, and sites that ignore `deny`.
    """
    originals = {}
    for name, addition in _ADDITIONS.items():
        path = package / name
        originals[path] = path.read_text()
        path.write_text(f"{originals[path]}\n{addition}\n")
    return originals
