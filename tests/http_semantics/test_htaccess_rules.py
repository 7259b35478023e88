"""Which files an `.htaccess` file denies, and which directories of a project are public."""

from __future__ import annotations

import pytest

from lb.http.files.htaccess_rules import HtaccessRules
from lb.http.files.project_layout import project_web_roots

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
