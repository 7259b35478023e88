"""Which files an `.htaccess` file denies, and which directories of a project are public."""

import re
from dataclasses import replace

import pytest

from lb.fs.htaccess_file import read_htaccess
from lb.http.files.htaccess_patterns import NamePattern
from lb.http.files.htaccess_rules import EVERYONE, NOBODY, PATTERNS_MAX, SOME, HtaccessRules
from lb.http.files.private_files import reason_for_privacy
from lb.http.files.project_layout import project_web_roots
from lb.model import Files

BOTH_VERSIONS = """
<IfModule mod_authz_core.c>
  Require all denied
</IfModule>
<IfModule !mod_authz_core.c>
  Order deny,allow
  Deny from all
</IfModule>
"""
LOGIN = "AuthType Basic\nRequire valid-user\n"


def admitted(*texts: str, ignored: tuple[str, ...] = ()) -> int:
    """Return who may have a.sql, below directories that have these rules from the top down."""
    rules = {"d/" * depth: HtaccessRules(text.encode()) for depth, text in enumerate(texts)}
    name, public = "d/" * len(texts) + "a.sql", Files("/srv", ignore_htaccess=ignored)
    if not reason_for_privacy(public, name, (), rules.get):
        return EVERYONE
    return (
        NOBODY if reason_for_privacy(replace(public, has_access_control=True), name, (), rules.get) else SOME
    )


@pytest.mark.parametrize(
    "text",
    [
        "Require all denied",
        "\ufeffDENY From ALL\r\n",
        "Require all \\\n  denied",
        "Order allow,deny",
        "Order Allow,Deny\nAllow from all\nDeny from all",
        BOTH_VERSIONS,
        "<IfVersion >= 2.4>\nRequire all denied\n</IfVersion>",
        "<IfVersion < 3>\nRequire all denied\n</IfVersion>",
        "<IfVersion !<= 2.2>\nRequire all denied\n</IfVersion>",
        "<Limit GET POST>\nDeny from all\n</Limit>",
        "Deny from all\n<Limit POST>\nAllow from all\n</Limit>",
        "Require all denied\n<If \"%{HTTP_HOST} == 'a'\">\nRequire all granted\n</If>",
        "<RequireAll>\nRequire all denied\nRequire all granted\n</RequireAll>",
        "<Files *>\nDeny from all\n</Files>",
        '<Files "[^b].sql">\nDeny from all\n</Files>',
        '<FilesMatch "(?i)\\.(SQL|log)$">\nRequire all denied\n</FilesMatch>',
        "Deny from all\n<Files ~ '\\.png$'>\nAllow from all\n</Files>",
        "Deny from all\n<FilesMatch '(a)\\1'>\nAllow from all\n</FilesMatch>",
        "Deny from all\n<Files a.sql>\nHeader set A b\n</Files>",
        "</Files>\n<Files>\n</Files>\nDeny from all",
        "Allow from None\nDeny from all",
    ],
)
def test_rules_that_admit_nobody(text: str) -> None:
    assert admitted(text) == NOBODY


@pytest.mark.parametrize(
    "text",
    [
        LOGIN,
        LOGIN + "Deny from all\nSatisfy any",
        "Require all denied\nRequire ip 10.0.0.0/8",
        "Require all denied\n<Files a.sql>\nRequire local\n</Files>",
        "Require method POST",
        "<RequireAll>\n<RequireAny>\nRequire local\n</RequireAny>\nRequire all granted\n</RequireAll>",
        "Order deny,allow\nDeny from all\nAllow from 10.0.0.1",
        "Deny from all\nAllow from none 10.0.0.1",
        "Order allow,deny\nAllow from all\nDeny from env=!office",
    ],
)
def test_rules_that_admit_only_some_clients(text: str) -> None:
    assert admitted(text) == SOME


