"""Build the documentation site into out/site. `make site` runs this script.

The pages are written to be read in the repository, so they link to files outside docs/. This
script copies docs/ and those files into one directory, and then runs Zensical in strict mode.
The navigation is the list of links in docs/README.md.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
DOCS = ROOT / "docs"
WORK = ROOT / "out/site-build"
PAGES = WORK / "docs"
SITE = ROOT / "out/site"
LINK = re.compile(r"(?<=\]\()[^)#\s:]+(?=[)#])")
NAV_LINE = re.compile(r"^## (.+)|^- \[(.+?)\]\((.+?)\)", re.MULTILINE)
SETTINGS = """
[project.theme]
font = false  # The site must work without network access.
features = ["content.code.copy", "navigation.footer", "navigation.tabs", "search.highlight"]
"""


def staged_path(source: Path) -> Path:
    """Return where a file of the repository is copied to."""
    if source.is_relative_to(DOCS):
        return PAGES / source.relative_to(DOCS)
    # Generators skip hidden files, and have no page for a directory.
    name = "/".join(part.lstrip(".") for part in source.relative_to(ROOT).parts)
    return PAGES / "repository" / (f"{name}/listing.txt" if source.is_dir() else name)


def stage(source: Path) -> Path:
    """Copy a file and everything that it links to, adjusting the links. Return its new path."""
    target = staged_path(source)
    if target.exists():
        return target
    target.parent.mkdir(parents=True, exist_ok=True)
    if source.is_dir():
        target.write_text("".join(f"{path.name}\n" for path in sorted(source.iterdir())))
        return target
    shutil.copyfile(source, target)
    if source.suffix == ".md":

        def relink(link: re.Match[str]) -> str:
            linked = (source.parent / link[0]).resolve()
            # Zensical reports a broken link, with its position.
            return os.path.relpath(stage(linked), target.parent) if linked.exists() else link[0]

        text = LINK.sub(relink, source.read_text())
        if not source.is_relative_to(DOCS) or source.parent.name == "decisions":
            # These pages are for contributors, and would crowd out the guides in search results.
            text = "---\nsearch:\n  exclude: true\n---\n" + text
        target.write_text(text)
    return target


def navigation() -> str:
    """Return the `nav` setting as TOML, with one section per heading of the index page."""
    sections: dict[str, list[str]] = {}
    entries: list[str] = []
    for heading, title, path in NAV_LINE.findall((PAGES / "README.md").read_text()):
        if heading:
            entries = sections.setdefault(heading, [])
        else:
            entries.append(f"{{ {json.dumps(title)} = {json.dumps(path)} }}")
    rows = [f"{{ {json.dumps(name)} = [{', '.join(each)}] }}" for name, each in sections.items()]
    return f'nav = [{{ "Home" = "README.md" }}, {", ".join(rows)}]'


def main() -> int:
    """Build the site with the Zensical program in the first argument; return its exit status."""
    for directory in (WORK, SITE):
        shutil.rmtree(directory, ignore_errors=True)
    for page in sorted(DOCS.rglob("*.md")):
        stage(page)
    (WORK / "zensical.toml").write_text(f'[project]\nsite_name = "Accord"\n{navigation()}\n{SETTINGS}')
    command = [os.path.abspath(sys.argv[1]), "build", "--strict"]
    status = subprocess.run(command, cwd=WORK, check=False).returncode
    if status == 0:
        (WORK / "site").rename(SITE)
        print(f"To read the site, run: python3 -m http.server --bind 127.0.0.1 --directory {SITE}")
    return status


if __name__ == "__main__":
    sys.exit(main())
