"""HTTP/3 presents the same certificates as TCP, and is advertised correctly."""

from pathlib import Path
from typing import Any

import pycurl
import trustme

from e2e.conftest import Make
from e2e.http3.test_http3 import assert_no_errors, fetch
from e2e.http3.test_http3 import pytestmark as pytestmark  # noqa: PLC0414
from e2e.tls.test_acme import Web
from e2e.tls.test_host_certificates import file_of, site_config
from e2e.tls.test_host_certificates import web as web  # noqa: PLC0414  # A fixture.
from harness.daemons.daemon import Backend, Daemon, until
from harness.daemons.programs import lb


def fetch_name(instance: Daemon, name: str, root: Path, **options: Any) -> bytes:
    """Return the response headers for a name, or b"" if no certificate from `root` is presented for it."""
    options |= {"CAINFO": str(root), "SSL_VERIFYPEER": 1, "SSL_VERIFYHOST": 2}
    options |= {"URL": f"https://{name}/", "CONNECT_TO": [f"::127.0.0.1:{instance.port}"], "PROXY": ""}
    try:
        return fetch(instance.port, **options)[0]
    except pycurl.error:
        return b""


def test_runtime_hosts_have_their_own_certificates(
    web: Web, daemon: Make, backends: list[Backend], tmp_path: Path
) -> None:
    names, root = ["shop.example.org", "store.example.net"], tmp_path / "root.pem"
    root.write_text(web.authority.root())
    config = site_config(web, backends[0]) + "http3 = true\n"
    one = daemon(config, workers=1, node=f'resolver = "{web.dns.address}"').start()
    for name in names:
        web.lead(name)
        assert lb(one, "host", "add", "customers", name, "--wait", "1m").status == 0

    for name in names:
        assert fetch_name(one, name, root).startswith(b"http/3 200")
    assert fetch_name(one, names[0], root, HTTPHEADER=[f"Host: {names[1]}"]).startswith(b"http/3 421")
    assert not fetch_name(one, "other.example.org", root)

    renewed, other_root = trustme.CA(), tmp_path / "other.pem"
    renewed.cert_pem.write_to_path(other_root)
    renewed.issue_cert(names[0]).private_key_and_cert_chain_pem.write_to_path(file_of(one, names[0]))
    assert fetch_name(one, names[0], other_root).startswith(b"http/3 200")

    assert lb(one, "host", "remove", "customers", names[1]).status == 0
    assert not fetch_name(one, names[1], root)
    assert_no_errors(one)


def test_certificates_are_selected_by_name_and_renewed(
    daemon: Make, backends: list[Backend], tmp_path: Path
) -> None:
    def issue(name: str) -> Path:
        ca = trustme.CA()
        ca.issue_cert(name).private_key_and_cert_chain_pem.write_to_path(tmp_path / "new.pem")
        (tmp_path / "new.pem").rename(tmp_path / f"{name}.pem")
        ca.cert_pem.write_to_path(root := tmp_path / f"{name}.root")
        return root

    roots = {name: issue(name) for name in ("a.example", "b.example")}
    config = '[listener]\nweb = { address = "127.0.0.1:{port}", tls = true, http3_port = 443 }\n'
    for name in roots:
        config += (
            f'[site.{name[0]}]\nhost = "{name}"\nbackends = "{backends[0].address}"\nhttp3 = true\n'
            f'tls = {{ cert = "{tmp_path}/{name}.pem", key = "{tmp_path}/{name}.pem" }}\n'
        )
    one = daemon(config, workers=1).start()

    for name, root in roots.items():
        assert fetch_name(one, name, root).startswith(b"http/3 200")
    head = fetch_name(one, "a.example", roots["a.example"], HTTP_VERSION=pycurl.CURL_HTTP_VERSION_2_0)
    assert (head.count(b"alt-svc"), b'alt-svc: h3=":443"; ma=3600' in head) == (1, True)
    head = fetch_name(one, "a.example", roots["a.example"], HTTPHEADER=["Host: b.example"])
    assert head.startswith(b"http/3 421")
    assert not fetch_name(one, "c.example", roots["a.example"])

    renewed = issue("a.example")
    until(lambda: fetch_name(one, "a.example", renewed), "the renewed certificate, without a reload")
    renewed = issue("b.example")
    assert one.admin("/v1/config/reload", "POST").status == 200
    assert fetch_name(one, "b.example", renewed).startswith(b"http/3 200")
    assert_no_errors(one)
