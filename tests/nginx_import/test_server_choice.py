"""Which server gets a request: ports, address families, host names, and the client's address."""

import tomllib

import pytest

from lb.nginx_import.importer import import_config
from lb.nginx_import.semantics.report import Severity
from lb.nginx_import.syntax.parser import parse_config

APP = "proxy_pass http://127.0.0.1:8000; proxy_redirect off;"
TLS = "ssl_certificate a.pem; ssl_certificate_key a.key;"


def imported(text):
    result = import_config(parse_config(text, "/nowhere/nginx.conf"))
    return tomllib.loads(result.text), result


def as_list(value):
    return value if isinstance(value, list) else [value]


def server(listen, names, body):
    listens = "".join(f"listen {each};" for each in as_list(listen))
    return f"server {{ {listens} server_name {names}; {TLS} {body} }}\n"


def site_for(config, host, address):
    """Choose as Accord does: the best name among all sites, and only then the listener."""
    listener = next(name for name, each in config["listener"].items() if each["address"] == address)
    for name in (host, "*." + host.partition(".")[2], "*"):
        if owners := [each for each in config["site"].values() if name in as_list(each["host"])]:
            return next((x for x in owners if listener in as_list(x.get("listener", listener))), None)
    return None


def body_for(config, host, address):
    site = site_for(config, host, address)
    return site and site["respond"]["body"]


@pytest.mark.parametrize(
    ("listens", "addresses"),
    [
        (["8080"], ["0.0.0.0:8080"]),
        (["*:8080"], ["0.0.0.0:8080"]),
        (["[::]:8080"], ["[::]:8080"]),
        (["[::]:8080 ipv6only=off"], [":8080"]),
        (["8080", "[::]:8080"], [":8080"]),
        (["[::0]:8080 ipv6only=on", "0.0.0.0:8080"], [":8080"]),
        (["8080", "[::]:8080 ssl"], ["0.0.0.0:8080", "[::]:8080"]),
        (["localhost:8080", "[::1]:8080"], ["127.0.0.1:8080", "[::1]:8080"]),
        ([], ["0.0.0.0:80"]),
    ],
)
def test_a_listener_has_the_address_families_of_its_listen(listens, addresses):
    config, _ = imported(server(listens, "a.example", "return 200 a;"))
    assert [each["address"] for each in config["listener"].values()] == addresses


def test_a_server_for_ipv4_stays_off_the_ipv6_port_of_another():
    config, _ = imported(
        server(["80 default_server", "[::]:80 default_server"], "_", "return 200 public;")
        + server("80", "staff.example", "return 200 staff;")
    )
    assert [body_for(config, "staff.example", x) for x in ("0.0.0.0:80", "[::]:80")] == ["staff", "public"]


@pytest.mark.parametrize(
    ("first", "second", "host", "bodies"),
    [
        (("81 default_server", "_"), ("82", "a.example"), "a.example", ["one", "two"]),
        (("81 default_server", "_"), ("82 ssl", "*.a.example"), "x.a.example", ["one", "two"]),
        (("81", "_"), ("82", "a.example"), "a.example", ["one", "two"]),
        (("81", "*.a.example"), ("82", "x.a.example"), "x.a.example", ["one", "two"]),
        (("81", "a.example"), ("82 ssl default_server", "a.example"), "a.example", ["one", "two"]),
        (("81 default_server", "a.example"), ("82 ssl", "a.example"), "a.example", ["one", "two"]),
        (("81 default_server", "x.a.example"), ("82", "*.a.example"), "x.a.example", ["one", "two"]),
        (("81 default_server", "a.example"), ("82 default_server", "b.example"), "a.example", ["one", "two"]),
        (("81", "b.example"), ("82", "a.example"), "a.example", [None, "two"]),
    ],
)
def test_a_name_reaches_its_server_on_each_port(first, second, host, bodies):
    config, _ = imported(server(*first, "return 200 one;") + server(*second, "return 200 two;"))
    assert [body_for(config, host, f"0.0.0.0:{port}") for port in (81, 82)] == bodies


@pytest.mark.parametrize(("listen", "name"), [("80 default_server", "_"), ("80", "b.example")])
def test_a_general_redirect_to_https_also_serves_the_names_of_other_ports(listen, name):
    config, _ = imported(
        server(listen, name, "return 301 https://$host$request_uri;")
        + server("443 ssl", "a.example", f"location / {{ {APP} }}")
    )
    site = site_for(config, "a.example", "0.0.0.0:80")
    assert site["plugins"] == {"use": "redirect", "https": True, "status": 301}


@pytest.mark.parametrize(("listen", "hosts"), [("80", ["*"]), ("443 ssl", ["a.example", "*"])])
def test_a_default_server_keeps_its_name_for_its_certificate(listen, hosts):
    config, _ = imported(server(f"{listen} default_server", "a.example", "return 200 a;"))
    assert [each["host"] for each in config["site"].values()] == hosts


def test_no_certificate_is_ordered_for_a_name_whose_handshakes_are_refused():
    config, _ = imported(
        "server { listen 443 ssl default_server; ssl_reject_handshake on; }"
        + server("80", "a.example", "return 200 a;")
    )
    assert site_for(config, "a.example", "0.0.0.0:443") is None


TRUST = "set_real_ip_from 10.0.0.0/8;"
CHAIN = f"{TRUST} real_ip_header X-Forwarded-For;"


