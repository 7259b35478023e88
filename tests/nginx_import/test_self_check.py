"""The importer checks its own result: it finds planted faults, and leaves correct translations alone."""

import tomllib

import pytest

from lb.config.load import read_and_validate
from lb.nginx_import.checking import repairs
from lb.nginx_import.importer import import_config
from lb.nginx_import.semantics.report import Severity
from lb.nginx_import.syntax.parser import parse_config
from lb.nginx_import.translation import routes
from lb.nginx_import.translation.drafts import Handling
from lb.nginx_import.translation.sites import translate_config

APP = "proxy_pass http://127.0.0.1:8000;"
PHP = "include fastcgi.conf; fastcgi_pass 127.0.0.1:9000;"
LOGIN = "auth_basic staff; auth_basic_user_file /etc/users;"
BYSTANDER = f"server {{ server_name other.example; location / {{ {APP} }} }}"
planted = pytest.mark.pure_only("it patches the translation")


def imported(rules, outside=BYSTANDER):
    text = f"server {{ server_name a.example; root /srv/a;\n{rules}\n}} {outside}"
    return import_config(parse_config(text, "/nowhere/nginx.conf"))


def closed_remarks(result):
    return [each for each in result.remarks if each.severity is Severity.CLOSED]


def closed_hosts(result):
    sites = tomllib.loads(result.text)["site"].values()
    return [each["host"] for each in sites if each.get("respond", {}).get("status") == 503]


def plant(monkeypatch, fault):
    """Apply `fault` to the site of a.example in every translation."""

    def translate(*args, **options):
        draft = translate_config(*args, **options)
        fault(next(each for each in draft.sites if "a.example" in each.hosts))
        return draft

    monkeypatch.setattr(repairs, "translate_config", translate)


def lose_refusals(site):
    site.routes = [each for each in site.routes if not each.handling.refuses]


def lose_plugin(name):
    def lose(site):
        for handling in (each.handling for each in site.routes):
            handling.guards = [each for each in handling.guards if each["use"] != name]
            handling.filters = [each for each in handling.filters if each["use"] != name]

    return lose


def answer_instead_of_refusing(site):
    for route in site.routes:
        if route.handling.refuses:
            route.handling = Handling({"respond": {"status": 200, "body": "secret"}})


PROXY = f"location / {{ {APP} }}"
OFFICE = "allow 10.0.0.0/8; deny all;"
FAULTS = [
    (f"{PROXY} location /private/ {{ deny all; }}", lose_refusals),
    (f"{PROXY} location /private/ {{ deny all; }}", answer_instead_of_refusing),
    (f"{PROXY} location /files/ {{ internal; {APP} }}", lose_refusals),
    (f"{PROXY} location /lua/ {{ access_by_lua_file a.lua; {APP} }}", lose_refusals),
    (r"location ~ \.sql$ { return 404; }", lose_refusals),
    (rf"location ~ ^/cron\.php {{ deny all; }} location ~ \.php$ {{ {PHP} }}", lose_refusals),
    (rf'if ($uri ~* "\.sql$") {{ return 403; }} {PROXY}', lose_refusals),
    (f"if ($arg_debug) {{ return 403; }} {PROXY}", lose_refusals),
    (f"if ($request_method = DELETE) {{ return 405; }} {PROXY}", lose_refusals),
    (f"if ($http_user_agent ~* badbot) {{ return 403; }} {PROXY}", lose_plugin("header_filter")),
    (f"location / {{ {APP} limit_except GET {{ {OFFICE} }} }}", lose_plugin("ip_filter")),
    (f"location / {{ {APP} deny 203.0.113.0/24; }}", lose_plugin("ip_filter")),
    (f"location / {{ {APP} {OFFICE} {LOGIN} }}", lose_plugin("ip_filter")),
    (f"location / {{ {APP} {OFFICE} {LOGIN} satisfy any; }}", lose_plugin("basic_auth")),
    (f"location / {{ {APP} auth_request /auth; }} location = /auth {{ {APP} }}", lose_plugin("forward_auth")),
]


@planted
@pytest.mark.parametrize(("rules", "fault"), FAULTS)
def test_only_a_site_that_loses_a_refusal_is_closed(monkeypatch, rules, fault):
    assert closed_hosts(imported(rules)) == []
    plant(monkeypatch, fault)

    result = imported(rules)

    assert closed_hosts(result) == ["a.example"]
    (remark,) = closed_remarks(result)
    assert remark.directive.line == 2
    assert "would serve requests that this rule refuses" in remark.reason


@planted
@pytest.mark.parametrize("rules", [r"location ~ /\. { deny all; }", r"location ~ \.php$ { deny all; }"])
def test_a_file_that_is_never_served_needs_no_refusal(monkeypatch, rules):
    plant(monkeypatch, lose_refusals)

    assert closed_remarks(imported(rules)) == []


@planted
def test_a_prefix_that_outranks_a_refusal_is_repaired(monkeypatch):
    path_of = routes._path_of
    monkeypatch.setattr(
        routes, "_path_of", lambda section, rules, exact, _: path_of(section, rules, exact, [])
    )

    result = imported(rf'if ($uri ~* "\.sql$") {{ return 403; }} {PROXY} location /media/ {{ }}')

    assert closed_remarks(result) == []
    assert '"~^/media/"' in result.text


def test_a_pattern_that_the_loader_refuses_only_closes_its_site():
    result = imported(rf'if ($cookie_role ~ "guest\z") {{ return 403; }} {PROXY}')

    assert closed_hosts(result) == ["a.example"]


def test_the_loader_finds_no_lost_refusal_in_the_result(tmp_path):
    result = imported(rf"{PROXY} location ^~ /static/ {{ }} location ~ \.sql$ {{ deny all; }}")
    (tmp_path / "lb.toml").write_text(result.text)

    assert closed_remarks(result) == []
    assert not read_and_validate(str(tmp_path / "lb.toml"), {}).warnings


@planted
@pytest.mark.parametrize("fault", [lambda site: site.hosts.pop(), lambda site: site.listeners.pop()])
def test_a_name_without_a_site_is_reported_as_closed(monkeypatch, fault):
    rules = f"server_name b.example; listen 80; listen 8080; {PROXY}"
    assert closed_remarks(imported(rules)) == []
    plant(monkeypatch, fault)

    (remark,) = closed_remarks(imported(rules))

    assert "have no site on port" in remark.reason


@pytest.mark.parametrize(
    "rules",
    [
        f"location /a/ {{ deny all; }} location = /a/sample {{ {APP} }}",
        f"location /a/ {{ rewrite ^ /b/ last; deny all; }} location /b/ {{ {APP} }}",
        f"deny all; location / {{ allow all; {APP} }}",
        f"{LOGIN} location / {{ auth_basic off; {APP} }}",
        f"location / {{ satisfy any; allow all; {LOGIN} {APP} }}",
        f"location / {{ allow 203.0.113.255; deny 203.0.113.0/24; {APP} }}",
        f"{OFFICE} location /ping {{ return 200 ok; }}",
        f"error_page 418 = @app; location / {{ return 418; }} location @app {{ {APP} }}",
    ],
)
def test_an_exception_to_a_refusal_closes_nothing(rules):
    assert closed_remarks(imported(rules)) == []
