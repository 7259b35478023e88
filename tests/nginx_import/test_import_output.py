"""What `lb import nginx` prints: simple configs, closed routes, and a remark for each lost directive."""

import tomllib

import pytest
from click.testing import CliRunner

from lb.cli.root import lb
from lb.config.load import ConfigErrors, load
from lb.nginx_import.importer import import_config
from lb.nginx_import.semantics.report import Severity
from lb.nginx_import.syntax.parser import parse_config

APP = "proxy_pass http://127.0.0.1:8000; proxy_redirect off;"
PHP = "include fastcgi.conf; fastcgi_pass 127.0.0.1:9000;"


def imported(text):
    result = import_config(parse_config(text, "/nowhere/nginx.conf"))
    return tomllib.loads(result.text), result


def site_of(body, outside=""):
    config, result = imported(f"{outside} server {{ server_name a.example; root /srv/a; {body} }}")
    return next(each for each in config["site"].values() if each["host"] == "a.example"), result


def statuses(site):
    return {
        str(each.get("path", "/")): each.get("respond", {}).get("status")
        for each in (site, *site.get("route", {}).values())
    }


def test_a_proxy_with_the_lines_of_certbot_becomes_one_short_site():
    config, result = imported("""
        server {
            server_name shop.example www.shop.example;
            location / {
                proxy_pass http://127.0.0.1:3000;
                proxy_http_version 1.1;
                proxy_set_header Host $host;
                proxy_set_header X-Real-IP $remote_addr;
                proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
                proxy_set_header Connection "upgrade";
            }
            listen [::]:443 ssl ipv6only=on;
            listen 443 ssl;
            ssl_certificate /certs/chain.pem;
            ssl_certificate_key /certs/key.pem;
            include /nowhere/options-ssl-nginx.conf;
        }
        server {
            if ($host = www.shop.example) { return 301 https://$host$request_uri; }
            if ($host = shop.example) { return 301 https://$host$request_uri; }
            listen 80;
            listen [::]:80;
            server_name shop.example www.shop.example;
            return 404;
        }""")
    site = {
        "host": ["shop.example", "www.shop.example"],
        "tls": {"cert": "/certs/chain.pem", "key": "/certs/key.pem"},
        "https_redirect": False,
        "backends": "127.0.0.1:3000",
        "body_max": "1MiB",
        "buffer": {"request": "64KiB", "response": "256KiB", "disk": "1GiB"},
        "plugins": [{"use": "redirect", "https": True, "status": 301}, {"use": "rewrite", "redirects": True}],
    }
    assert config == {"site": {"shop_example": site}}
    assert {each.severity for each in result.remarks} == {Severity.CHANGED}


def test_an_alias_needs_no_expression():
    site, _ = site_of(f"location / {{ {APP} }} location /media/ {{ alias /srv/uploads/; expires 2d; }}")
    assert site["route"] == {
        "media": {"path": "/media/", "files": "/srv/uploads", "cache_control": "max-age=172800"}
    }


@pytest.mark.parametrize(
    "rule",
    [
        "access_by_lua_block { ngx.exit(403) }",
        "include /nowhere/office.conf;",
        "if ($remote_addr != 192.0.2.1) { return 403; }",
        "if ($request_uri ~ secret) { return 403; }",
        "if ($arg_q ~ %3C) { return 403; }",
        "if (-f /srv/maintenance) { return 503; }",
        "set $deny 0; if ($args ~ x) { set $deny 1; } if ($deny) { return 403; }",
        "auth_request /$host;",
        "auth_basic staff;",
        "allow office.example; deny all;",
        "try_files $uri =404;",
        "rewrite ^/x/(.*) /$1 last;",
    ],
)
def test_a_rule_without_a_translation_closes_only_its_location(rule):
    site, result = site_of(f"location / {{ {APP} }} location /x/ {{ {rule} {APP} }}")
    assert result.closes_routes
    assert "respond" not in site
    assert {status for path, status in statuses(site).items() if "/x/" in path} == {503}


def test_an_unknown_directive_in_http_closes_every_site():
    site, _ = site_of(f"location / {{ {APP} }}", "modsecurity on;")
    assert statuses(site) == {"/": 503}


def test_names_that_match_a_pattern_do_not_reach_the_default_server():
    config, result = imported(f"""
        server {{ listen 80 default_server; server_name a.example; location / {{ {APP} }} }}
        server {{ server_name ~^staff[0-9]+[.]; return 403; }}""")
    assert [each["host"] for each in config["site"].values()] == ["a.example"]
    assert result.closes_routes


def test_a_fallback_with_a_login_does_not_become_public():
    login = "auth_basic x; auth_basic_user_file users;"
    site, _ = site_of(f"location / {{ try_files $uri @app; }} location @app {{ {login} {APP} }}")
    assert statuses(site) == {"/": 503}