@pytest.mark.parametrize(
    ("listen", "of_server", "of_location", "reason"),
    [
        ("80", "", "", ""),
        ("80", TRUST, "", ""),
        ("80", TRUST, TRUST, ""),
        ("80", f"{CHAIN} real_ip_recursive on;", "", ""),
        ("80", f"{TRUST} real_ip_header proxy_protocol;", "", ""),
        ("80", CHAIN, "", "could forge"),
        ("80", f"{CHAIN} real_ip_recursive off;", "", "could forge"),
        ("80", f"{CHAIN} real_ip_recursive on;", "real_ip_recursive off;", "could forge"),
        ("80 proxy_protocol", f"{TRUST} real_ip_header proxy_protocol;", "", "could forge"),
        ("80 proxy_protocol", TRUST, "", "PROXY header"),
        ("80", "", TRUST, "its location trusts other"),
        ("80", TRUST, "real_ip_header CF-Connecting-IP;", "its location trusts other"),
    ],
)
@pytest.mark.parametrize("rule", ["allow 192.0.2.0/24; deny all;", "deny 192.0.2.7;", ""])
def test_address_rules_are_closed_if_they_would_judge_another_address(
    listen, of_server, of_location, reason, rule
):
    body = f"{of_server} location / {{ {APP} }} location /staff/ {{ {of_location} {rule} {APP} }}"
    config, result = imported(server(f"{listen} default_server", "_", body))
    listed = {each.severity for each in result.remarks if reason and reason in each.reason}
    assert result.closes_routes == (Severity.CLOSED in listed) == bool(reason and rule)
    assert bool(listed) == bool(reason)
    assert "respond" not in config["site"]["default"]


def test_no_header_is_trusted_on_a_port_without_the_proxy_protocol_that_real_ip_expects():
    config, _ = imported(server("80", "_", f"{TRUST} real_ip_header proxy_protocol; return 200 a;"))
    assert config["listener"]["http"] == {"address": "0.0.0.0:80"}


def test_only_the_server_that_trusts_a_proxy_is_closed_if_servers_disagree():
    rules = f"location / {{ allow 192.0.2.0/24; deny all; {APP} }}"
    config, _ = imported(server("80", "a.example", TRUST + rules) + server("80", "b.example", rules))
    assert ["respond" in each for each in config["site"].values()] == [True, False]


@pytest.mark.parametrize(
    ("parameter", "is_closed"),
    [
        ("HTTP_X_REAL_IP $remote_addr", False),
        ("HTTP_X_FORWARDED_FOR $proxy_add_x_forwarded_for", False),
        ("HTTP_X_FORWARDED_PROTO $scheme", False),
        ("HTTP_X_CLIENT $remote_addr", True),
    ],
)
def test_a_script_needs_no_parameter_for_the_forwarding_headers(parameter, is_closed):
    php = f"include fastcgi.conf; fastcgi_param {parameter}; fastcgi_pass 127.0.0.1:9000;"
    _, result = imported(server("80", "_", f"root /srv; location ~ \\.php$ {{ {php} }}"))
    assert result.closes_routes == is_closed


@pytest.mark.parametrize(
    ("names", "bodies"),
    [
        (["a.example", ".a.example"], ["0", "default"]),
        (["*.a.example", ".a.example", "a.example"], ["default", "0"]),
        ([".a.example", "a.example *.a.example"], ["0", "0"]),
    ],
)
def test_a_name_with_a_leading_dot_is_ignored_as_a_whole_in_a_conflict(names, bodies):
    text = "".join(server("80", each, f"return 200 {index};") for index, each in enumerate(names))
    config, _ = imported(text + server("80 default_server", "_", "return 200 default;"))
    assert [body_for(config, each, "0.0.0.0:80") for each in ("a.example", "x.a.example")] == bodies


@pytest.mark.parametrize("listen", ["80", "443 ssl"])
@pytest.mark.parametrize("names", [["x.*"], ["x.*", "~^y"]])
@pytest.mark.parametrize("other", ["", server("8080", "a.example", "return 200 a;")])
def test_a_port_whose_names_are_all_patterns_gets_a_closed_site(listen, names, other):
    config, result = imported("".join(server(listen, x, f"location / {{ {APP} }}") for x in names) + other)
    assert site_for(config, "x.example", f"0.0.0.0:{listen.split()[0]}")["respond"]["status"] == 503
    assert [each.directive.name for each in result.remarks if each.severity is Severity.CLOSED] == [
        "server_name"
    ] * len(names)
    assert not other or body_for(config, "a.example", "0.0.0.0:8080") == "a"


@pytest.mark.parametrize("name", ["_a.example", "[::1]", "10.0.0.1"])
def test_an_unusual_name_keeps_its_server(name):
    text = server("80", name, "return 200 own;") + server("80 default_server", "_", "return 200 default;")
    assert body_for(imported(text)[0], name, "0.0.0.0:80") == "own"


@pytest.mark.parametrize(
    "name", ["b.example.", "b.example,", "b.example:80", "b..example", "b-.example", "v1.1"]
)
def test_a_malformed_name_is_listed_and_leaves_the_others_alone(name):
    text = server("80", f"{name} a.example", "return 200 own;")
    config, result = imported(text + server("80 default_server", "_", "return 403 default;"))
    assert [each["host"] for each in config["site"].values()] == ["a.example", "*"]
    assert [x.directive.name for x in result.remarks if x.severity is Severity.LOST] == ["server_name"]
