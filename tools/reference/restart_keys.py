"""
Generates the list of settings that need a restart from the config schema.

`make docs` runs this module, and a test fails if the list is out of date.
"""

from typing import Final

from lb.config.sections.schema import Config
from lb.config.values.section import config_keys, find_section_type, needs_restart
from reference import role_tables

PAGE: Final = role_tables.ROOT / "docs/guides/running.md"


def restart_list() -> str:
    """Return a Markdown list with the keys of each section that a reload does not apply."""
    items = []
    for name, field in config_keys(Config).items():
        section = find_section_type(field.annotation)
        keys = config_keys(section) if section else {}
        if marked := [f"`{name}.{key}`" for key, each in keys.items() if needs_restart(each)]:
            items.append(", ".join(marked))
        if needs_restart(field):
            items.append(f"Adding or removing `[{name}]`")
    return "\n" + "".join(f"- {item}\n" for item in items) + "\n"


def page() -> str:
    """Return the guide with its list regenerated."""
    return role_tables.regenerate(PAGE.read_text(), {"restart": restart_list})


if __name__ == "__main__":
    PAGE.write_text(page())
