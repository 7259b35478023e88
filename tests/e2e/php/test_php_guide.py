"""The documented configs for PHP, with Debian's packages of the applications."""

import base64
import random
import re
import struct
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import bcrypt
import pytest

from e2e.conftest import Make
from e2e.php.browser import Browser, Page
from harness.daemons.daemon import ROOT
from harness.daemons.php_fpm import write_tree
from harness.daemons.php_host import PASSWORD, PhpHost, php_host
from harness.daemons.tcp_servers import run, write_certificate
from harness.needs import program

pytestmark = [
    pytest.mark.long("it installs five applications and a database"),
    pytest.mark.needs("root", "php-fpm", "mariadbd"),
]

PAGES = ("guides/php.md", "guides/recipes.md", "reference/files.md")
DOCS = "".join((ROOT / "docs" / page).read_text() for page in PAGES)
RECIPES = {name: text for text, name in re.findall(r"^```toml\n(\[site\.(\w+)\].*?)^```", DOCS, re.M | re.S)}
LIMITS_GUIDE = (ROOT / "docs/guides/limits.md").read_text()
RECIPES["logins"] = re.findall(r"^```toml\n(\[site\.wordpress\].*?)^```", LIMITS_GUIDE, re.M | re.S)[0]
RECIPES["installer"] = RECIPES["wiki"].replace("scripts = [", 'scripts = ["/mw-config/", ')
RECIPES["network"] = (
    RECIPES["guarded"]
    .replace('"/wp-login.php"', '"/wp-login.php", "/news/wp-admin/", "/news/wp-login.php"')
    .replace('"=/wp-admin/admin-ajax.php"', '["=/wp-admin/admin-ajax.php", "=/news/wp-admin/admin-ajax.php"]')
)
PRINT_FILE = "<?php echo __FILE__;"
AS_ALICE = "Authorization: Basic " + base64.b64encode(f"alice:{PASSWORD}".encode()).decode()
SYMFONY_DOWNLOAD = r"""<?php
require '/usr/share/php/Symfony/Component/HttpFoundation/autoload.php';
use Symfony\Component\HttpFoundation\{BinaryFileResponse, JsonResponse, Request};
$request = Request::createFromGlobals();
BinaryFileResponse::trustXSendfileTypeHeader();
$response = $request->getPathInfo() === '/invoice'
    ? new BinaryFileResponse('/srv/shop/invoices/2026/a b.pdf', 200, ['Content-Type' => 'application/pdf'])
    : new JsonResponse([$request->getUri(), $request->getPathInfo(), $_SERVER['APP_ENV']]);
$response->prepare($request);
if ($response instanceof BinaryFileResponse && !$response->headers->has('X-Accel-Redirect')) exit('by PHP');
$response->send();
"""
DOWNLOADS = """
x_accel_redirect = "shop.downloads"
route.downloads = { path = "/protected/", files = "/srv/shop/invoices", internal = true }
[[site.shop.plugins]]
use = "headers"
request.set = { X-Sendfile-Type = "X-Accel-Redirect", X-Accel-Mapping = "/srv/shop/invoices/=/protected/" }
"""

Visit = Callable[..., Browser]


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PhpHost]:
    with php_host(tmp_path_factory.mktemp("host")) as made:
        yield made


@pytest.fixture
def visit(host: PhpHost, daemon: Make, tmp_path: Path) -> Iterator[Visit]:
    """Run a recipe on a port other than 443, and return a browser for it: `visit("blog", version="2")`."""

    def start(name: str, more: str = "", version: str = "2") -> Browser:
        domain = find(r'host = \[?"(.*?)"', RECIPES[name])
        pem = write_certificate(tmp_path / "site.pem", domain)
        site = RECIPES[name].replace("\n", f'\ntls = {{ cert = "{pem}", key = "{pem}" }}\n', 1)
        http3 = str(version == "3").lower()
        listener = f'[listener.https]\naddress = "127.0.0.1:{{port}}"\ntls = true\nhttp3 = {http3}\n'
        one = daemon(listener + site + more, workers=1)
        one.launch(within=host.with_files)
        one.ready()
        # The first recipe is the shortest one, and the guide explains its warning.
        # On a busy machine, the search itself can run out of time, which has another warning.
        lines = [line for line in one.log().splitlines() if ".htaccess files stopped after" not in line]
        assert name in ("blog", "logins") or not any(".htaccess" in line for line in lines)
        return stack.enter_context(closing(Browser(domain, one.port, tmp_path / "ca.pem", version)))

    with ExitStack() as stack:
        yield start


def find(pattern: str, text: str) -> str:
    found = re.search(pattern, text)
    assert found, text
    return found[1]


