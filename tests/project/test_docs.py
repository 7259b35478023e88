"""The documentation is accurate: links resolve and examples are valid."""

import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import click
import pytest
import trustme

from config.harness import schema_validator
from harness.for_each import for_each
from lb.cli.root import lb
from lb.config.load import load
from reference import decisions

pytestmark = pytest.mark.pure_only("checks the files of the checkout")

ROOT = Path(__file__).resolve().parents[2]
DIRECTORIES = ("docs", "bench", "plugins", "changelog.d", "examples", "packaging")
PAGES = sorted([*ROOT.glob("*.md"), *(page for name in DIRECTORIES for page in (ROOT / name).rglob("*.md"))])
PAGES = [page for page in PAGES if ".venv" not in page.relative_to(ROOT).parts]  # Examples create these.
LINK = re.compile(r"\[[^\]]*\]\(([^)#\s]+)(?:#[^)]*)?\)")
TARGET = re.compile(r"(?:`|^)make (?:-f (\S+) )?([a-z][a-z0-9 -]*)(?=[`#A-Z\n])", re.MULTILINE)
FENCED = re.compile(r"^```(\w*)\n(.*?)^```", re.MULTILINE | re.DOTALL)
SITE = '[listener.other]\naddress = ":80"\n[route.other]\npath = "=/other"\nrespond = { status = 404 }\n'
LINK_TARGET = re.compile(r"(?<=\])\([^)\s]*\)")
# A mention may continue on the next line of a comment, and may list several numbers.
DECISION_MENTION = re.compile(
    r"\b(?:decisions?(?:\s+records?)?|ADRs?)(?!\[|\n\n)(?:[\s#/_-]|no\.|number)*"
    r"(\[?\d+\b\]?(?:(?:,|,?[\s#]+(?:and|or|to))[\s#]+\[?\d+\b\]?)*)",
    re.IGNORECASE,
)
DECISION_FILE = re.compile(r"\b(0\d{3})-[a-z0-9-]+\.md")
LB_IMPORT = re.compile(r"^ *(from lb\b[\w.]* import (?:\([^)]*\)|.*)|import lb\b.*)", re.MULTILINE)
FRAGMENT = re.compile(r"[a-z0-9-]+\.(security|breaking|feature|fix|speed)\.md")


def named(page: Path) -> str:
    return page.relative_to(ROOT).as_posix()


@for_each("page", PAGES)
def test_links_resolve(page: Path) -> None:
    links = [link for link in LINK.findall(page.read_text()) if "://" not in link]

    lost = [link for link in links if not (page.parent / link).exists()]

    assert not lost


@for_each("page", PAGES)
def test_documented_make_targets_exist(page: Path) -> None:
    for makefile, targets in TARGET.findall(page.read_text()):
        rules = (ROOT / "Makefile").read_text() + (ROOT / (makefile or "Makefile")).read_text()

        assert set(targets.split()) <= set(re.findall(r"^([a-z0-9-]+):", rules, re.MULTILINE))


@pytest.mark.slow
@for_each("page", PAGES)
def test_example_configs_are_valid_as_written(
    page: Path, named_there: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "lb.config.sections.listeners.missing_http3_reason", lambda: ""
    )  # The binding is optional.
    for kind, text in FENCED.findall(page.read_text()):
        if kind == "toml":
            example = named_there / "lb.toml"
            example.write_text(completed(text))
            load(str(example), {"DEPLOY_TOKEN": "d" * 32})
            schema_validator().validate(tomllib.loads(text))


def completed(text: str) -> str:
    """Add what an example takes from the rest of the reader's config, or from the machine."""
    tree = tomllib.loads(text)
    if "[listener." not in text and "[site." not in text:
        text += SITE
    elif "site" not in tree and any(each.get("tls") is True for each in tree.get("listener", {}).values()):
        text += '[site.shop]\nhost = "shop.localhost"\nbackends = "127.0.0.1:8000"\n'
    if "cluster" in tree and "instance" not in tree:
        text += '\n[instance]\nname = "a"\n'  # The default is the host name.
    return text