@pytest.mark.parametrize(
    "text",
    [
        "Require all granted",
        "Require ip 192.0.2.7\nRequire all granted",
        "Require method GET POST",
        "<RequireAll>\nRequire all granted\nRequire not ip 192.0.2.7\n</RequireAll>",
        "<RequireAll>\nRequire all granted\n<RequireNone>\nRequire env bot\n</RequireNone>\n</RequireAll>",
        "Deny from all\nSatisfy Any",
        LOGIN + "Deny from all\nAllow from env=!staging\nSatisfy any",
        'Deny from all\n<Files "*.sql">\nAllow from all\n</Files>',
        'Deny from all\n<FilesMatch "^(?!secret)">\nAllow from all\n</FilesMatch>',
        "# Deny from all\nOptions -Indexes",
        "Order deny,allow\nDeny from 192.0.2.1",
        "Order deny,allow\nAllow from 192.0.2.1",
        "Order allow,deny\nAllow from all\nDeny from env=bot",
        "<Files *.php>\nDeny from all\n</Files>",
        '<FilesMatch "^(?!a)">\nDeny from all\n</FilesMatch>',
        f"<LimitExcept GET HEAD>\n{LOGIN}</LimitExcept>",
        "<IfModule !mod_authz_core.c>\nDeny from all\n</IfModule>",
        "<IfVersion < 2.4>\nDeny from all\n</IfVersion>",
        "<IfVersion 2.2>\nDeny from all\n</IfVersion>",
        f"<If \"%{{HTTP_HOST}} == 'a'\">\n{LOGIN}</If>",
    ],
)
def test_rules_that_admit_a_stranger(text: str) -> None:
    assert admitted(text) == EVERYONE


def section(tag: str, *lines: str) -> str:
    return "\n".join([f"<{tag}>", *lines, f"</{tag.split(maxsplit=1)[0]}>\n"])


GRANT, DENY, BLOCK = "Require all granted\n", "Require all denied\n", "Require not ip 192.0.2.7\n"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("Deny from 0.0.0.0/0", NOBODY),
        ("Deny from ::/0", NOBODY),
        ("Deny from 0.0.0.0/0.0.0.0\nAllow from 10.0.0.1", SOME),
        ("Deny from 0.0.0.0/1\nDeny from 128.0.0.0/1", NOBODY),
        ("Deny from 0.0.0.0/8 10.0.0.0/10 192.0.2.0/255.255.255.0", EVERYONE),
        (section("RequireAll", GRANT, "Require not ip 0.0.0.0/0"), NOBODY),
        (section("RequireAll", BLOCK), NOBODY),
        (section("RequireAll", GRANT, section("RequireAll", BLOCK)), EVERYONE),
        (section("RequireNone", "Require ip 192.0.2.7"), NOBODY),
        (section("RequireAll", GRANT, section("RequireNone", GRANT)), NOBODY),
        (section("RequireAll", GRANT, section("RequireNone", DENY, "Require method POST")), EVERYONE),
        (section("RequireAll", GRANT, section("RequireNone", section("RequireAny", GRANT))), NOBODY),
        (section("RequireAll", GRANT, section("RequireNone", section("RequireAll", GRANT, BLOCK))), SOME),
        (section("RequireAll", LOGIN, section("RequireNone", "Require group temps")), SOME),
        ("SSLVerifyClient require\n" + GRANT, SOME),
        (section("Files a.sql", "SSLVerifyClient require"), SOME),
        ("SSLVerifyClient optional", EVERYONE),
        (section("IfModule !mod_shib.c", DENY), NOBODY),
        (section("IfModule mod_shib.c", LOGIN), SOME),
        (DENY + section("IfModule shib_module", GRANT), NOBODY),
        (section("IfModule mod_access.c", "Order allow,deny", "Allow from all"), EVERYONE),
        (section("IfModule !rewrite_module", DENY), EVERYONE),
        (section("IfModule !mod_php7.c", DENY), EVERYONE),
        (section("IfDefine !LIVE", LOGIN), SOME),
        (section("IfDefine STAGING", LOGIN), EVERYONE),
        (DENY + section("IfDefine OPEN", GRANT), NOBODY),
    ],
)
def test_networks_negations_certificates_and_conditions(text: str, expected: int) -> None:
    assert admitted(text) == expected


