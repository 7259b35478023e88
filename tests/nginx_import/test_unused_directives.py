"""The remarks about directives that no route uses."""

import pytest

from lb.nginx_import.importer import import_config
from lb.nginx_import.syntax.parser import parse_config

APP = "proxy_pass http://127.0.0.1:8000;"
ORDINARY = f"""root /srv; index a.html; access_log /log; add_header X-A b; client_max_body_size 2m;
    location / {{ proxy_set_header X-B c; {APP} }} location /a/ {{ expires 1d; autoindex on; }}"""


def remarks_of(text):
    remarks = import_config(parse_config(text, "/nowhere/a")).remarks
    return [(each.directive.name, each.reason) for each in remarks]


@pytest.mark.parametrize(
    ("text", "name"),
    [
        (f"server {{ server_name a.example; js_access f; {ORDINARY} }}", "js_access"),
        (f"js_access f; server {{ server_name a.example; {ORDINARY} }}", "js_access"),
        (f"server {{ if ($args ~ x) {{ return 403; }} {ORDINARY} }}", "if"),
        (f"server {{ listen unix:/run/a; server_name a.example; {ORDINARY} }}", "listen"),
        (
            "stream { server { listen 53 udp; allow 10.0.0.0/8; deny all; proxy_pass 10.0.0.1:53; } }",
            "listen",
        ),
    ],
)
def test_a_closed_server_gets_one_remark(text, name):
    assert [each for each, _ in remarks_of(text)] == [name]


def test_a_closed_server_still_lists_a_second_rule_without_a_translation():
    remarks = remarks_of(f"server {{ js_access f; {ORDINARY} location /b {{ secure_link x; }} }}")
    assert [name for name, _ in remarks] == ["js_access", "secure_link"]


@pytest.mark.parametrize(
    ("body", "name", "cause"),
    [
        (f"root /srv; location / {{ {APP} }}", "root", "every location is proxied"),
        (f"location / {{ root /srv; {APP} }}", "root", "its location is proxied"),
        ("root /srv; location / { root /other; }", "root", "have their own"),
        ("root /srv; location / { return 204; }", "root", "no open route here serves files"),
        ("root /srv; proxy_set_header A b;", "proxy_set_header", "no open route here has proxy_pass"),
        (
            f"location / {{ {APP} }}\nlocation /a {{ js_content f; root /srv; }}",
            "root",
            "closed route at a:2",
        ),
        (f"location / {{ {APP} }}\nlocation @a {{ root /srv; }}", "root", "falls back to a:2"),
        (f"return 204;\nlocation / {{ {APP} }}", "proxy_pass", "the return at a:1 answers first"),
        ("location / { return 204; deny all; }", "deny", "the return at a:1 answers first"),
        (f"location / {{ if ($scheme = https) {{ return 204; }} {APP} }}", "return", "holds for no request"),
    ],
)
def test_the_remark_about_an_unused_directive_names_the_cause(body, name, cause):
    assert any(cause in reason for each, reason in remarks_of(f"server {{ {body} }}") if each == name)


def test_a_server_whose_names_are_taken_is_listed_as_such():
    remarks = remarks_of("server { server_name a.example; } server { server_name a.example; root /srv; }")
    assert dict(remarks)["root"] == "unused, because other servers take all of its host names"
