"""Sites behind proxies and forwarded ports, and sites whose certificates overlap."""

import socket
import ssl
from collections.abc import Iterator
from typing import NamedTuple

import pytest
import trustme

from harness.daemons.daemon import WAIT_TIMEOUT_S, Daemon, ask, free_ports, until

CONFIG = """
[listener]
direct.address = "127.0.0.1:{port}"
proxied = { address = "127.0.0.1:PROXIED", trusted_proxies = "127.0.0.1" }
foreign = { address = "127.0.0.1:FOREIGN", trusted_proxies = "10.0.0.1" }
secure = { address = "127.0.0.1:SECURE", tls = true }

[site.shop]
host = "shop.a.test"
redirect_from = "www.a.test"
tls = { cert = "first.pem", key = "first.key" }
files = "www"
deny = "/secret.html"
route.staff = { path = "/staff/", plugins = { use = "ip_filter", allow = "10.0.0.0/8" } }

[site]
plain = { host = "plain.test", redirect_from = "www.plain.test", tls = false }
legacy = { host = "legacy.a.test", tls = { cert = "legacy.pem", key = "legacy.key" } }
origin = { host = "origin.a.test", tls = { cert = "second.pem", key = "second.key" } }
moved = { host = "moved.localhost" }
"""
CERTIFICATES = {
    "first": ["*.a.test"],
    "second": ["*.a.test"],
    "legacy": ["legacy.a.test", "shop.a.test", "moved.localhost"],
}


class Instance(NamedTuple):
    daemon: Daemon
    ports: dict[str, int]
    certificates: dict[str, str]


@pytest.fixture(scope="module")
def instance(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Instance]:
    directory, text = tmp_path_factory.mktemp("addresses"), CONFIG
    ports = dict(zip(("proxied", "foreign", "secure"), free_ports(3), strict=True))
    for name, port in ports.items():
        text = text.replace(name.upper(), str(port))
    daemon, ca, certificates = Daemon(directory, text, workers=1), trustme.CA(), {}
    for name, hosts in CERTIFICATES.items():
        pair = ca.issue_cert(*hosts)
        pair.cert_chain_pems[0].write_to_path(directory / f"{name}.pem")
        pair.private_key_pem.write_to_path(directory / f"{name}.key")
        certificates[name] = pair.cert_chain_pems[0].bytes().decode()
    (directory / "www").mkdir()
    for name in ("index.html", "secret.html"):
        (directory / "www" / name).write_text(name)
    try:
        daemon.start()
        until(lambda: daemon.ask("/").status == 404, daemon.log)
        certificates["own"] = (daemon.data_dir / "self-signed/moved.localhost.pem").read_text()
        yield Instance(daemon, ports | {"direct": daemon.port}, certificates)
    finally:
        daemon.end()


@pytest.mark.parametrize(
    ("listener", "scheme", "url", "expected"),
    [
        ("proxied", "https", "shop.a.test/", 200),
        ("proxied", "https", "shop.a.test/secret.html", 403),
        ("proxied", "https", "shop.a.test/secret", 404),
        ("proxied", "https", "shop.a.test/staff/", 403),
        ("proxied", "https", "www.a.test/a?b", "https://shop.a.test/a?b"),
        ("proxied", "http", "shop.a.test/", "https://shop.a.test/"),
        ("proxied", "http", "shop.a.test/staff/", "https://shop.a.test/staff/"),
        ("proxied", "http", "www.a.test/", "https://www.a.test/"),
        ("proxied", "", "shop.a.test:8080/", "https://shop.a.test:SECURE/"),
        ("foreign", "https", "shop.a.test/", "https://shop.a.test/"),
        ("direct", "https", "shop.a.test/", "https://shop.a.test/"),
        ("direct", "", "shop.a.test:8080/", "https://shop.a.test:SECURE/"),
        ("direct", "", "www.plain.test:8080/a", "http://plain.test:8080/a"),
        ("direct", "", "www.plain.test/a", "http://plain.test/a"),
    ],
)
def test_redirects_follow_the_scheme_and_port_that_the_client_used(
    instance: Instance, listener: str, scheme: str, url: str, expected: int | str
) -> None:
    host, _, path = url.partition("/")
    fields = {"Host": host} | ({"X-Forwarded-Proto": scheme} if scheme else {})

    response = ask(instance.ports[listener], f"/{path}", fields=fields)

    if isinstance(expected, int):
        assert response.status == expected
    else:
        assert response.headers["location"] == expected.replace("SECURE", str(instance.ports["secure"]))


def test_a_request_over_https_does_not_open_the_site_to_plain_http(instance: Instance) -> None:
    def status(scheme: str) -> int:
        fields = {"Host": "shop.a.test", "X-Forwarded-Proto": scheme}
        return ask(instance.ports["proxied"], "/index.html", fields=fields).status

    assert [status(each) for each in ("https", "http", "https")] == [200, 308, 200]


@pytest.mark.parametrize(
    ("host", "certificate"),
    [
        ("shop.a.test", "first"),  # Another site's certificate has the exact name.
        ("origin.a.test", "second"),  # Another site's certificate has the same wildcard.
        ("moved.localhost", "own"),  # The name has moved from a file to an automatic certificate.
        ("legacy.a.test", "legacy"),
    ],
)
def test_a_site_presents_its_own_certificate(instance: Instance, host: str, certificate: str) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    raw = socket.create_connection(("127.0.0.1", instance.ports["secure"]), WAIT_TIMEOUT_S)

    with context.wrap_socket(raw, server_hostname=host) as connection:
        shown = connection.getpeercert(binary_form=True)

    assert shown == ssl.PEM_cert_to_DER_cert(instance.certificates[certificate])