@pytest.mark.parametrize(
    ("name", "real", "is_served"),
    [
        ("link", "data/old/a.sql", False),
        ("data/link", "a.css", False),
        ("link", "a.css", True),
        ("link", "/data/a.sql", True),
    ],
)
def test_a_symlink_also_has_the_rules_of_its_target(name: str, real: str, is_served: bool) -> None:
    rules = {"data/": HtaccessRules(DENY.encode())}
    assert (not reason_for_privacy(Files("/srv"), name, (), rules.get, real)) == is_served


def test_only_patterns_with_access_rules_have_a_limit() -> None:
    def sections(suffix: str, rule: str, count: int) -> str:
        return "".join(f"<Files {number}{suffix}>\n{rule}\n</Files>\n" for number in range(count))

    names = sections(".sql", "Deny from all", PATTERNS_MAX + 1)

    assert admitted(names) == EVERYONE
    assert admitted(names + "<Files a.sql>\nDeny from all\n</Files>") == NOBODY
    assert admitted(sections(".*", "Header set A b", PATTERNS_MAX + 1)) == EVERYONE
    assert admitted(sections(".*", "Deny from all", PATTERNS_MAX)) == EVERYONE
    assert admitted(sections(".*", "Deny from all", PATTERNS_MAX + 1)) == NOBODY


NAMES = ("a.sql", "a.png", "A.PNG", "index.php", ".env", ".well-known", "(a)", "a.png.sql")


@pytest.mark.parametrize(
    ("source", "undecided"),
    [
        (r"\.(sql|yml)$|^(\.(?!well-known).*|Root)$", ()),
        (r"^(?!index\.php$)", ()),
        (r"(?i)^(?!.*\.(png|jpe?g)$).*$", ()),
        (r"^(?![(]|\)|[^])a-z])", ("a.sql", "a.png", "index.php", "a.png.sql")),
        (r"(?<!\.png)$", ("A.PNG", "a.png.sql")),
        (r"\.sql$|^(?=index)", ("index.php",)),
        (r"\.sql$|^(?!a(?!x))", ("A.PNG", "index.php", ".env", ".well-known", "(a)")),
    ],
)
def test_a_lookaround_denies_only_names_that_apache_denies(source: str, undecided: tuple[str, ...]) -> None:
    expected = [each for each in NAMES if re.search(source, each) and each not in undecided]
    assert list(filter(NamePattern(source).matches, NAMES)) == expected


@pytest.mark.parametrize("source", ["(?!a", "(?!a))", "[(?!a)", r"(a)\1(?!b)"])
def test_an_expression_that_cannot_be_read_matches_nothing(source: str) -> None:
    assert not any(map(NamePattern(source).matches, NAMES))


BY_NAME = "<Files *.sql>\nRequire all denied\n</Files>"


@pytest.mark.parametrize(
    ("top", "below", "expected"),
    [
        (BY_NAME, "Require all granted", NOBODY),
        (BY_NAME, "<Files a.*>\nRequire all granted\n</Files>", EVERYONE),
        (BY_NAME, "Allow from all\nSatisfy any", EVERYONE),
        ("Require all denied", "Require all granted", EVERYONE),
        ("Deny from all", "Require all granted", NOBODY),
        (LOGIN, "Allow from all", SOME),
        (LOGIN, "AuthMerging And\n" + GRANT, SOME),
        (LOGIN, "AuthMerging Off\n" + GRANT, EVERYONE),
        (LOGIN, "AuthMerging Or\n" + DENY, SOME),
        ("", "AuthMerging Or\n" + LOGIN, SOME),
        (GRANT, "AuthMerging And\n" + section("RequireAll", BLOCK), EVERYONE),
        (DENY, section("Files a.sql", "AuthMerging And", GRANT), NOBODY),
        (DENY, section("IfModule mod_shib.c", GRANT), NOBODY),
        ("SSLVerifyClient require", GRANT + "Satisfy any", SOME),
        ("SSLVerifyClient require", "SSLVerifyClient none", EVERYONE),
        (LOGIN + "Allow from all\nSatisfy any", "Allow from all", SOME),
        ("Deny from all\nAllow from 10.0.0.1", "Deny from 192.0.2.1", EVERYONE),
    ],
)
def test_a_subdirectory_replaces_only_rules_of_the_same_kind(top: str, below: str, expected: int) -> None:
    assert admitted(top, below) == expected


