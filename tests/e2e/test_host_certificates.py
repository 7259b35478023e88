"""Running instances obtain the certificates of runtime host names from a real ACME CA."""

from __future__ import annotations

import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest

from e2e.conftest import Make
from e2e.harness import Backend, Daemon, until
from e2e.programs import lb
from e2e.test_acme import Web, serves, shown
from lb.support.host_shards import certificate_path

ISSUED = "Issued certificate"


@pytest.fixture
def web(tmp_path: Path) -> Iterator[Web]:
    made = Web(tmp_path, customers_only=False)
    with made.dns, made.authority.running():
        yield made


def site_config(web: Web, backend: Backend, address: str = "127.0.0.1") -> str:
    """Return a config whose only certificates are those of runtime names. `address` receives challenges."""
    return (
        f'{web.authority.section}[listener]\nhttp.address = "{address}:{web.port}"\n'
        'https = { address = "127.0.0.1:{port}", tls = true }\n'
        f'[site.customers]\nruntime_hosts.allow = "*"\nbackends = "{backend.address}"\n'
    )


def file_of(instance: Daemon, name: str) -> Path:
    return Path(certificate_path(str(instance.data_dir / "acme"), name))


def test_added_name_is_served_over_https(web: Web, daemon: Make, backends: list[Backend]) -> None:
    name, root = "shop.example.org", web.authority.root()
    web.lead(name)
    one = daemon(site_config(web, backends[0]), workers=1, node=f'resolver = "{web.dns.address}"').start()

    added = lb(one, "host", "add", "customers", name, "--wait", "1m")
    assert added.status == 0, f"{added}\n{one.log()}"
    first = shown(one, name, root)
    assert first["subjectAltName"] == (("DNS", name),)
    assert web.authority.count_log_lines(ISSUED) == 1
    with pytest.raises(ssl.SSLError, match="alert"):
        shown(one, "other.example.org", root)

    file_of(one, name).write_text("damaged")
    assert shown(one, name, root) == first, "the worker keeps the certificate that it has loaded"
    until(lambda: serves(one, name, root) != first, one.log)
    assert web.authority.count_log_lines(ISSUED) == 2

    assert lb(one, "host", "remove", "customers", name).status == 0
    with pytest.raises(ssl.SSLError, match="alert"):
        shown(one, name, root)
    assert "Traceback" not in one.log()
