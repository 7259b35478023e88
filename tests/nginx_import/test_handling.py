"""What a location does with a request: each value and each default is translated, needless or listed."""

import tomllib

import pytest

from lb.nginx_import.importer import import_config
from lb.nginx_import.syntax.parser import parse_config

APP = "proxy_pass http://127.0.0.1:8000;"
SECURE_APP = "proxy_pass https://127.0.0.1:8443;"
PHP = "fastcgi_param SCRIPT_FILENAME $request_filename; fastcgi_pass 127.0.0.1:9000;"
LOGIN = "auth_basic Staff; auth_basic_user_file /users;"
BUFFER = {"request": "64KiB", "response": "256KiB", "disk": "1GiB"}
CORRECTION = {"use": "rewrite", "redirects": True}


class Imported:
    """The translation of one server, in which nothing is closed."""

    def __init__(self, body, outside="", root="/srv/a"):
        text = f"http {{ {outside} server {{ listen 127.0.0.1:8080; root {root}; {body} }} }}"
        self.result = import_config(parse_config(text, "/etc/nginx/nginx.conf"))
        assert not self.result.closes_routes, self.result.text
        config = tomllib.loads(self.result.text)
        [self.listener], [self.site] = config["listener"].values(), config["site"].values()
        self.routes = self.site.get("route", {})
        self.upstream = next(iter(config.get("upstream", {}).values()), self.site)

    def reasons(self, name):
        return " ".join(each.reason for each in self.result.remarks if each.directive.name == name)


def proxied(lines, target=APP):
    return Imported(f"{lines} location / {{ {target} }}")


def plugins(table, use):
    found = table.get("plugins", [])
    return [each for each in (found if isinstance(found, list) else [found]) if each["use"] == use]


@pytest.mark.parametrize(
    ("name", "needless", "listed"),
    [
        ("etag", "on", "off"),
        ("chunked_transfer_encoding", "on", "off"),
        ("http2", "on", "off"),
        ("http2_push", "off", "/a.css"),
        ("ssl_session_tickets", "on", "off"),
        ("ssl_early_data", "off", "on"),
        ("ssl_stapling", "off", "on"),
        ("ssl_ecdh_curve", "auto", "secp384r1"),
        ("ignore_invalid_headers", "on", "off"),
        ("if_modified_since", "exact", "off"),
        ("gzip_static", "on", "always"),
        ("gzip_disable", "msie6", "curl"),
        ("autoindex", "off", "on"),
        ("server_tokens", "on", "off"),
        ("client_body_in_file_only", "off", "on"),
        ("keepalive_requests", "1000", "1"),
        ("keepalive_timeout", "65", "0"),
        ("proxy_http_version", "1.1", "1.0"),
        ("proxy_pass_header", "Server", "X-Accel-Redirect"),
        ("proxy_buffer_size", "64k", "128k"),
        ("proxy_send_timeout", "60", "300"),
        ("proxy_read_timeout", "1500ms", "soon"),
        ("proxy_next_upstream", "error timeout", "error invalid_header"),
        ("proxy_redirect", "default", "http://a/ http://b/"),
        ("proxy_set_header", "Upgrade websocket", "Upgrade $http_upgrade"),
        ("fastcgi_index", "index.php", "app.php"),
        ("fastcgi_split_path_info", r"^(.+\.php)(/.*)$", "^(/app)(.*)$"),
    ],
)
def test_the_value_decides_whether_a_directive_is_listed(name, needless, listed):
    assert not proxied(f"{name} {needless};").reasons(name)
    assert proxied(f"{name} {listed};").reasons(name)


def test_an_unknown_feature_that_is_off_is_listed_but_closes_nothing():
    assert proxied("pagespeed off;").reasons("pagespeed")


@pytest.mark.parametrize(
    ("lines", "key", "value"),
    [
        ("", "buffer", BUFFER),
        ("client_max_body_size 5g;", "buffer", BUFFER | {"disk": "5GiB"}),
        ("proxy_request_buffering off;", "buffer", {"response": "256KiB", "disk": "1GiB"}),
        ("proxy_request_buffering off; proxy_buffering off;", "buffer", None),
        ("proxy_connect_timeout 75;", "timeouts", {"connect": "75s"}),
        ("proxy_read_timeout 24h;", "timeouts", {"tunnel": "24h"}),
        ("proxy_read_timeout 10y;", "response_timeout", "366d"),
        ("proxy_http_version 2;", "protocol", "h2"),
        ("proxy_next_upstream off;", "retries", {"attempts": 1}),
        ("proxy_next_upstream off;", "keepalive", {"idle_max": 0}),
        ("proxy_next_upstream_tries 3;", "retries", {"attempts": 3}),
        (
            "proxy_next_upstream error timeout http_503 non_idempotent;",
            "retries",
            {"statuses": 503, "timed_out": True, "non_idempotent": True, "failing_backend": False},
        ),
        ("proxy_set_header Upgrade tcp;", "upgrade", "tcp"),
        ("", "plugins", CORRECTION),
        ("proxy_redirect off;", "plugins", None),
    ],
)
def test_forwarding(lines, key, value):
    assert proxied(lines).site.get(key) == value