@pytest.mark.parametrize("location", ["/", "~ ^/app/", r"~ \.(php|ini)$"])
def test_a_location_that_only_runs_scripts_publishes_no_files(location):
    _, result = site_of(f"location = / {{ return 204; }} location {location} {{ {PHP} }}")
    route = next(each for each in result.text.split("\n\n") if "fastcgi =" in each)
    assert 'root = "/srv/a"' in route
    assert "files =" not in route


@pytest.mark.parametrize(
    ("pattern", "is_closed"),
    [
        (r"[^/]\.php(/|$)", False),
        (r"^/(a|b)\.(php|phtml)$", False),
        (r"\.(php|ini)$", True),
        (r"^/a(\.php)?$", True),
    ],
)
def test_a_check_for_files_is_kept_only_where_it_publishes_nothing(pattern, is_closed):
    site, result = site_of(f"location ~ {pattern} {{ try_files $uri =404; {PHP} }}")
    assert result.closes_routes == is_closed
    assert [("files" in each) for each in site["route"].values()] == [not is_closed]


def test_a_home_page_runs_the_front_controller_that_replaces_other_scripts():
    rewrite = "rewrite ^/(?!index|cron) /index.php$request_uri;"
    site, _ = site_of(rf"index index.php; location = / {{ }} location ~ \.php$ {{ {rewrite} {PHP} }}")
    assert site["route"]["home"]["fastcgi"]["scripts"] == "=/index.php"
    assert site["route"]["php"]["fastcgi"]["scripts"] == "~^/(?:index|cron)"


@pytest.mark.parametrize(("last", "shared"), [("", {"body_max", "plugins"}), ("gzip off;", {"body_max"})])
def test_site_defaults_has_only_what_every_site_has(last, shared):
    servers = (
        f"server {{ server_name {n}.example; {x} location / {{ {APP} }} }}"
        for n, x in enumerate(("", "", last))
    )
    config, _ = imported("gzip on;" + "".join(servers))
    assert set(config["site_defaults"]) == shared


def test_a_named_location_that_only_rewrites_becomes_the_fallback():
    named = "location @front { rewrite ^(.*)$ /app.php/$1 last; }"
    site, result = site_of(
        rf"location / {{ try_files $uri @front; }} {named} location ~ ^/app\.php {{ {PHP} }}"
    )
    assert (site["fallback"], site["fastcgi"]) == ("/app.php", {"scripts": "=/app.php"})
    assert not result.closes_routes


def test_no_script_runs_where_nginx_names_none():
    site, _ = site_of("location / { fastcgi_pass 127.0.0.1:9000; }")
    assert statuses(site) == {"/": 503}


def test_lost_directives_are_listed_by_line_without_their_values():
    _, result = site_of(f"""
        sub_filter hunter2 x;
        location / {{ {APP} proxy_set_header X-Token "hunter2$ssl_cipher"; }}
        location /x {{ secure_link_secret hunter2; proxy_set_header X-Key hunter2; {APP} }}""")
    assert "nginx.conf:2: sub_filter:" in result.text
    assert "nginx.conf:4: secure_link_secret:" in result.text
    assert 'remove = "X-Token"' in result.text
    assert "hunter2" not in result.text


def test_a_lost_error_page_shows_the_form_of_its_replacement():
    _, result = site_of(f"error_page 404 /404.php; location / {{ {APP} }}")
    assert 'error_pages = { 404 = "FILE" }' in result.text


@pytest.mark.parametrize(
    ("body", "lines"),
    [
        ("", []),
        ("default_type text/html;", [1]),
        ("location /notes/ {\n default_type text/plain; }", [2]),
        ("location = /feed {\n default_type application/xml; }", [2]),
        ("location = /.well-known/apple-app-site-association { default_type application/json; }", []),
        ("location ^~ /.well-known/acme-challenge/ { default_type text/plain; }", []),
        ('default_type "a/{host}"; location / { return 200 up; }', [1]),
        (f"default_type text/html; location / {{ {APP} }}", []),
    ],
)
def test_a_default_type_is_listed_where_it_is_lost(body, lines):
    _, result = site_of(body, "default_type application/octet-stream;")
    assert [each.directive.line for each in result.remarks if each.directive.name == "default_type"] == lines


def test_a_password_in_the_url_of_a_backend_is_not_printed():
    site, result = site_of("location / { proxy_pass http://ann:hunter2@127.0.0.1:8000; }")
    assert statuses(site) == {"/": 503}
    assert "hunter2" not in result.text


@pytest.mark.parametrize(("content", "is_closed"), [("return 200 hello;", True), (APP, False), ("", False)])
def test_a_refused_parameter_closes_only_a_fixed_response(content, is_closed):
    _, result = site_of(f"location / {{ if ($arg_debug) {{ return 403; }} {content} }}")
    assert result.closes_routes == is_closed


