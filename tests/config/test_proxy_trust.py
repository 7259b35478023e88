"""The listener keys for a proxy in front, from the config file to `lb explain` and the plugins."""

from __future__ import annotations

from pathlib import Path

import pytest

from lb.config.checks.cross_checks import collect_warnings
from lb.config.load import load
from lb.config.sections.schema import Config
from lb.config.source.diagnostics import ConfigErrors

pytestmark = pytest.mark.usefixtures("maintenance_plugin")

TRUST = 'trusted_proxies = "10.0.0.0/8"\n'
NAMED = TRUST + 'client_ip_header = "CF-Connecting-IP"'


def config_with(directory: Path, listener: str, site: str = "") -> Config:
    path = directory / "lb.toml"
    path.write_text(
        f'[listener.web]\naddress = ":8080"\n{listener}\n'
        f'[site.shop]\nhost = "a"\ntls = false\nbackends = "127.0.0.1:9"\n{site}\n'
    )
    return load(str(path), {}).config


@pytest.mark.parametrize(
    ("listener", "site", "message"),
    [
        ('scheme = "https"', "", "no effect without trusted_proxies"),
        ('trusted_headers = "Remote-User"', "", "no effect without trusted_proxies"),
        (TRUST + 'scheme = "https"\nscheme_header = "X-Scheme"', "", "no effect while scheme is set"),
        (TRUST + 'trusted_headers = "X-Real-IP"', "", "never forwards"),
        (TRUST + 'trusted_headers = "Cookie"', "", "standard header"),
        (TRUST + 'trusted_headers = "SM_USER"', "", "cannot tell sm_user from sm-user"),
        (TRUST + 'client_ip_header = "Forwarded"', "", "does not read the Forwarded header"),
        ('real_ip_header = "X-Real-IP"', "", "write client_ip_header"),
        ('client_ip_headers = "X-Real-IP"', "", "write client_ip_header"),
        ("", 'real_ip_header = "X-Real-IP"', "in [listener.NAME], write client_ip_header"),
        ("", TRUST, "set trusted_proxies in [listener.NAME]"),
        ('trusted_proxies = "cloudflare"', "", "name it in a listener's trusted_proxies_file"),
        ('trusted_proxies = "private_ranges"', "", "list the networks that you use"),
        ('trusted_proxies = "10.0.0.0/8, 192.0.2.1"', "", "one string for each network"),
        ('trusted_proxies = ""', "", "write an IP address or a network"),
        ('trusted_proxies_file = "https://cdn.example/ips"', "", "Accord downloads nothing"),
        ("", 'plugins = { use = "ip_filter", deny = "all" }', "already denies all other clients"),
    ],
)
def test_mistakes_are_explained(tmp_path: Path, listener: str, site: str, message: str) -> None:
    with pytest.raises(ConfigErrors) as caught:
        config_with(tmp_path, listener, site)

    assert any(message in f"{each.message} {each.hint}" for each in caught.value.problems)


@pytest.mark.parametrize("key", ["trusted_proxies", "set_real_ip_from"])
def test_a_global_proxy_setting_points_to_the_listener(tmp_path: Path, key: str) -> None:
    path = tmp_path / "lb.toml"
    path.write_text(f'{key} = "10.0.0.0/8"\n')

    with pytest.raises(ConfigErrors) as caught:
        load(str(path), {})

    assert any("in [listener.NAME]" in each.hint for each in caught.value.problems)


@pytest.mark.parametrize(("network", "warns"), [("0.0.0.0/0", True), ("::/0", True), ("10.0.0.0/20", False)])
def test_trusting_every_client_causes_a_warning(tmp_path: Path, network: str, warns: bool) -> None:
    config = config_with(tmp_path, f'trusted_proxies = "{network}"')

    assert any("every client a trusted proxy" in each for each in collect_warnings(config)) == warns
