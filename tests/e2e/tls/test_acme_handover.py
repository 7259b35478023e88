"""Edits that hand a name or an account over, with a real ACME CA."""

from itertools import pairwise
from pathlib import Path

import pytest
import trustme

from e2e.conftest import Make, MakeGroup
from e2e.tls.test_acme import Web, serves, shown, web
from e2e.tls.test_host_certificates import site_config
from harness.daemons.cluster import SECRET
from harness.daemons.daemon import Backend, Daemon, until
from harness.daemons.programs import lb

__all__ = ["web"]

pytestmark = pytest.mark.heavy

WWW, SHOP = "www.example.org", "shop.example.org"


def own_certificate(directory: Path, *names: str) -> tuple[str, str]:
    """Write a certificate with an RSA key, and return a site's `tls` line and the root."""
    authority = trustme.CA()
    issued = authority.issue_cert(*names, key_type=trustme.KeyType.RSA)
    issued.cert_chain_pems[0].write_to_path(directory / "own.pem")
    issued.private_key_pem.write_to_path(directory / "own.key")
    line = f'tls = {{ cert = "{directory}/own.pem", key = "{directory}/own.key" }}\n'
    return line, authority.cert_pem.bytes().decode()


def site(host: str) -> str:
    return f'[site.{host.partition(".")[0]}]\nhost = "{host}"\nupstream = "customers"\n'


def reload(instance: Daemon, config: str) -> None:
    instance.write(config)
    response = instance.admin("/v1/config/reload", "POST")
    assert response.status == 200, response.text


@pytest.mark.parametrize("is_stopped", [False, True])
def test_names_keep_a_file_certificate_until_the_ca_replaces_it(
    web: Web, daemon: Make, backends: list[Backend], tmp_path: Path, is_stopped: bool
) -> None:
    """The CA cannot resolve the names at first. One is in the config, and one is added at run time."""
    tls, root = own_certificate(tmp_path, "*.example.org")
    config = site_config(web, backends[0]) + site(WWW)
    one = daemon(config + tls, workers=1, node=f'resolver = "{web.dns.address}"').start()
    before = [serves(one, name, root) for name in (WWW, SHOP)]

    if is_stopped:
        until((one.data_dir / "listener-certificates.json").exists)
        one.end()
        one.write(config)
        one.start()
    else:
        reload(one, config)
    assert lb(one, "host", "add", "customers", SHOP).status == 0
    assert [shown(one, name, root) for name in (WWW, SHOP)] == before

    until(lambda: f"{WWW}: cannot obtain a certificate" in one.log(), one.log)
    one.end()
    (tmp_path / "own.key").unlink()
    web.lead(WWW)
    web.lead("new.example.org")
    one.start()
    assert shown(one, SHOP, root) == before[1]
    serves(one, WWW, web.authority.root())
    assert lb(one, "host", "add", "customers", "new.example.org").status == 0
    serves(one, "new.example.org", web.authority.root())


def test_name_keeps_its_certificate_between_a_site_and_the_runtime_names(
    web: Web, daemon: Make, backends: list[Backend]
) -> None:
    config, root = site_config(web, backends[0]), web.authority.root()
    web.lead(WWW)
    web.lead(SHOP)
    one = daemon(config + site(WWW), workers=1, node=f'resolver = "{web.dns.address}"').start()
    assert lb(one, "host", "add", "customers", SHOP).status == 0
    before = [serves(one, name, root) for name in (WWW, SHOP)]
    web.authority.kill()

    reload(one, config + site(SHOP))
    assert lb(one, "host", "add", "customers", WWW).status == 0

    assert [shown(one, name, root) for name in (WWW, SHOP)] == before


def test_reload_is_refused_if_the_certificate_cannot_be_kept(
    web: Web, daemon: Make, backends: list[Backend], tmp_path: Path
) -> None:
    tls, root = own_certificate(tmp_path, WWW)
    config = site_config(web, backends[0]) + site(WWW)
    one = daemon(config + tls, workers=1).start()
    (one.data_dir / f"acme/{WWW}.key.new").mkdir()

    one.write(config)

    assert "cannot keep the present certificates" in one.admin("/v1/config/reload", "POST").text
    assert shown(one, WWW, root)


def test_member_without_the_previous_certificate_copies_it(
    web: Web, group: MakeGroup, backends: list[Backend], tmp_path: Path
) -> None:
    tls, root = own_certificate(tmp_path, WWW)
    three = group(site_config(web, backends[0], "HERE") + site(WWW) + tls)
    for number, instance in enumerate(three, 1):
        instance.write(instance.config.replace("HERE", f"127.0.0.{number}"))
    three.start()
    for instance in three:
        reload(instance, instance.config.replace(tls, ""))
        assert shown(instance, WWW, root)

    wiped = three.followers()[0]
    wiped.stop()
    wiped.wipe()
    wiped.launch()

    serves(wiped, WWW, root)


@pytest.mark.parametrize("web", [True], indirect=True)
def test_account_survives_a_rotation_of_the_cluster_secret(
    web: Web, group: MakeGroup, backends: list[Backend]
) -> None:
    two = group(web.config([WWW], backends[0]), names="ab")
    for number, instance in enumerate(two, 1):
        instance.write(instance.config.replace("HERE", f"127.0.0.{number}"))
    web.lead(WWW)
    web.lead(SHOP)
    two.start()
    serves(two["a"], WWW, web.authority.root())

    old, new = f'"{SECRET}"', '"the-second-secret-of-this-cluster"'
    steps = old, f"[{old}, {new}]", f"[{new}, {old}]", new
    for before, after in pairwise(steps):
        for instance in two:
            reload(instance, instance.config.replace(f"secret = {before}", f"secret = {after}"))
    until(lambda: "moved the ACME account" in two.log(1000), two.log)

    for instance in two:  # A restart forgets the old secret.
        instance.stop()
        instance.write(instance.config.replace(f"'{WWW}'", f"'{WWW}', '{SHOP}'"))
    two.start()
    serves(two["a"], SHOP, web.authority.root())
    assert web.authority.count_log_lines("accounts in memory") == 1
