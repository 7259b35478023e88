"""Which location gets a request, and where the rules of a server are written."""

import tomllib

import pytest

from lb.nginx_import.importer import import_config
from lb.nginx_import.syntax.parser import parse_config

APP = "proxy_pass http://127.0.0.1:8000;"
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
