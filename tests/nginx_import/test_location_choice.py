"""Which location gets a request, and where the rules of a server are written."""

import tomllib

import pytest

from lb.nginx_import.importer import import_config
from lb.nginx_import.syntax.parser import parse_config

APP = "proxy_pass http://127.0.0.1:8000; proxy_redirect off;"
BLOCKED = "map $http_user_agent $blocked { ~BadBot 1; }"


def site_of(body, outside=""):
    text = f"{outside} server {{ server_name a.example; root /srv/a; {body} }}"
    result = import_config(parse_config(text, "/nowhere/nginx.conf"))
    return tomllib.loads(result.text)["site"]["a_example"], result


def as_list(value):
    return value if isinstance(value, list) else [value]


def paths_of(site, key):
    return [path for each in site.get("route", {}).values() if key in each for path in as_list(each["path"])]


@pytest.mark.parametrize(
    ("of_server", "of_location", "is_prefix"),
    [
        ("", "", True),
        ('if ($uri ~ "^/other/") { return 404; }', "", True),
        ('if ($uri ~* "[.]sql$") { return 404; }', "", False),
        ('if ($uri ~ "^/(media|old)$") { return 404; }', "", False),
        ("rewrite ^/media/old/(.*) /new/$1 last;", "", False),
        ("", 'if ($uri ~ "^/media/private/") { return 404; }', False),
        ("", 'if ($uri ~ "[.]sql$") { return 404; }', False),
        ("", "rewrite ^/media/paid/(.*)$ /check/$1 last;", False),
    ],
)
def test_a_prefix_does_not_outrank_a_rule_for_some_of_its_paths(of_server, of_location, is_prefix):
    site, result = site_of(f"{of_server} location / {{ {APP} }} location /media/ {{ {of_location} }}")
    assert paths_of(site, "files") == ["/media/" if is_prefix else "~^/media/"]
    assert not result.closes_routes


@pytest.mark.parametrize(
    ("location", "is_refused"),
    [("/x", True), ("^~ /x", False), ("= /x", False), ("~ ^/x", False)],
)
def test_a_predicate_location_outranks_only_plain_prefixes(location, is_refused):
    body = f"location / {{ {APP} }} location {location} {{ {APP} }} location $blocked {{ deny all; }}"
    site, result = site_of(body, BLOCKED)
    refused = paths_of(site, "header")
    assert "/" in refused
    assert ("~^/x" in refused) == is_refused
    assert not result.closes_routes


@pytest.mark.parametrize(
    "location",
    [
        "location $unknown { deny all; }",
        "location /x/ { location $blocked { deny all; } }",
        "location $blocked { location /x/ { deny all; } }",
        'location "" { deny all; }',
    ],
)
def test_a_location_that_cannot_be_ranked_closes_its_server(location):
    site, _ = site_of(f"location / {{ {APP} }} {location}", BLOCKED)
    assert site["respond"]["status"] == 503


CRAWLERS = 'if ($http_user_agent ~* "a|b") { return 403; }'
NAMELESS = 'if ($http_user_agent = "") { return 403; }'
AGENTS = 'map $http_user_agent $bad { default 0; "" 1; ~*a 1; ~b 1; ~c 0; }'
OWN_HEADERS = f"location /x {{ proxy_set_header X-Prefix /x; {APP} }}"


@pytest.mark.parametrize(
    ("rules", "filters"),
    [
        (CRAWLERS + NAMELESS, [{"deny": {"user-agent": ["~(?i)a|b", ""]}}]),
        ("if ($http_x_mode = old) { return 444; }", [{"deny": {"x-mode": "=old"}, "status": 444}]),
        ('if ($http_referer ~ "^-?$") { return 403; }', [{"deny": {"referer": "~^-?$"}}]),
        ("if ($bad) { return 403; }", [{"deny": {"user-agent": ["", "~(?i:a)|(?:b)"]}}]),
        ("if ($bad = 1) { return 403; }", [{"deny": {"user-agent": ["", "~(?i:a)|(?:b)"]}}]),
        (
            NAMELESS.replace("403", "400 nameless") + CRAWLERS,
            [{"deny": {"user-agent": ""}, "status": 400}, {"deny": {"user-agent": "~(?i)a|b"}}],
        ),
        (
            "".join(f"if ($http_x_{n} = a) {{ return 403; }}" for n in range(9)),
            [{"deny": {f"x-{n}": "=a" for n in range(9)}}],
        ),
    ],
)
def test_a_server_refuses_by_header_once_for_all_routes(rules, filters):
    site, result = site_of(f"{rules} location / {{ {APP} }} {OWN_HEADERS}", AGENTS)
    assert as_list(site["plugins"]) == [{"use": "header_filter", **each} for each in filters]
    assert [set(each) & {"skip", "header"} for each in site["route"].values()] == [set()]
    assert result.text.count('use = "header_filter"') == len(filters)
    assert not result.closes_routes