def test_grpc_is_neither_buffered_nor_redirected():
    assert proxied("", "grpc_pass 127.0.0.1:8000;").site.keys().isdisjoint({"buffer", "plugins"})


@pytest.mark.parametrize(
    ("lines", "tls"),
    [
        ("", None),
        ("proxy_ssl_verify off; proxy_ssl_trusted_certificate ca.pem;", {"verify": False}),
        ("proxy_ssl_verify on; proxy_ssl_trusted_certificate ca.pem;", {"ca": "/etc/nginx/ca.pem"}),
        ("proxy_ssl_name api.example;", {"server_name": "api.example"}),
        ("proxy_ssl_name $host;", {"server_name": "{host}"}),
        (
            "proxy_ssl_certificate /c.pem; proxy_ssl_certificate_key /k.pem;",
            {"cert": "/c.pem", "key": "/k.pem"},
        ),
    ],
)
def test_tls_to_backends(lines, tls):
    imported = proxied(lines, SECURE_APP)
    assert (imported.upstream.get("tls") or None) == tls
    assert bool(imported.reasons("proxy_pass")) == ("verify" not in lines)


@pytest.mark.parametrize(
    ("line", "key", "value"),
    [
        ("server 10.0.0.1:80 drain;", "backends", {"address": "10.0.0.1:80", "weight": 0}),
        ("server a.example service=web resolve;", "backends", "srv://_web._tcp.a.example"),
        ("server a.example service=_web._tcp resolve;", "backends", "srv://_web._tcp.a.example"),
        ("server 10.0.0.1 slow_start=30s;", "slow_start", "30s"),
        ("server 10.0.0.1; keepalive 0;", "keepalive", {"idle_max": 0}),
        ("server 10.0.0.1; keepalive_timeout 2s; keepalive 16;", "keepalive", {"idle_timeout": "2s"}),
    ],
)
def test_upstream_blocks(line, key, value):
    imported = Imported("location / { proxy_pass http://app; }", f"upstream app {{ {line} }}")
    assert imported.upstream[key] == value
    assert not imported.reasons("server")


def test_an_unknown_option_of_a_server_and_a_resolver_in_use_are_named():
    outside = "resolver 10.0.0.53; upstream app { server a.example route=a resolve; }"
    imported = Imported("location / { proxy_pass http://app; }", outside)
    assert "route" in imported.reasons("server")
    assert "instance.resolver" in imported.reasons("resolver")


@pytest.mark.parametrize(
    ("lines", "settings"),
    [
        ("keepalive_timeout 65; large_client_header_buffers 4 8k;", {}),
        ("keepalive_timeout 620s 600s;", {"timeouts": {"idle": "620s"}}),
        ("location /up { client_body_timeout 5m; }", {"timeouts": {"stall": "5m"}}),
        ("client_body_timeout 10; send_timeout 10;", {"timeouts": {"stall": "10s"}}),
        ("client_body_timeout 10;", {}),
        ("client_header_timeout 5s;", {"timeouts": {"header": "5s"}}),
        (
            "large_client_header_buffers 4 64k;",
            {"limits": {"header_size": "256KiB", "request_line_size": "64KiB"}},
        ),
        (
            "large_client_header_buffers 8 2m;",
            {"limits": {"header_size": "1MiB", "request_line_size": "1MiB"}},
        ),
        ("http2_max_concurrent_streams 16;", {"limits": {"concurrent_streams": 16}}),
    ],
)
def test_limits_for_clients(lines, settings):
    assert proxied(lines).listener == {"address": "127.0.0.1:8080", **settings}


def test_defaults_that_differ_are_listed_once():
    imported = Imported(f"location /a/ {{ }} location /b/ {{ }} location /c/ {{ {APP} }}")
    assert [each.directive.name for each in imported.result.remarks] == ["root", "http"]


@pytest.mark.parametrize(
    ("parameter", "environment", "is_listed"),
    [
        ("HTTPS $https if_not_empty", None, False),
        ("SERVER_NAME $server_name", None, False),
        ("QUERY_STRING $query_string", None, False),
        ("HTTP_AUTHORIZATION $http_authorization", None, False),
        ("HTTPS on", {"HTTPS": "on"}, False),
        ("HTTP_HOST shop.example", {"HTTP_HOST": "shop.example"}, False),
        ("REMOTE_ADDR $http_x_real_ip", None, True),
        ("DOCUMENT_ROOT /srv/a", None, False),
        ("DOCUMENT_ROOT /srv/b", None, True),
        ("COUNTRY $geoip_country_code", None, True),
    ],
)
def test_variables_of_scripts(parameter, environment, is_listed):
    imported = Imported(f"location / {{ fastcgi_param {parameter}; {PHP} }}")
    assert imported.site["fastcgi"].get("env") == environment
    assert bool(imported.reasons("fastcgi_param")) == is_listed


