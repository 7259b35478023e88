"""Lines that many real configs have, which must not close a route, and their neighbours, which must."""

import tomllib

import pytest

from lb.nginx_import.importer import import_config
from lb.nginx_import.semantics.report import Severity
from lb.nginx_import.syntax.parser import parse_config

APP = "proxy_pass http://127.0.0.1:8000;"
PHP = "include fastcgi.conf; fastcgi_pass 127.0.0.1:9000;"
SCRIPTS = f"location ~ [.]php(/|$) {{ {PHP} }}"
CHECKED = "try_files $fastcgi_script_name =404;"
PROXY = f"location / {{ {APP} }}"


def imported(body):
    text = f"server {{ server_name a.example; root /srv/a; {body} }}"
    return import_config(parse_config(text, "/nowhere/nginx.conf"))


def remarks(result, severity):
    return {each.directive.name: each.reason for each in result.remarks if each.severity is severity}


def tables(value):
    """Yield every table of a config."""
    if isinstance(value, dict):
        yield value
    for each in value.values() if isinstance(value, dict) else value if isinstance(value, list) else ():
        yield from tables(each)


def has_table(result, **settings):
    return any(settings.items() <= each.items() for each in tables(tomllib.loads(result.text)))


@pytest.mark.parametrize(
    "line",
    [
        *("ssi on", "zstd on", "pagespeed on", "early_hints 1", "otel_trace on", "userid on"),
        *("dav_methods PUT", "proxy_bind 10.0.0.1", "proxy_store on", "fastcgi_ignore_client_abort on"),
    ],
)
def test_directive_that_refuses_nothing_is_only_listed(line):
    result = imported(f"{line}; {PROXY}")
    assert not result.closes_routes
    assert line.split()[0] in remarks(result, Severity.LOST)


@pytest.mark.parametrize(
    ("body", "settings"),
    [
        (f"js_import a.js; subrequest_output_buffer_size 8k; {PROXY}", {"backends": "127.0.0.1:8000"}),
        ("location / { try_files $uri$args $uri$args/ /index.html; }", {"fallback": "/index.html"}),
        (
            f"location / {{ rewrite ^([^.]*[^/])$ $1/ permanent; {APP} }}",
            {"match": "^([^.]*[^/])$", "to": "{scheme}://{host}:{port}{path}/?{query}"},
        ),
        (
            "location / { set $end ?$args; proxy_pass http://127.0.0.1:8000$end; }",
            {"use": "rewrite", "to": "/"},
        ),
        (
            "location ~ ^/api(/.*)$ { proxy_pass http://127.0.0.1:8000$1$is_args$args; }",
            {"match": "^/api(/.*)$", "to": r"\1"},
        ),
        (f'if ($ssl_protocol = "") {{ return 308 https://b.example/; }} {PROXY}', {"status": 308}),
        (
            "rewrite ^/main.php/?(.*)$ /$1 permanent; location / { try_files $uri @main; }"
            f" location @main {{ rewrite ^(.*)$ /main.php/$1 last; }} {SCRIPTS}",
            {"fallback": "/main.php"},
        ),
        (rf"location ~ \.php$|^/setup\.php {{ try_files $uri =404; {PHP} }}", {"protocol": "fastcgi"}),
        (
            f"location = /app/ {{ {CHECKED} fastcgi_index index.php; {PHP} }}",
            {"root": "/srv/a", "scripts": "=/app/index.php"},
        ),
        (rf"location ~ \.bak$|^(\.(?!known).*|Tag)$ {{ return 404; }} {PROXY}", {"status": 404}),
        ("location / { return 200 'up on $host at $time_iso8601'; }", {"body": "up on a.example at "}),
    ],
)
def test_idiom_is_translated(body, settings):
    result = imported(body)
    assert not result.closes_routes, result.text
    assert has_table(result, **settings), result.text


@pytest.mark.parametrize(
    "rule",
    [
        r'if ($request_uri ~* "^(.*/)index\.php(/?)(.*)") { return 301 $1$3; }',
        'if ($request_uri ~ "^(.*)//+(.*)$") { return 301 $scheme://$host$1/$2; }',
        "if (!-d $request_filename) { rewrite ^/(.+)/$ /$1 permanent; }",
    ],
)
def test_redirect_to_a_shorter_spelling_is_only_listed(rule):
    result = imported(f"{rule} {PROXY}")
    assert not result.closes_routes, result.text
    assert "shorter form" in remarks(result, Severity.LOST)["if"]


@pytest.mark.parametrize(("index", "has_page_headers"), [("$uri/", True), ("$uri/index.html $uri/", False)])
def test_only_a_redirect_to_the_index_gives_a_directory_the_headers_of_its_page(index, has_page_headers):
    result = imported(f"location / {{ try_files $uri {index} =404; }} location ~ [.]html$ {{ expires 1d; }}")
    assert has_table(result, path="~/$", cache_control="max-age=86400") == has_page_headers