def write_password_file(tmp_path: Path, recipe: str) -> None:
    """Create the file that a recipe names, with the user `alice`, next to the daemon's config."""
    hashed = bcrypt.hashpw(PASSWORD.encode(), bcrypt.gensalt(4)).decode()
    write_tree(tmp_path / "one", {find(r'file = "(.*?)"', RECIPES[recipe]): f"alice:{hashed}\n"})


def noisy_png(side: int) -> bytes:
    """Return an image of about `3 * side**2` bytes."""
    noise = random.Random(7).randbytes
    chunks = {
        b"IHDR": struct.pack(">IIBBBBB", side, side, 8, 2, 0, 0, 0),
        b"IDAT": zlib.compress(b"".join(b"\0" + noise(3 * side) for _ in range(side))),
        b"IEND": b"",
    }
    return b"\x89PNG\r\n\x1a\n" + b"".join(
        len(data).to_bytes(4) + kind + data + zlib.crc32(kind + data).to_bytes(4)
        for kind, data in chunks.items()
    )


def install_wordpress(browser: Browser) -> Page:
    """Follow the installer, log in, and return the dashboard."""
    assert browser.get("/").url == f"{browser.origin}/wp-admin/install.php"
    account = {"user_name": "admin", "admin_password": PASSWORD, "admin_password2": PASSWORD}
    fields = account | {"weblog_title": "Blog", "admin_email": "admin@example.com"}
    assert "Success!" in browser.post("/wp-admin/install.php?step=2", fields).text
    login = browser.get("/wp-admin")
    assert browser.broken_assets(login) == []
    return browser.post("/wp-login.php", login.hidden_fields() | {"log": "admin", "pwd": PASSWORD})


@pytest.mark.parametrize(
    ("recipe", "version"),
    [("blog", "1.1"), ("blog", "2"), pytest.param("blog", "3", marks=pytest.mark.http3), ("packaged", "2")],
)
def test_wordpress(host: PhpHost, visit: Visit, recipe: str, version: str) -> None:
    if recipe == "blog":
        host.unpack_wordpress()
    else:
        host.configure_packaged_wordpress()
    browser = visit(recipe, version=version)

    dashboard = install_wordpress(browser)
    assert dashboard.url == f"{browser.origin}/wp-admin/"
    assert browser.broken_assets(dashboard) == []

    settings = browser.get("/wp-admin/options-permalink.php")
    assert 'value="/%postname%/"' in settings.text  # Otherwise, each choice starts with /index.php.
    choice = {"selection": "/%postname%/", "permalink_structure": "/%postname%/"}
    assert "Permalink structure updated" in browser.post(settings.url, settings.hidden_fields() | choice).text
    post = browser.get("/?p=1")
    assert (post.url, post.status) == (f"{browser.origin}/hello-world/", 200)
    assert browser.broken_assets(post) == []
    assert browser.get("/no-such-post/").status == 404

    nonce = browser.get("/wp-admin/admin-ajax.php?action=rest-nonce").text
    image = noisy_png(500)
    media = browser.upload("/wp-json/wp/v2/media", {"_wpnonce": nonce}, "file", "café 1.png", image).json()
    assert browser.get(media["source_url"].replace("é", "%C3%A9")).body == image

    created = browser.post("/wp-json/wp/v2/users/me/application-passwords", {"_wpnonce": nonce, "name": "a"})
    credentials = base64.b64encode(f"admin:{created.json()['password']}".encode()).decode()
    browser.forget_cookies()
    assert browser.get("/wp-json/wp/v2/users/me").status == 401
    user = browser.get("/wp-json/wp/v2/users/me", [f"Authorization: Basic {credentials}"])
    assert user.json()["name"] == "admin"

    content = "/var/www/wordpress/wp-content" if recipe == "blog" else "/var/lib/wordpress/wp-content"
    host.path(f"{content}/uploads/shell.php").write_text('<?php echo "sec", "ret";')
    assert browser.get("/wp-content/uploads/shell.php").status == 404
    assert "DB_NAME" not in browser.get("/wp-config.php").text


@pytest.mark.parametrize("path", ["/wp-login.php", "/wp-login.php/other"])
def test_wordpress_pays_only_for_wrong_passwords(host: PhpHost, visit: Visit, path: str) -> None:
    def log_in(password: str) -> Page:
        browser.forget_cookies()
        return browser.post(path, {"log": "admin", "pwd": password})

    host.unpack_wordpress()
    browser = visit("logins")
    install_wordpress(browser)

    assert {log_in(PASSWORD).url for _ in range(7)} == {f"{browser.origin}/wp-admin/"}
    assert [log_in("wrong").status for _ in range(6)] == [200] * 5 + [429]
    assert log_in(PASSWORD).status == 429
    assert browser.get("/wp-login.php").status == browser.get("/").status == 200