@pytest.mark.parametrize("name", ["DOCUMENT_URI", "SCRIPT_NAME"])
def test_the_path_of_the_fallback_is_not_given_to_the_index_scripts_of_its_route(name):
    imported = Imported(f"""index index.php; location / {{ try_files $uri $uri/ /index.php; }}
        location ~ \\.php$ {{ fastcgi_param {name} $document_uri; {PHP} }}""")
    assert "env" not in imported.site["fastcgi"]


@pytest.mark.parametrize(
    ("pattern", "is_listed"),
    [(r"\.(css|jpe?g)$", False), (r"\.js$", False), (r"\.js", True), (r"^/assets|\.js$", True)],
)
def test_an_index_page_is_listed_only_for_an_expression_that_can_match_a_directory(pattern, is_listed):
    imported = Imported(f"location / {{ }} location ~* {pattern} {{ expires max; }}")
    assert ("without these headers" in imported.reasons("location")) == is_listed


@pytest.mark.parametrize(
    ("rule", "skip"), [("deny all;", None), ("return 302 http://a.example/;", "rewrite")]
)
def test_a_fixed_response_skips_the_correction_of_redirects_only_if_it_is_a_redirect(rule, skip):
    [route] = proxied(f"location = /a {{ {rule} }}").routes.values()
    assert route.get("skip") == skip


@pytest.mark.parametrize(
    ("login", "header"), [(LOGIN, ["X-User"]), ("auth_basic off;", [])], ids=["checked", "unchecked"]
)
def test_only_a_checked_user_name_reaches_the_backend(login, header):
    named = f"location @app {{ proxy_set_header X-User $remote_user; {APP} }}"
    site = Imported(f"{login} location / {{ try_files $uri @app; }} {named}").site
    assert [each["user_header"] for each in plugins(site, "basic_auth")] == header
    assert plugins(site, "headers")[0]["request"] == {"remove": "X-User"}


def test_each_header_keeps_its_status_condition():
    site = proxied("expires 1h; add_header A 1; add_header B 2 always; proxy_hide_header A;").site
    successful = {"set": {"Cache-Control": "max-age=3600"}, "append": {"A": "1"}}
    assert plugins(site, "headers") == [
        {"use": "headers", "response": successful, "success_only": True},
        {"use": "headers", "response": {"remove": "A", "append": {"B": "2"}}, "errors": True},
    ]


@pytest.mark.parametrize(("mode", "names"), [("on", ["B"]), ("merge", ["B", "A"])])
def test_inheritance_of_headers(mode, names):
    site = Imported(f"add_header_inherit {mode}; add_header A 1; location / {{ add_header B 2; }}").site
    assert list(site["plugins"]["response"]["append"]) == names


@pytest.mark.parametrize("location", ["= /index.html", r"~ \.html$"])
def test_a_directory_gets_the_headers_of_its_pages_location(location):
    imported = Imported(f"location / {{ }} location {location} {{ expires 1m; add_header A 1; }}")
    own = [x for x in imported.routes.values() if x["path"].removeprefix("~^").endswith(("/$", "=/"))]
    assert own
    assert all(each["cache_control"] == "max-age=60" and plugins(each, "headers") for each in own)
    assert "plugins" not in imported.site


def test_a_fallback_page_keeps_the_headers_of_its_location():
    page = "location = /index.html { add_header X-Frame-Options DENY; add_header Cache-Control no-store; }"
    imported = Imported(f"location / {{ try_files $uri /index.html; }} {page}")
    assert imported.site["plugins"]["response"] == {"append": {"X-Frame-Options": "DENY"}}
    assert "other files" in imported.reasons("try_files")
    assert "no-cache" in imported.reasons("try_files")


@pytest.mark.parametrize(
    ("names", "words"),
    [("index.php index.html", ""), ("index.html index.php", "has both"), ("index.htm", "uses only")],
)
def test_indexes_that_change_are_listed(names, words):
    reasons = Imported(rf"index {names}; location / {{ }} location ~ \.php$ {{ {PHP} }}").reasons("index")
    assert words in reasons
    assert bool(reasons) == bool(words)