@pytest.fixture(scope="module")
def named_there(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with the certificates, keys and tokens that the examples refer to."""
    directory = tmp_path_factory.mktemp("examples")
    ca = trustme.CA()
    for name in ("a", "example", "lb", "wild"):
        cert = ca.issue_cert(f"{name}.example.com")
        cert.cert_chain_pems[0].write_to_path(directory / f"{name}.pem")
        cert.private_key_pem.write_to_path(directory / f"{name}.key")
    for name in ("backends", "clients", "internal"):
        ca.cert_pem.write_to_path(directory / f"{name}-ca.pem")
    for name in ("agent", "ci", "docker", "ops", "shop"):
        (directory / f"{name}.token").write_text(name * 8)
    (directory / "dns.token").write_text("c2VjcmV0" * 4)
    (directory / "redis.password").write_text("password")
    (directory / "rabbitmq.headers").write_text("Authorization: Basic YTpi")
    for name in ("cdn-networks", "countries", "crowdsec", "firehol"):
        (directory / f"{name}.txt").write_text("192.0.2.0/24\n")
    (directory / "staging.htpasswd").touch()
    for name in ("cluster", "cookie", "oidc", "sticky"):
        (directory / f"{name}.secret").write_text(name * 8)
    (directory / "cluster.secret").write_text("s" * 32)
    (directory / "shop.htpasswd").touch()
    (directory / "git.htpasswd").touch()
    (directory / "intranet.htpasswd").touch()
    (directory / "company.htpasswd").touch()
    (directory / "wp.htpasswd").touch()
    (directory / "private.htpasswd").touch()
    (directory / "error.html").write_text("<h1>{status} {reason}</h1>")
    return directory


def commands_in(text: str) -> Iterator[list[str]]:
    """Yield the words of each `lb ...` that a page quotes."""
    for quoted in re.findall(r"`([^`\n]+)`", text) + text.splitlines():
        for part in re.split(r"&&|;|#", quoted):
            words = part.strip().removeprefix("$ ").split()
            if words[:1] == ["lb"] and len(words) > 1 and "…" not in part and "|" not in part:
                yield words[1:]


def unknown_in(words: list[str]) -> set[str]:
    """Return the parts of a command line that `lb` does not know: the command or its options."""
    command: click.Command = lb
    rest = list(words)
    while isinstance(command, click.Group) and rest:
        found = command.get_command(click.Context(command), rest[0])
        if found is None:
            return {rest[0]}
        command = found
        rest.pop(0)
    known = {name for each in command.params for name in (*each.opts, *each.secondary_opts)}
    return {word for word in rest if re.fullmatch(r"--?[a-z][a-z-]*", word)} - known - {"--help"}


@for_each("page", [*(ROOT / "docs").rglob("*.md"), ROOT / "README.md"])
def test_documented_commands_exist(page: Path) -> None:
    lines = list(commands_in(page.read_text()))

    assert {" ".join(words): unknown for words in lines if (unknown := unknown_in(words))} == {}


@pytest.mark.parametrize(
    "script",
    [
        "balancing/overload",
        "proxying/compare",
        "proxying/files",
        "proxying/php",
        "control_plane/time_to_first_response",
        "clustering/cluster_size",
        "clustering/cluster_vs_etcd",
        "control_plane/scale",
        "proxying/tcp",
    ],
)
def test_documented_benchmark_options_exist(script: str) -> None:
    page = (ROOT / "bench/README.md").read_text()
    lines = re.findall(rf"^\.venv/bin/python bench/{script}\.py ([^#\n]*)", page, re.MULTILINE)
    words = [sys.executable, str(ROOT / f"bench/{script}.py"), "--help"]
    known = subprocess.run(words, capture_output=True, text=True, check=True).stdout

    assert lines
    assert set(re.findall(r"--[a-z-]+", " ".join(lines))) <= set(re.findall(r"--[a-z-]+", known))


def test_documented_imports_work() -> None:
    files = [*PAGES, *(ROOT / "examples").glob("*/plugins/*.py")]
    statements = {each for file in files for each in LB_IMPORT.findall(file.read_text())}

    assert any("lb.plugin.external" in each for each in statements)
    for statement in statements:
        exec(statement, {})


def test_nothing_installs_accord_by_name_from_an_index() -> None:
    """Accord is not published, so a name or a placeholder would install an unrelated package."""
    by_name = re.compile(r"(\binstall|uvx|--from) +['\"]?(accord[-_]lb|FILE)\b")
    sources = [path for name in ("lb", "plugins") for path in (ROOT / name).rglob("*.py")]

    assert [named(path) for path in PAGES + sources if by_name.search(path.read_text())] == []


def test_fragments_are_named_for_their_section() -> None:
    names = [path.name for path in (ROOT / "changelog.d").iterdir() if path.name != "README.md"]

    assert [name for name in names if not FRAGMENT.fullmatch(name)] == []


def test_decision_numbers_are_unique() -> None:
    numbers = [path.name[:4] for path in (ROOT / "docs/design/decisions").glob("[0-9]*.md")]

    assert sorted(numbers) == sorted(set(numbers))


def mentioned_decisions(text: str) -> set[int]:
    """Return the numbers of the decision records that a text mentions."""
    text = LINK_TARGET.sub("", text) + "\n" + " ".join(LINK_TARGET.findall(text))
    mentions = [*DECISION_MENTION.findall(text), *DECISION_FILE.findall(text)]
    return {int(number) for each in mentions for number in re.findall(r"\d+", each)}


@pytest.mark.parametrize(
    ("text", "numbers"),
    [
        ("(decision 5).", {5}),
        ("See docs/design/decisions/0121.", {121}),
        ("# see Decision\n    # 13", {13}),
        ("Decisions [1](a.md), [2](b.md) and 3", {1, 2, 3}),
        ("decisions 1 to 6, ADR-0015, decision record no. 19, decision #25", {1, 6, 15, 19, 25}),
        ("[a shorthand](0103-sites-expand-into-routes.md#decision)", {103}),
        ("## Decision\n\n1. A step", set()),
        ("decisions[0] = decision\nx = 2", set()),
    ],
)
def test_decisions_are_recognised_in_any_spelling(text: str, numbers: set[int]) -> None:
    assert mentioned_decisions(text) == numbers


@pytest.mark.needs("git")
def test_every_mentioned_decision_exists() -> None:
    records = {path.name for path in (ROOT / "docs/design/decisions").glob("[0-9]*.md")}
    numbers = {int(name[:4]) for name in records}
    listed = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, text=True, check=False)
    if not listed.stdout:
        pytest.skip("needs a Git checkout")
    lost = {}
    for name in listed.stdout.split("\0"):
        data = (ROOT / name).read_bytes() if (ROOT / name).is_file() else b""
        if b"\0" not in data and re.search(rb"ecision|ECISION|ADR|\.md", data):
            text = data.decode(errors="replace")
            renamed = {each[0] for each in DECISION_FILE.finditer(text)} - records
            if missing := (mentioned_decisions(text) - numbers) | renamed:
                lost[name] = missing

    assert lost == {}


def test_the_decision_index_is_current() -> None:
    assert decisions.PAGE.read_text() == decisions.page(), "run `make docs`"


def test_the_index_lists_every_page_for_operators() -> None:
    """The site's navigation is built from the index, so an unlisted page would be unreachable."""
    docs = ROOT / "docs"
    pages = {page for name in ("start", "guides", "reference") for page in (docs / name).glob("*.md")}
    listed = {docs / link for link in LINK.findall((docs / "README.md").read_text())}

    assert {page for page in listed if ".." not in page.parts} == pages
