"""`lb check` names the public files in which a site generator repeats a protected page."""

import re

import pytest

from config.guarded_site import GuardedSite
from config.harness import ConfigDir

SITE = '[site.shop]\nhost = "shop.test"\ntls = false\nfiles = "out"\n'
DENY = "deny = [PATHS]\n"
ROUTE = 'route.admin = { path = [PATHS], plugins = { use = "ip_filter", allow = "10.0.0.0/8" } }\n'
DOCS = 'route.docs = { path = "/docs/", files = "out/build" }\n'
NEXT = "admin.html admin.txt admin/__next.admin.__PAGE__.txt admin/users.html admin/users.txt"


def write_files(workdir: ConfigDir, names: str) -> None:
    for name in names.split():
        workdir.write("", f"out/{name}")


@pytest.mark.parametrize("rule", [DENY, ROUTE], ids=["deny", "route"])
@pytest.mark.parametrize(
    ("files", "path", "siblings"),
    [
        (NEXT, "/admin/", ["/admin.txt"]),
        (NEXT, "/admin", ["/admin.txt"]),
        (NEXT, "~^/admin(/|$)", ["/admin.txt"]),
        (NEXT, "~^/admin/", ["/admin.txt"]),
        (NEXT, "~^/(staff|admin)/", ["/admin.txt"]),
        (NEXT, "/admin/users/", ["/admin/users.txt"]),
        (NEXT, "=/admin", ["/admin.txt", "/admin/__next.admin.__PAGE__.txt"]),
        ("admin.html admin.html.gz admin.json", "=/admin.html", ["/admin.json"]),
        ("admin/index.html admin/index.xml", "=/admin/", ["/admin/index.xml"]),
        ("index.html index.txt", "=/", ["/index.txt"]),
        ("büro.html büro.txt", "/b%C3%BCro/", ["/b%C3%BCro.txt"]),
        ("build/admin.html build/admin.txt", "/docs/admin/", ["/docs/admin.txt"]),
    ],
)
def test_the_suggested_patterns_cover_the_siblings(
    workdir: ConfigDir, rule: str, files: str, path: str, siblings: list[str]
) -> None:
    write_files(workdir, f"{files} build/admin/users.html")
    own_files = 'files = "out/build/admin", ' if path.startswith("/docs/") else ""
    text = SITE + DOCS + rule.replace("plugins", f"{own_files}plugins")

    [warning] = workdir.load(text.replace("PATHS", f"'{path}'")).warnings

    assert f"download {', '.join(siblings)}, where" in warning
    [patterns] = re.findall(r'add (".*") to', warning)
    fixed = text.replace("PATHS", f"'{path}', {patterns}")
    assert not workdir.load(fixed).warnings
    site = GuardedSite(workdir, fixed)
    assert {site.request(url).route.name for url in siblings} <= {"shop.admin", "shop._deny"}


@pytest.mark.parametrize("rule", [DENY, ROUTE], ids=["deny", "route"])
def test_a_rule_for_all_directories_does_not_concern_the_home_page(workdir: ConfigDir, rule: str) -> None:
    write_files(workdir, "index.html index.txt d/index.html")

    site = GuardedSite(workdir, SITE + rule.replace("PATHS", "'~^/[a-z]+/'"), {"index.html": "index.html"})

    assert not site.warnings
    assert site.request("/").refusal is None


@pytest.mark.parametrize(
    ("files", "more"),
    [
        ("admin.html admin.css admin.js.map admin.png admin.d/a.txt administration.txt", ""),
        ("admin/index.html admin/index.txt", ""),
        ("admin.txt", ""),
        (f"{NEXT} admin.txt.gz", "deny = '~[.]txt$'"),
        (NEXT, 'route.public.path = "=/admin.txt"'),
    ],
)
def test_other_files_get_no_warning(workdir: ConfigDir, files: str, more: str) -> None:
    write_files(workdir, files)

    assert not workdir.load(SITE + ROUTE.replace("PATHS", '"/admin/"') + more).warnings