@pytest.mark.parametrize(
    ("lines", "types"),
    [
        ("", {"html": None}),
        (
            "include mime.types; types { model/vnd.usdz+zip usdz; }",
            {"usdz": "model/vnd.usdz+zip", "html": None},
        ),
        ("types { } default_type text/plain;", {"html": "text/plain", "svg": "text/plain"}),
        ("types { text/html html; }", {"html": None, "svg": "application/octet-stream"}),
        ("types { text/plain php; }", {"php": None}),
    ],
)
def test_media_types(lines, types):
    found = Imported(lines).site.get("types", {})
    assert {each: found.get(each) for each in types} == types


@pytest.mark.parametrize("has_stock_table", [True, False])
def test_added_media_types_extend_the_stock_table_even_if_its_file_is_missing(tmp_path, has_stock_table):
    if has_stock_table:
        (tmp_path / "mime.types").write_text("types { text/html html; }")
    text = "http { include mime.types; types { model/vnd.usdz+zip usdz; } server { root /srv/a; } }"
    result = import_config(parse_config(text, str(tmp_path / "nginx.conf")))
    [site] = tomllib.loads(result.text)["site"].values()
    assert site["types"] == {"usdz": "model/vnd.usdz+zip"}


@pytest.mark.parametrize(
    ("lines", "pages", "replaced"),
    [
        ("error_page 502 504 /e/a.html;", {"502": "/srv/a/e/a.html", "504": "/srv/a/e/a.html"}, None),
        ("error_page 500 /e/a.html; proxy_intercept_errors on;", {"500": "/srv/a/e/a.html"}, 500),
        ("error_page 502 /e/x/a.html; location /e/x/ { alias /pages/; }", {"502": "/pages/a.html"}, None),
        ("error_page 502 =200 /e/a.html;", None, None),
        ("error_page 502 /proxied.html;", None, None),
        (f"error_page 502 /e/x/a.html; location /e/x/ {{ {LOGIN} }}", None, None),
    ],
)
def test_error_pages(lines, pages, replaced):
    imported = proxied(f"location /e/ {{ internal; }} {lines}")
    assert (imported.site.get("error_pages"), imported.site.get("replace_errors")) == (pages, replaced)
    assert bool(imported.reasons("error_page")) == (pages is None)


def test_the_error_page_of_a_fixed_refusal_is_listed():
    assert "fixed rule" in Imported("error_page 403 /a.html; location /b/ { deny all; }").reasons(
        "error_page"
    )


def test_an_error_page_that_would_not_load_is_listed(tmp_path):
    (tmp_path / "404.html").write_text("page")
    imported = Imported("error_page 404 /404.html; error_page 403 /403.html;", root=tmp_path)
    assert list(imported.site["error_pages"]) == ["404"]
    assert "missing" in imported.reasons("error_page")


def test_a_route_does_not_inherit_the_error_pages_of_another_location():
    own = f"error_page 500 /e/a.html; proxy_intercept_errors on; {APP}"
    imported = Imported(f"location /e/ {{ }} location / {{ {own} }} location /api {{ {APP} }}")
    assert [name for name, x in {"": imported.site, **imported.routes}.items() if "error_pages" in x] == [
        "root"
    ]


@pytest.mark.parametrize(
    ("location", "files"),
    [
        ("location /files/ { internal; }", "/srv/a/files"),
        ("location /files { internal; alias /srv/b; }", "/srv/b"),
        ("location ~ ^/files/(.*) { internal; alias /srv/b/$1; }", None),
        ("location /files/ { internal; alias /srv/b/; } location /open/ { alias /srv/b/; }", None),
        (f"location /files/ {{ internal; {LOGIN} }}", None),
        (f"location /files/ {{ internal; }} location /files/list {{ {APP} }}", None),
    ],
)
def test_downloads(location, files):
    imported = proxied(location)
    route = imported.routes.get(imported.site.get("x_accel_redirect", "").partition(".")[2])
    assert route == (files and {"path": "/files/", "files": files, "internal": True})
    assert bool(imported.reasons("location")) == (files is None)


@pytest.mark.parametrize("query", ["?$args", "$is_args$args"])
def test_an_internal_front_controller_is_not_a_lost_download(query):
    front = f"location ~ ^/index[.]php(/|$) {{ {PHP} internal; }}"
    imported = Imported(f"location / {{ try_files $uri /index.php{query}; }} {front}")
    assert imported.site["exposes"] == "/index.php"
    assert "X-Accel-Redirect" not in imported.result.text


def test_a_download_does_not_close_another_server_with_its_directory():
    text = f"""
        server {{ server_name a.example; location / {{ {APP} }} location /f/ {{ internal; alias /srv/b/; }} }}
        server {{ server_name b.example; root /srv/b; }}"""
    result = import_config(parse_config(text, "/nowhere/a"))
    assert not result.closes_routes
    assert "X-Accel-Redirect cannot lead here" in result.text