def test_a_refused_header_closes_no_fixed_response_for_a_parameter():
    _, result = site_of("location / { if ($http_x_bot) { return 403; } if ($arg_ping) { return 200 up; } }")
    assert not result.closes_routes


def test_a_backend_that_the_client_names_is_closed():
    site, result = site_of("location / { proxy_pass http://$host; }")
    assert statuses(site) == {"/": 503}
    assert "the backend depends on the request" in result.text


def test_a_map_of_cookies_is_listed_for_its_letter_case():
    table = "map $cookie_beta $to { default 127.0.0.1:8000; yes 127.0.0.1:8001; }"
    _, result = site_of("location / { proxy_pass http://$to; }", table)
    assert "only in this letter case" in result.text


@pytest.mark.parametrize(
    "rule",
    [
        r"rewrite ^/old\.html$ /new permanent;",
        r"rewrite ^/(.*)/index\.html$ /$1/ permanent;",
        "location = /index.html { return 301 $scheme://$host/; }",
        r"rewrite ^(.*/)index\.html$ $1 permanent;",
        "location = /index.html { expires 1h; }",
        "if ($to) { return 301 $to; }",
        "location = /50x.html { root /srv/errors; }",
    ],
)
def test_ordinary_rules_for_pages_need_no_filter(rule):
    _, result = site_of(f"location / {{ }} {rule}", "map $uri $to { /a/index.html /a/; /b /c; }")
    assert "ip_filter" not in result.text
    assert not result.closes_routes


def test_only_the_literal_rows_of_a_large_map_become_a_redirect_map():
    rows = "".join(f"/old{n} /new{n};" for n in range(9))
    table = f"map $uri $to {{ {rows} ~^/p/(.+) /q/$1; }}"
    site, _ = site_of(f"if ($to) {{ return 301 $to; }} location / {{ {APP} }}", table)
    literal, pattern = site["plugins"]
    assert (literal["use"], len(literal["paths"])) == ("redirect_map", 9)
    assert (pattern["match"], pattern["to"]) == ("^/p/(.+)", r"/q/\1")


def test_a_redirect_to_another_host_confirms_that_it_drops_the_query():
    site, result = site_of("return 302 https://b.example$uri;")
    assert site["plugins"]["to"] == "https://b.example{path}?"
    assert not result.closes_routes


def test_a_public_site_around_a_protected_one_stays_open():
    site, result = site_of(
        "", "server { server_name b.example; root /srv/a/staff; auth_basic x; auth_basic_user_file users; }"
    )
    assert site["files"] == "/srv/a"
    assert not result.closes_routes


def test_a_stream_relays_only_what_it_can_protect():
    config, result = imported("""stream {
        server { listen 5432; allow 10.0.0.0/8; deny all; proxy_pass 10.0.0.5:5432; }
        server { listen 6379; deny 10.0.0.9; proxy_pass 10.0.0.6:6379; }
    }""")
    assert [(each["address"], each["allow"]) for each in config["listener"].values()] == [
        ("0.0.0.0:5432", "10.0.0.0/8")
    ]
    assert result.closes_routes


@pytest.mark.parametrize(("rule", "status"), [("", 0), ("js_access f;", 4), ("root", 3)])
def test_the_exit_status_tells_whether_routes_are_closed(rule, status):
    dump = f"# configuration file /n/nginx.conf:\nhttp {{ server {{ location / {{ {APP} {rule} }} }} }}\n"
    result = CliRunner().invoke(lb, ["import", "nginx", "-"], input=dump)
    assert result.exit_code == status
    assert ("[site.default]" in result.stdout) == (status != 3)


@pytest.mark.parametrize(("start", "is_nginx"), [("user www-data;\n", True), ("[site.a]\n", False)])
def test_check_names_the_importer_for_an_nginx_config(tmp_path, start, is_nginx):
    (tmp_path / "a.conf").write_text(start + "server {\n  listen 80;\n}\n")
    with pytest.raises(ConfigErrors) as errors:
        load(str(tmp_path / "a.conf"), {})
    assert ("lb import nginx" in str(errors.value)) == is_nginx


def test_a_confirmation_does_not_depend_on_the_wording_of_a_hint(monkeypatch):
    monkeypatch.setattr("lb.config.checks.lost_logins._hint", lambda *_: "other words")
    site, _ = site_of(f"""
        location /admin/ {{ allow 10.0.0.0/8; deny all; {APP} }}
        location /admin/open/ {{ {APP} }}""")
    assert [each["path"] for each in site["route"].values() if "skip" in each] == ["/admin/open/"]


def test_only_a_header_that_the_plugin_refuses_is_dropped():
    _, result = site_of(f"add_header X-* no; add_header X-Kept yes; location / {{ {APP} }}")
    assert "cannot add its header X-*" in result.text
    assert "X-Kept" in result.text