def test_a_location_refuses_by_header_only_its_own_requests():
    site, result = site_of(f"location / {{ {APP} }} location /x {{ {CRAWLERS} {NAMELESS} {APP} }}")
    assert "plugins" not in site
    assert site["route"]["x"]["plugins"]["deny"] == {"user-agent": ["~(?i)a|b", ""]}
    assert not result.closes_routes


@pytest.mark.parametrize(
    "rule",
    [
        "if ($http_x_key != a) { return 403; }",
        "if ($http_x_key = a) { return 403 sorry; }",
        "if ($http_x_key = a) { return 302 /b; }",
        "if ($bad = 0) { return 403; }",
        "if ($mixed) { return 403; }",
        "location ~ [.]html$ { if ($http_x_key = a) { return 403; } }",
    ],
)
def test_other_conditions_on_headers_remain_routes(rule):
    maps = "map $http_x_key $bad { default 0; a 1; } map $http_x_key $mixed { ~^ab 0; ~^a 1; }"
    _, result = site_of(f"{rule} location / {{ {APP} }}", maps)
    assert "header_filter" not in result.text
    assert "header = { x-key" in result.text or result.closes_routes


def test_a_plain_site_that_refuses_crawlers_does_not_join_the_https_site():
    secure = f"server {{ listen 443 ssl; server_name a.example; location / {{ {APP} }} }}"
    _, result = site_of(f"{CRAWLERS} return 301 https://$host$request_uri;", secure)
    assert "header_filter" in result.text


@pytest.mark.parametrize("rows", [2, 9])
@pytest.mark.parametrize("home", [APP, f"add_header X-Home yes; {APP}", "js_content home;"])
def test_a_table_of_redirects_is_written_once(rows, home):
    table = "".join(f"/old{n} /new{n};" for n in range(rows))
    locations = f"location / {{ {home} }} {OWN_HEADERS} location /y/ {{ add_header X-Y yes; gzip on; }}"
    _, result = site_of(f"if ($to) {{ return 301 $to; }} {locations}", f"map $uri $to {{ {table} }}")
    assert result.text.count("/new1") == 1


@pytest.mark.parametrize(
    ("location", "uri", "path"),
    [
        ("/api", "", "/api/session"),
        ("/api/", "/v1/", "/v1/session"),
        ("= /api/session", "/check", "/check"),
        ("~ ^/api", "", "/api/session"),
    ],
)
def test_the_path_of_an_auth_request_finds_its_location_like_any_other(location, uri, path):
    check = f"location {location} {{ proxy_pass http://127.0.0.1:8001{uri}; }}"
    site, result = site_of(f"{check} location /videos {{ auth_request /api/session; {APP} }}")
    assert [x["path"] for x in as_list(site["route"]["videos"]["plugins"]) if "path" in x] == [path]
    assert not result.closes_routes


def test_an_auth_request_that_the_server_rewrites_is_closed():
    locations = f"location / {{ {APP} }} location /videos {{ auth_request /session; {APP} }}"
    site, _ = site_of(f"rewrite ^/session$ /check; {locations}")
    assert site["route"]["videos"]["respond"]["status"] == 503


def test_a_route_with_request_headers_of_its_own_keeps_the_response_headers_of_the_site():
    site, _ = site_of(f"add_header X-All yes always; {CRAWLERS} location / {{ {APP} }} {OWN_HEADERS}")
    route = site["route"]["x"]
    assert "skip" not in route
    assert {"use": "headers", "request": {"set": {"X-Prefix": "/x"}}} in as_list(route["plugins"])


DUMPS = 'if ($uri ~* "[.]sql$") { return 403; }'


@pytest.mark.parametrize(
    ("rules", "deny"),
    [
        (DUMPS, "~(?i)[.]sql$"),
        (f"{DUMPS} if ($uri = /secret) {{ return 403; }}", ["=/secret", "~(?i)[.]sql$"]),
        (f"{DUMPS} location = /a.sql {{ {APP} }}", "~(?i)[.]sql$"),
        (DUMPS.replace("403", "404"), None),
        (DUMPS.replace("403", "403 private"), None),
        (f'if ($uri ~ "^/public/") {{ return 204; }} {DUMPS}', None),
        (f"{DUMPS.replace('~*', '~')} location = /a.SQL {{ {APP} }}", None),
        (f'if ($uri ~ "^/old/") {{ return 403; }} location /old/x {{ {APP} }}', None),
    ],
)
def test_a_server_refuses_paths_with_deny_unless_they_have_exceptions(rules, deny):
    site, result = site_of(f"{rules} location / {{ {APP} }} location /media/ {{ }}")
    refusals = [x for x in site["route"].values() if x.get("respond", {}).get("status") in (403, 404)]
    assert (site.get("deny"), bool(refusals)) == (deny, deny is None)
    assert not result.closes_routes
