"""The sample requests that an nginx config gives."""

import pytest

from lb.nginx_import.samples import NAMES_PER_SERVER_MAX, SAMPLES_MAX, sample_urls
from lb.nginx_import.syntax.parser import parse_config


def samples(text):
    return sample_urls(parse_config(text, "a.conf"))


def describe(sample):
    headers = "".join(f" {name}: {value}" for name, value in sample.headers)
    return f"{'refused ' * sample.is_refused}{sample.method} {sample.target}{headers}".replace("GET ", "")


def test_samples_reach_every_location():
    urls = samples(r"""server {
        listen 8443 ssl; server_name a.test;
        location = /up { }
        location /docs/ { location ~ \.(pdf|zip)$ { deny all; } }
        location ~ ^/item/\d+$ { }
        location ~ /\. { deny all; }
        location ^~ /open/ { }
        location @named { }
    }""")
    assert {(each.scheme, each.host, each.port) for each in urls} == {("https", "a.test", 8443)}
    assert list(map(describe, urls)) == [
        *("/", "/up", "/docs/", "/docs/sample", "refused /docs/sample.pdf", "refused /docs/sample.zip"),
        *("/item/1", "refused /.sample", "/open/", "/open/sample", "refused /docs/.sample"),
    ]


@pytest.mark.parametrize(
    ("rules", "is_refused"),
    [
        ("return 403;", True),
        ("return 444;", True),
        ("return 301 /b;", False),
        ("internal;", True),
        ("allow 10.0.0.0/8; deny all;", True),
        ("auth_basic staff;", True),
        ("auth_basic off;", False),
        ("auth_request /check;", True),
        ("root /srv;", False),
    ],
)
def test_sample_knows_whether_its_rule_refuses(rules, is_refused):
    assert samples(f"server {{ location = /a {{ {rules} }} }}")[1].is_refused == is_refused


@pytest.mark.parametrize(
    ("condition", "expected"),
    [
        (r'$uri ~* "\.sql$"', ["refused /sample.sql"]),
        ("$uri = /a.b", ["refused /a.b"]),
        ("$uri !~ ^/api/", ["/api/", "refused /sample"]),
        (r"$request_uri ~ ^/a\?b=%2F", ["refused /a?b=%2F"]),
        ("$args ~ author=\\d", ["refused /sample?author=1"]),
        ("$arg_debug", ["refused /sample?debug=sample"]),
        ("$http_user_agent ~* (ab|cd)", [f"refused /sample user-agent: {each}" for each in ("ab", "cd")]),
        ("$http_x_key != open", ["/sample x-key: open", "refused /sample"]),
        ("$cookie_role = guest", ["refused /sample cookie: role=guest"]),
        ("$request_method = DELETE", ["refused DELETE /sample"]),
        (
            "$request_method !~ ^(GET|POST|HEAD)$",
            ["/sample", "POST /sample", "HEAD /sample", "refused PUT /sample"],
        ),
        ("$is_bot", ["refused /sample user-agent: spider", "/sample user-agent: friend", "/sample"]),
        ("-f /srv/closed", ["refused /sample"]),
        ("$remote_addr = 10.0.0.1", []),
        ("nonsense", []),
    ],
)
def test_samples_meet_the_condition_of_an_if(condition, expected):
    urls = samples(f"""
        map $http_user_agent $is_bot {{ default 0; ~*spider 1; ~friend 0; }}
        server {{ if ({condition}) {{ return 403; }} }}
    """)
    assert list(map(describe, urls[1:])) == expected


def test_refusal_of_a_server_is_tried_in_each_prefix_location():
    urls = samples(r"""server {
        if ($uri ~ \.sql$) { return 403; }
        location ^~ /media/ { limit_except GET { deny all; } }
    }""")
    assert [describe(each) for each in urls if each.is_refused] == [
        *("refused /sample.sql", "refused POST /media/sample", "refused /media/sample.sql")
    ]


def test_every_name_is_tried_on_every_port():
    urls = samples(r"""
        server { listen 80 default_server; return 301 https://$host$request_uri; }
        server { listen 443; server_name .a.test; if ($host = old.a.test) { return 410; } }
        server { listen 443 ssl; server_name b.* ~^c\d\.test$; }
    """)
    names = {"a.test", "sample.a.test", "b.sample", "c1.test"}
    assert {each.host for each in urls if each.port == 80} == {*names, "localhost"}
    assert {each.host for each in urls if each.port == 443} == {*names, "old.a.test"}
    assert {(each.scheme, each.port) for each in urls} == {("http", 80), ("https", 443)}


@pytest.mark.parametrize(("flag", "stray"), [("", {"b.test"}), ("default_server", set())])
def test_name_is_stray_unless_a_server_is_meant_for_it(flag, stray):
    urls = samples(f"""
        server {{ listen 80 {flag}; server_name *.a.test; }}
        server {{ listen 81 default_server; server_name b.test c.a.test; }}
    """)
    assert {each.host for each in urls if each.is_stray} == stray


def test_samples_do_not_multiply():
    names = " ".join(f"n{each}.test" for each in range(100))
    locations = "".join(f"location = /{each} {{ }}" for each in range(100))
    assert len(samples(f"server {{ server_name {names}; {locations} }}")) == 100 + 100 * NAMES_PER_SERVER_MAX
    servers = "".join(f"server {{ listen {1000 + each}; server_name n{each}.test; }}" for each in range(300))
    urls = samples(servers)
    assert len(urls) == SAMPLES_MAX
    assert {(f"n{each}.test", 1000 + each) for each in range(300)} <= {(x.host, x.port) for x in urls}
