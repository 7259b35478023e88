"""A site does not serve what its `.htaccess` files or its layout keep private."""

from pathlib import Path

from e2e.conftest import Shared
from harness.daemons.daemon import Daemon, until

# No pool listens, so a request for a script fails, and only a static file gets 200.
CONFIG = """
[listener.web]
address = "127.0.0.1:{port}"
[site.shop]
host = "*"
tls = false
files = "ROOT"
backends = "unix:ROOT/missing.sock"
protocol = "fastcgi"
ignore_htaccess = ["/themes/.htaccess", "/data/images/.htaccess"]
"""
DENY = "Require all denied"


def write(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def served(site: Daemon, *names: str) -> list[str]:
    return [each for each in names if site.ask(f"/{each}").status == 200]


def reason(site: Daemon, name: str) -> str:
    return site.admin("/v1/explain", "POST", body={"method": "GET", "url": f"http://a/{name}"}).json()[
        "reason"
    ]


def test_the_nearest_rule_decides(shared: Shared, tmp_path: Path) -> None:
    closed = ("data/a.css", "data/a.css.gz", "data/old/a.sql", "data/index.html", "data/report.html")
    public = ("a.css", "data/images/a.png", "themes/a.css")
    write(tmp_path, dict.fromkeys(("index.php", *closed, *public), "text"))
    write(tmp_path, {"data/.htaccess": DENY, "data/old/.htaccess": "Options -Indexes"})
    write(tmp_path, {"data/images/.htaccess": "Require all granted", "themes/.htaccess": DENY})

    site = shared(CONFIG.replace("ROOT", str(tmp_path)))

    assert served(site, *closed, "data/", "data/report", "d%61ta/a.css", *public) == list(public)
    assert "/data/.htaccess denies it" in reason(site, "data/a.css")
    until(lambda: "/data/.htaccess denies it" in site.log())


def test_a_login_closes_files_and_scripts_unless_the_route_repeats_it(shared: Shared, tmp_path: Path) -> None:
    write(
        tmp_path,
        {"index.php": "", ".htaccess": "Require valid-user", "open/.htaccess": "Require all granted"},
    )
    for top in ("staff", "office", "office/old", "open"):
        write(tmp_path / top, {"a.css": "text", "index.php": ""})
    write(tmp_path, {"office/old/.htaccess": DENY})
    office = 'route.office = { path = "/office/", plugins = { use = "ip_filter", allow = "127.0.0.1" } }'
    site = shared(CONFIG.replace("ROOT", str(tmp_path)) + office)

    assert served(site, "staff/a.css", "office/old/a.css", "office/a.css", "open/a.css") == [
        "office/a.css",
        "open/a.css",
    ]
    for path in ("", "page", "staff", "staff/", "staff/index.php/a", "office/old/"):
        assert site.ask(f"/{path}").status == 404, path
    for path in ("open/", "office/", "OFFICE/page"):  # Both routes still have the same destination.
        assert site.ask(f"/{path}").status >= 500, path
    assert "does not run, because /.htaccess admits only some clients" in reason(site, "staff/")


def test_a_symlink_does_not_open_a_closed_directory(shared: Shared, tmp_path: Path) -> None:
    write(tmp_path, dict.fromkeys(("index.php", "a.css", "data/old/a.css", "data/old/a.php"), "text"))
    write(tmp_path, {"data/.htaccess": DENY})
    for name, target in ("old", "data/old"), ("b.css", "data/old/a.css"), ("c.css", "a.css"):
        (tmp_path / name).symlink_to(target)
    site = shared(CONFIG.replace("ROOT", str(tmp_path)))

    assert served(site, "old/a.css", "b.css", "c.css") == ["c.css"]
    assert site.ask("/old/a.php").status == 404
    for name in ("b.css", "old/a.php"):
        assert "/data/.htaccess denies it" in reason(site, name)


def test_other_sites_do_not_publish_what_the_application_closes(shared: Shared, tmp_path: Path) -> None:
    for top in ("www/shop/media", "docs"):
        write(tmp_path / top, {"a.css": "text", "paid/a.pdf": "text", "paid/.htaccess": DENY})
    mounts = {"around": "www", "same": "www/shop", "within": "www/shop/media", "apart": "docs"}
    routes = [
        f'route.{name} = {{ path = "/{name}/", files = "{tmp_path / top}" }}' for name, top in mounts.items()
    ]
    shop = CONFIG.replace("ROOT", str(tmp_path / "www/shop")).replace('"*"', '"shop.test"')
    site = shared("\n".join([shop, '[site.assets]\nhost = "*"\ntls = false', *routes]))

    tops = ("around/shop/media", "same/media", "within", "apart")  # The last one has nothing to do with PHP.
    assert len(served(site, *(f"{each}/a.css" for each in tops))) == len(tops)
    assert not served(site, *(f"{each}/paid/a.pdf" for each in tops))
    assert "/paid/.htaccess denies it" in reason(site, "within/paid/a.pdf")


def test_a_denial_that_appears_later_closes_remembered_files(shared: Shared, tmp_path: Path) -> None:
    write(tmp_path, {"index.php": "", "exports/2024/a.csv": "text"})
    site = shared(CONFIG.replace("ROOT", str(tmp_path)))

    def is_remembered() -> bool:
        assert served(site, "exports/2024/a.csv")
        lines = site.admin("/metrics").text.splitlines()
        return any('source="memory"' in each and float(each.split()[-1]) > 20 for each in lines)

    until(is_remembered)
    write(tmp_path, {"exports/.htaccess": DENY})
    until(lambda: not served(site, *["exports/2024/a.csv"] * 5))
    (tmp_path / "exports/.htaccess").unlink()
    until(lambda: served(site, "exports/2024/a.csv"))


def test_a_project_keeps_all_but_its_public_directory_private(shared: Shared, tmp_path: Path) -> None:
    names = ("public/a.css", "package.json", "storage/a.png", "storage/app.log")
    write(tmp_path, dict.fromkeys((*names, "public/index.php", "bin/tool.php", "bin/index.php"), "text"))
    site = shared(CONFIG.replace("ROOT", str(tmp_path)))
    assert served(site, *names) == list(names)
    assert "bin/tool.php" in reason(site, "bin/tool.php")

    write(tmp_path, {"composer.json": "{}"})

    until(lambda: served(site, *names * 2, "composer.json") == ["public/a.css"] * 2)
    for name in ("bin/tool.php", "bin/tool.php/x", "bin/", "bin"):
        assert f"it runs {tmp_path}/index.php" in reason(site, name)
    assert "public/index.php" in reason(site, "public/")