def test_mediawiki_installer(visit: Visit) -> None:
    browser = visit("installer")

    page = browser.get("/mw-config")

    assert "installation" in page.text.partition("</title>")[0]
    assert browser.broken_assets(page) == []


def test_mediawiki(host: PhpHost, visit: Visit) -> None:
    browser = visit("wiki")
    short_urls = find(r"`(\$wgArticlePath = .*?)`", DOCS)
    host.shell(f"""
        cd /var/lib/mediawiki
        php maintenance/install.php --dbname {host.create_database()} --dbuser app --dbpass {PASSWORD} \\
          --server {browser.origin} --scriptpath "" --confpath /etc/mediawiki --pass {PASSWORD} Wiki Admin
        echo '{short_urls}; $wgEnableUploads = true; $wgUseImageMagick = false;' \\
          >>/etc/mediawiki/LocalSettings.php
    """)

    main = browser.get("/")
    assert (main.url, main.status) == (f"{browser.origin}/wiki/Main_Page", 200)
    assert browser.broken_assets(main) == []
    login = browser.get("/wiki/Special:UserLogin")
    browser.post(login.url, login.hidden_fields() | {"wpName": "Admin", "wpPassword": PASSWORD})
    token = browser.get("/api.php?action=query&meta=tokens&format=json").json()["query"]["tokens"][
        "csrftoken"
    ]
    api = {"format": "json", "assert": "user", "token": token}

    titles = {
        "Index.php": "Index.php",
        "A/B": "A%2FB",
        ".htaccess": ".htaccess",
        "C++ & é?": "C%2B%2B_%26_%C3%A9%3F",
    }
    for number, (title, encoded) in enumerate(titles.items()):
        edit = browser.post("/api.php", api | {"action": "edit", "title": title, "text": f"Text {number}."})
        assert edit.json()["edit"]["result"] == "Success"
        for prefix in "/wiki/", "/index.php/", "/index.php?title=":
            assert f"Text {number}." in browser.get(prefix + encoded).text
        assert browser.get(f"/rest.php/v1/page/{encoded}").json()["source"] == f"Text {number}."

    image = noisy_png(200)
    upload = browser.upload(
        "/api.php", api | {"action": "upload", "filename": "A.png"}, "file", "a.png", image
    )
    assert browser.get(upload.json()["upload"]["imageinfo"]["url"]).body == image
    thumbnail = browser.get("/thumb.php?f=A.png&width=50")
    assert thumbnail.content_type == "image/png", thumbnail.text
    host.path("/var/lib/mediawiki/images/shell.php").write_text('<?php echo "sec", "ret";')
    assert "secret" not in browser.get("/images/shell.php").text
    assert "installation" not in browser.get("/mw-config/index.php").text.partition("</title>")[0]
    assert browser.get("/maintenance/update.php").status == 403


def test_dokuwiki_below_a_path(host: PhpHost, visit: Visit) -> None:
    with host.path("/etc/dokuwiki/local.php").open("a") as settings:
        settings.write("$conf['useacl'] = 0; $conf['userewrite'] = 2; $conf['useslash'] = 1;\n")
    browser = visit("tools")

    start = browser.get("/dokuwiki")
    assert start.status == 200
    assert start.url.startswith(f"{browser.origin}/dokuwiki/doku.php")
    assert browser.broken_assets(start) == []
    editor = browser.get("/dokuwiki/doku.php/notes/first?do=edit")
    saved = browser.post(editor.url, editor.hidden_fields() | {"wikitext": "Some text.", "do[save]": "1"})

    assert saved.url == f"{browser.origin}/dokuwiki/doku.php/notes/first"
    assert "Some text." in saved.text
    assert "notes/first" in browser.get("/dokuwiki/feed.php").text
    assert browser.get("/dokuwiki/lib/exe/fetch.php/wiki/dokuwiki-128.png").content_type == "image/png"
    assert "DokuWiki Installer" not in browser.get("/dokuwiki/install.php").text
    assert browser.get("/dokuwiki/inc/init.php").status == 403


def test_phpmyadmin_below_a_path(visit: Visit) -> None:
    browser = visit("tools")

    login = browser.get("/phpmyadmin")
    assert login.url == f"{browser.origin}/phpmyadmin/"
    assert browser.broken_assets(login) == []
    account = {"pma_username": "app", "pma_password": PASSWORD}
    home = browser.post("/phpmyadmin/index.php?route=/", login.hidden_fields() | account)
    assert "app@localhost" in home.text
    assert browser.broken_assets(home) == []

    query = {"token": home.hidden_fields()["token"], "sql_query": "SELECT 1111 * 1111"}
    assert "1234321" in browser.post("/phpmyadmin/index.php?route=/import", query).text
    assert browser.get("/phpmyadmin/libraries/constants.php").status == 403


