"""Which files an `.htaccess` file denies, and which directories of a project are public."""

from __future__ import annotations

import re

import pytest

from lb.fs.htaccess_file import read_htaccess
from lb.http.files.htaccess_patterns import NamePattern
from lb.http.files.htaccess_rules import HtaccessRules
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


@pytest.mark.parametrize(
    ("text", "verdict"),
    [
        ("Require all denied", True),
        ("\ufeffDENY From ALL\r\n", True),
        ("Require all \\\n  denied", True),
        ("Order allow,deny", True),
        ("Order Allow,Deny\nAllow from all\nDeny from all", True),
        (BOTH_VERSIONS, True),
        ("<Limit GET POST>\nDeny from all\n</Limit>", True),
        ("Deny from all\n<Limit POST>\nAllow from all\n</Limit>", True),
        ("<Files *>\nDeny from all\n</Files>", True),
        ('<FilesMatch "(?i)\\.(SQL|log)$">\nRequire all denied\n</FilesMatch>', True),
        ("Deny from all\n<Files ~ '\\.png$'>\nAllow from all\n</Files>", True),
        ("Deny from all\n<Files a.sql>\nHeader set A b\n</Files>", True),
        ("</Files>\n<Files>\n</Files>\nDeny from all", True),
        ("Allow from None\nDeny from all", True),
        ("Deny from all\nAllow from none 10.0.0.1", False),
        ("Require all granted", False),
        ("Require all denied\nRequire ip 10.0.0.0/8", False),
        ("Order deny,allow\nDeny from all\nAllow from 10.0.0.1", False),
        ("Deny from all\nSatisfy Any", False),
        ('Deny from all\n<Files "*.sql">\nAllow from all\n</Files>', False),
        ('Deny from all\n<FilesMatch "^(?!secret)">\nAllow from all\n</FilesMatch>', False),
        ("# Deny from all\nOptions -Indexes", None),
        ("Order deny,allow\nDeny from 192.0.2.1", None),
        ("<Files *.php>\nDeny from all\n</Files>", None),
        ('<FilesMatch "^(?!a)">\nDeny from all\n</FilesMatch>', None),
        ("<LimitExcept GET HEAD>\nDeny from all\n</LimitExcept>", None),
        ("<IfModule !mod_rewrite.c>\nRequire all denied\n</IfModule>", None),
        ("<If \"%{HTTP_HOST} == 'a'\">\nRequire all denied\n</If>", None),
    ],
)
def test_only_a_denial_for_everyone_closes_a_file(text: str, verdict: bool | None) -> None:
    assert HtaccessRules(text.encode()).denies("a.sql") is verdict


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


@pytest.mark.parametrize(
    ("top", "below", "is_private"),
    [
        ("<Files *.sql>\nRequire all denied\n</Files>", "Require all granted", True),
        ("<Files *.sql>\nRequire all denied\n</Files>", "<Files a.*>\nRequire all granted\n</Files>", False),
        ("<Files *.sql>\nRequire all denied\n</Files>", "Allow from all\nSatisfy any", False),
        ("<Files *.log>\nRequire all denied\n</Files>\nRequire all denied", "Require all granted", False),
    ],
)
def test_opening_a_directory_keeps_the_denials_by_name(top: str, below: str, is_private: bool) -> None:
    rules = {"": HtaccessRules(top.encode()), "open/": HtaccessRules(below.encode())}
    assert bool(reason_for_privacy(Files("/srv"), "open/deep/a.sql", (), rules.get)) is is_private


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