@pytest.mark.parametrize(
    "body",
    [
        f'if ($request_uri ~ "^/private/(.*)/(.*)") {{ return 302 /$1; }} {PROXY}',
        f'if ($request_uri ~ "(.*)index.php") {{ return 302 https://login.example/$1; }} {PROXY}',
        f'if ($request_uri ~ "(.*)index.php") {{ return 403 $1; }} {PROXY}',
        f'if ($request_uri ~ "^(.*/)(.*)[.]php") {{ return 302 $1; }} {PROXY}',
        f"if ($args !~ key=1) {{ rewrite ^/(.+)/$ /$1 permanent; }} {PROXY}",
        f"if ($ssl_protocol != TLSv1.3) {{ return 403; }} {PROXY}",
        "location ~ ^/api(.*)$ { proxy_pass http://backend.example$1; }",
        rf"location ~ \.php$|^/setup {{ try_files $uri =404; {PHP} }}",
        rf"location ~ \.bak$|^(/a(?!known).*|Tag)$ {{ return 404; }} {PROXY}",
        f"location = / {{ {CHECKED} {PHP} }}",
        f"location / {{ {CHECKED} fastcgi_index index.php; {PHP} }}",
        f"location = / {{ try_files $uri =404; fastcgi_index index.php; {PHP} }}",
        f"js_access a.check; {PROXY}",
        "location / { try_files /cache/$uri $uri =404; }",
    ],
)
def test_similar_rule_that_may_protect_is_closed(body):
    assert imported(body).closes_routes


@pytest.mark.parametrize(("query", "is_listed"), [("", True), ("?$args", False), ("$is_args$args", False)])
def test_query_that_nginx_drops_for_a_fallback_script_is_listed(query, is_listed):
    result = imported(f"location / {{ try_files $uri /index.php{query}; }} {SCRIPTS}")
    assert ("which nginx drops" in result.text) == is_listed


FRONT = f"location / {{ try_files $uri $uri/ /index.php?$args; }} location ~ ^/index[.]php(/|$) {{ {PHP} }}"
NO_SCRIPTS = r"location ~ \.php$ { return 404; }"


@pytest.mark.parametrize(
    ("rules", "is_listed"),
    [
        (NO_SCRIPTS, True),
        (r"location ~* ^.+\.php(/|$) { deny all; }", True),
        (rf"location ~ \.css$ {{ }} location ~ /\. {{ deny all; }} {NO_SCRIPTS}", True),
        (f"location ^~ /api/ {{ {APP} }} {NO_SCRIPTS}", True),
        ("", False),
        (r"location ~ ^/[a-z]*\.php$ { return 404; }", False),
        (r"location ~ \.php$ { return 302 /; }", False),
        (r"location ~ \.php$ { if ($request_method = POST) { return 403; } }", False),
        (f"location = /old/index.php {{ {APP} }} {NO_SCRIPTS}", False),
        (f"location ^~ /old/index {{ {APP} }} {NO_SCRIPTS}", False),
        (rf"location ~ ^/old/.*\.php$ {{ {PHP.replace('9000', '9001')} }} {NO_SCRIPTS}", False),
        (rf"location ~ ^/old/.*\.php$ {{ root /srv/b; {PHP} }} {NO_SCRIPTS}", False),
        (f"rewrite ^/old/.*php$ /new permanent; {NO_SCRIPTS}", False),
    ],
)
def test_index_scripts_are_listed_for_their_refusal_only_if_none_can_avoid_it(rules, is_listed):
    result = imported(f"index index.php; {FRONT} {rules}")
    assert not result.closes_routes, result.text
    assert has_table(result, scripts=r"~/index\.php$") == is_listed, result.text


def test_index_scripts_are_not_listed_behind_a_closed_route():
    result = imported(rf"index index.php; {FRONT} location ~ \.php$ {{ proxy_pass http://$arg_to; }}")
    assert result.closes_routes
    assert has_table(result, scripts="=/index.php"), result.text


@pytest.mark.parametrize(("query", "is_listed"), [("?$query_string", True), ("$is_args$args", False)])
def test_question_mark_before_an_empty_query_is_listed(query, is_listed):
    result = imported(f"location / {{ set $suffix {query}; proxy_pass http://127.0.0.1:8000/a$suffix; }}")
    assert ("no question mark" in result.text) == is_listed


@pytest.mark.parametrize(
    "body",
    [
        "location / { try_files _ @web; } location @web { SEARCH } location ~ [.]html$ { expires 1d; }",
        "location / { SEARCH if ($uri ~ [.]html$) { expires 1d; } }",
    ],
)
def test_other_caching_of_an_index_page_next_to_scripts_is_listed(body):
    search = "try_files $uri $uri/ /index.php?$args;"
    result = imported(f"index index.php index.html; {SCRIPTS} {body.replace('SEARCH', search)}")
    assert "gets its page without these headers" in result.text


def test_index_script_that_a_named_location_does_not_run_is_listed():
    named = "location @web { try_files $uri $uri/ /index.php?$args; }"
    result = imported(f"index index.php; location / {{ try_files /nonexistent @web; }} {named} {SCRIPTS}")
    assert "its own index.php" in remarks(result, Severity.CHANGED)["location"]


@pytest.mark.parametrize(("host", "is_listed"), [("$server_name", True), ("$host", False)])
def test_redirect_to_a_wildcard_name_is_listed(host, is_listed):
    plain = f"server {{ listen 80; server_name *.a.example; return 301 https://{host}$request_uri; }}"
    certificate = "ssl_certificate /a.pem; ssl_certificate_key /a.pem;"
    secure = f"server {{ listen 443 ssl; server_name *.a.example; {certificate} {PROXY} }}"
    result = import_config(parse_config(plain + secure, "/nowhere/nginx.conf"))
    assert ("not to its wildcard" in result.text) == is_listed