@pytest.mark.parametrize(
    ("top", "below", "expected"),
    [("", LOGIN, EVERYONE), ("Require all denied", LOGIN, EVERYONE), (LOGIN, "Require all denied", SOME)],
)
def test_an_ignored_file_only_grants(top: str, below: str, expected: int) -> None:
    assert admitted(top, below, ignored=("/d/.htaccess",)) == expected


BLOCK_LIST = "<Files *>\nOrder allow,deny\nAllow from all\nDeny from 192.0.2.1\n</Files>"


@pytest.mark.parametrize(
    ("texts", "expected"),
    [
        ((BLOCK_LIST, "Deny from all"), NOBODY),
        ((BY_NAME + "\n<Files a.*>\nRequire all granted\n</Files>", "Require all denied"), NOBODY),
        (("<Files *.sql>\nSatisfy any\n</Files>", "Require all denied"), NOBODY),
        ((BY_NAME, "Deny from all\n" + BLOCK_LIST), NOBODY),
        ((BLOCK_LIST, "Deny from all", "Allow from all"), EVERYONE),
        (("Deny from all", BLOCK_LIST), EVERYONE),
    ],
)
def test_no_exception_from_above_opens_a_closed_directory(texts: tuple[str, ...], expected: int) -> None:
    assert admitted(*texts) == expected


@pytest.mark.parametrize(
    ("text", "is_certain"),
    [
        (BOTH_VERSIONS, True),
        (DENY + section("IfModule mod_fcgid.c", "Options -ExecCGI"), True),
        (section("IfModule !mod_shib.c", DENY), False),
        (section("IfDefine !LIVE", DENY), False),
        ("AuthMerging Or\n" + DENY, False),
        ("<Limit GET POST>\nDeny from all\n</Limit>", True),
        ("Deny from all\n<Files ~ '\\.png$'>\nAllow from all\n</Files>", True),
        ("<LimitExcept POST>\nRequire all denied\n</LimitExcept>", False),
        ("Deny from all\n<Limit POST>\nAllow from all\n</Limit>", False),
        ("Require all denied\n<If \"%{HTTP_HOST} == 'a'\">\nRequire all granted\n</If>", False),
        ("Deny from all\n<FilesMatch '^(?!config)'>\nAllow from all\n</FilesMatch>", False),
        ("Deny from all\n<FilesMatch '^\\w++\\.php'>\nAllow from all\n</FilesMatch>", False),
    ],
)
def test_a_denial_with_an_exception_that_is_lost_needs_a_warning(text: str, is_certain: bool) -> None:
    assert HtaccessRules(text.encode()).closes_directory == is_certain


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-be"])
def test_a_file_in_utf_16_closes_its_directory(tmp_path, encoding: str) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "data/.htaccess").write_text("Deny from all\r\n", encoding)
    assert HtaccessRules(read_htaccess(str(tmp_path), "data/")).closes_directory


@pytest.mark.parametrize(
    ("names", "fallback", "roots"),
    [
        ("composer.json public/index.php", "index.php", ("public/",)),
        ("composer.json web/app.php www/app.php", "app.php", ("web/", "www/")),
        ("composer.json public/index.php", "", ()),
        ("composer.json public/index.php", "public/index.php", ()),
        ("composer.json public/index.php index.html", "index.php", ()),
        ("composer.json web/app.php index.php", "app.php", ()),
        ("composer.json shop/index.php", "index.php", ()),
        ("wordpress/index.php", "index.php", ()),
    ],
)
def test_only_a_project_without_an_index_is_limited(
    names: str, fallback: str, roots: tuple[str, ...]
) -> None:
    assert project_web_roots(fallback, names.split().__contains__) == roots