def test_symfony(host: PhpHost, visit: Visit) -> None:
    files = {
        "1/public/index.php": SYMFONY_DOWNLOAD,
        "1/public/other.php": "<?php echo 'other';",
        "invoices/2026/a b.pdf": "invoice",
    }
    write_tree(host.path("/srv/shop"), files)
    host.path("/srv/shop/current").symlink_to("1")
    browser = visit("shop", DOWNLOADS)

    for path in "/orders/a%2Fb", "/other.php":
        assert browser.get(path).json() == [browser.origin + path, path, "prod"]
    download = browser.get("/invoice")
    assert (download.text, download.content_type) == ("invoice", "application/pdf")
    assert browser.get("/protected/2026/a%20b.pdf").status == 404


def test_login_beside_a_second_application(host: PhpHost, visit: Visit, tmp_path: Path) -> None:
    write_tree(host.path("/srv"), {"company/public/index.php": PRINT_FILE, "blog/index.php": PRINT_FILE})
    write_password_file(tmp_path, "company")
    browser = visit("company")

    assert browser.get("/admin/users").status == 401
    assert browser.get("/admin/users", [AS_ALICE]).text == "/srv/company/public/index.php"
    assert browser.get("/blog/admin/users").text == "/srv/blog/index.php"


@pytest.mark.parametrize(("network", "status"), [("192.0.2.0/24", 403), ("127.0.0.0/8", 200)])
def test_admin_pages_under_a_separate_name(host: PhpHost, daemon: Make, network: str, status: int) -> None:
    write_tree(host.path("/srv/store/public"), {"index.php": PRINT_FILE})
    sites = RECIPES["store"].replace("shop/current", "store").replace("192.0.2.0/24", network)
    sites = sites.replace("\nhost = ", "\ntls = false\nhost = ")
    one = daemon('[listener.http]\naddress = "127.0.0.1:{port}"\n' + sites, workers=1)
    one.launch(within=host.with_files)
    one.ready()
    store, office = {"Host": "example.com"}, {"Host": "office.example.com"}

    assert one.ask("/admin/users", fields=office).status == status
    assert one.ask("/admin/users", fields=store).status == 403
    for site in store, office:
        assert one.ask("/orders", fields=site).text == "/srv/store/public/index.php"
        assert one.ask("/index.php/admin/users", fields=site).status == 403


def test_protected_admin_area_below_a_symlink(host: PhpHost, visit: Visit, tmp_path: Path) -> None:
    root = "/var/www/wordpress"
    host.shell(f"rm -rf {root}; mkdir {root}; ln -s . {root}/news")
    scripts = ("index.php", "wp-admin/index.php", "wp-admin/admin-ajax.php")
    write_tree(host.path(root), dict.fromkeys(scripts, PRINT_FILE))
    write_password_file(tmp_path, "network")
    browser = visit("network")

    assert browser.get("/news/wp-admin/").status == 401
    assert browser.get("/news/news/wp-admin/").status == 403
    assert browser.get("/news/wp-admin/", [AS_ALICE]).text == f"{root}/wp-admin/index.php"
    assert browser.get("/news/wp-admin/admin-ajax.php").text == f"{root}/wp-admin/admin-ajax.php"


@pytest.mark.needs("git", "fcgiwrap")
def test_git_through_fcgiwrap(host: PhpHost, visit: Visit, tmp_path: Path) -> None:
    host.shell("git init --quiet --bare --initial-branch=main /srv/git/a.git")
    host.start("/run/fcgiwrap.socket", program("fcgiwrap"), "-f", "-s", "unix:/run/fcgiwrap.socket")
    write_password_file(tmp_path, "git")
    browser = visit("git")
    url = browser.origin.replace("//", f"//alice:{PASSWORD}@") + "/a.git"
    settings = {
        "http.curloptResolve": browser.origin.removeprefix("https://") + ":127.0.0.1",
        "http.sslCAInfo": tmp_path / "ca.pem",
        "http.postBuffer": 65536,  # A larger push has no Content-Length.
        "user.name": "Alice",
        "user.email": "alice@example.com",
    }
    git = [program("git"), *(word for key, value in settings.items() for word in ("-c", f"{key}={value}"))]
    alone = {"HOME": str(tmp_path)}  # No proxy or other setting of this machine applies.
    run(*git, "clone", url, tmp_path / "first", env=alone)

    for version in "HTTP/1.1", "HTTP/2":
        content = random.Random(version).randbytes(3_000_000)
        (tmp_path / "first/data").write_bytes(content)
        for command in "add data", "commit -m data", "push origin HEAD:main":
            run(*git, "-c", f"http.version={version}", *command.split(), cwd=tmp_path / "first", env=alone)
        run(*git, "clone", url, tmp_path / version, env=alone)

        assert (tmp_path / version / "data").read_bytes() == content
    assert browser.get("/a.git/HEAD").status == 401
