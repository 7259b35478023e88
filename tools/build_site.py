"""Build the documentation site into out/site. `make site` runs this script.

The pages are written to be read in the repository, so they link to files outside docs/. This
script copies docs/ and those files into one directory, and then runs Zensical in strict mode.
The navigation is the list of links in docs/README.md. Contributors' pages are built, so that links to
them work, but they are in neither the navigation nor the search.

Zensical's search ranks a match in a title above all others, and has no synonyms. The script
therefore adds an entry to the search index for each keyword, with the keyword as its title.
"""

import html
import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
DOCS = ROOT / "docs"
WORK = ROOT / "out/site-build"
PAGES = WORK / "docs"
SITE = ROOT / "out/site"
LINK = re.compile(r"(?<=\]\()[^)#\s:]+(?=[)#])")
NAV_LINK = re.compile(r"^- \[(.+?)\]\((.+?)\)", re.MULTILINE)
CONTRIBUTOR_PAGES = (DOCS / "architecture.md", DOCS / "design")
KEYWORDS = ROOT / "tools/search_keywords.toml"
EQUIVALENTS = DOCS / "reference/other-proxies.md"
SETTINGS = """
[project.theme]
font = false  # The site must work without network access.
features = [
  "content.code.copy", "navigation.footer", "navigation.sections", "navigation.tabs", "search.highlight",
]
"""


def is_for_contributors(page: Path) -> bool:
    """Whether a page in docs/ describes how Accord works inside, rather than how to use it."""
    return any(page.is_relative_to(each) for each in CONTRIBUTOR_PAGES)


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
        if not source.is_relative_to(DOCS) or is_for_contributors(source):
            # These pages would crowd out the guides in search results.
            text = "---\nsearch:\n  exclude: true\n---\n" + text
        target.write_text(text)
    return target


def navigation(text: str, level: int = 2) -> list[str]:
    """Return the headings of this level as TOML tables, each with its links and subheadings."""
    tables = []
    for section in re.split(rf"^{'#' * level} ", text, flags=re.MULTILINE)[1:]:
        heading, _, body = section.partition("\n")
        listed = NAV_LINK.findall(body.partition("\n#")[0])
        links = [(title, path) for title, path in listed if not is_for_contributors(DOCS / path)]
        entries = [f"{{ {json.dumps(title)} = {json.dumps(path)} }}" for title, path in links]
        entries += navigation(body, level + 1)
        if entries:
            tables.append(f"{{ {json.dumps(heading)} = [{', '.join(entries)}] }}")
    return tables


def migration_keywords() -> Iterator[tuple[str, str]]:
    """Yield the other proxies' terms in the tables of equivalents, as `keywords` returns them."""
    for others, accord in re.findall(r"^\|(.+)\|(.+)\|$", EQUIVALENTS.read_text(), re.MULTILINE):
        if link := re.search(r"\]\(([^)#]+)#?([^)]*)\)", accord):
            page = (EQUIVALENTS.parent / link[1]).resolve().relative_to(DOCS)
            section = f"{page}#{link[2]}"
        elif plugin := re.match(r" The `(\w+)` plugin", accord):
            section = f"reference/plugins.md#{plugin[1]}"
        else:
            continue
        for term in re.findall(r"`([a-zA-Z][\w .-]*)`", others):
            yield term, section


def keywords() -> dict[str, str]:
    """Return the section for each keyword, such as "guides/tls.md#acme-settings"."""
    found: dict[str, str] = {}
    for page, sections in tomllib.loads(KEYWORDS.read_text()).items():
        found |= {term: f"{page}#{anchor}" for anchor, terms in sections.items() for term in terms}
    for term, section in migration_keywords():
        found.setdefault(term, section)
    return found


def add_keywords(index_path: Path) -> None:
    """Add the keywords to Zensical's search index. Exit if one refers to a missing section."""
    index = json.loads(index_path.read_text())
    sections: dict[str, dict[str, Any]] = {item["location"]: item for item in index["items"]}
    for term, target in keywords().items():
        section = sections.get(target.replace(".md#", "/#").removesuffix("#"))
        if section is None:
            sys.exit(f'The keyword "{term}" refers to {target}, which does not exist. Correct {KEYWORDS}.')
        title = html.escape(term)
        index["items"].append(section | {"title": title, "text": f"{title}: see “{section['title']}”."})
    index_path.write_text(json.dumps(index))


def main() -> int:
    """Build the site with the Zensical program in the first argument; return its exit status."""
    for directory in (WORK, SITE):
        shutil.rmtree(directory, ignore_errors=True)
    for page in sorted(DOCS.rglob("*.md")):
        stage(page)
    nav = ", ".join(['{ "Home" = "README.md" }', *navigation((PAGES / "README.md").read_text())])
    (WORK / "zensical.toml").write_text(f'[project]\nsite_name = "Accord"\nnav = [{nav}]\n{SETTINGS}')
    command = [os.path.abspath(sys.argv[1]), "build", "--strict"]
    status = subprocess.run(command, cwd=WORK, check=False).returncode
    if status == 0:
        add_keywords(WORK / "site/search.json")
        (WORK / "site").rename(SITE)
        print(f"To read the site, run: python3 -m http.server --bind 127.0.0.1 --directory {SITE}")
    return status


if __name__ == "__main__":
    sys.exit(main())
