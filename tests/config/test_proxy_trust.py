"""The listener keys for a proxy in front, from the config file to `lb explain` and the plugins."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from harness.worker_config import build_worker_config
from lb.admin.explain.explain import DecodedSnapshot, ExplainRequest, explain_request
from lb.admin.explain.plugin_dry_run import dry_run_plugins
from lb.config.checks.section_warnings import trusted_proxy_warnings
from lb.config.load import load
from lb.config.sections.schema import Config
from lb.config.source.diagnostics import ConfigErrors
from lb.ipc.worker_messages import SimulatedRequest
from lb.net.cidr import ClientNetworks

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

    assert (
        any("every client a trusted proxy" in each.message for each in trusted_proxy_warnings(config))
        == warns
    )


def test_a_file_of_proxies_is_enough(tmp_path: Path) -> None:
    (tmp_path / "cdn.txt").write_text("10.0.0.0/8\n")

    config = config_with(tmp_path, 'trusted_proxies_file = "cdn.txt"\ntrusted_headers = "Remote-User"')

    assert config.listener["web"].trusted_headers == ["remote-user"]


@pytest.mark.parametrize(
    ("plugin", "known", "unknown"),
    [
        ('use = "ip_filter", allow = "0.0.0.0/0"', None, 403),
        ('use = "ip_filter", deny = "192.0.2.0/24"', None, None),
        ('use = "maintenance", exempt = "0.0.0.0/0"', None, 503),
    ],
)
def test_client_without_an_address_matches_no_network(
    tmp_path: Path, plugin: str, known: int | None, unknown: int | None
) -> None:
    config = config_with(tmp_path, f"{NAMED}\nplugins = {{ {plugin} }}")
    (listener,) = build_worker_config(config, "a", "lb-1").listeners

    def status(head: str) -> int | None:
        request = SimulatedRequest(head, "10.0.0.1", "http", listener="web", route="", upstream="")
        return asyncio.run(dry_run_plugins(listener.plugins, config, request, listener)).plugins[0]["status"]

    assert (status("GET /\nCF-Connecting-IP: 203.0.113.5"), status("GET /")) == (known, unknown)


@pytest.mark.parametrize(("reported", "status"), [("203.0.113.5", None), ("192.0.2.1", 403), ("junk", 503)])
def test_explain_uses_the_reported_client(tmp_path: Path, reported: str, status: int | None) -> None:
    config = build_worker_config(config_with(tmp_path, NAMED), "a", "lb-1")
    config = replace(config, maintenance=(("shop", ("0.0.0.0/0",)),))
    decoded = DecodedSnapshot(config, {}, {}, 1, blocked=ClientNetworks(["192.0.2.1"]))
    request = ExplainRequest("GET", "http://a:8080/", [("CF-Connecting-IP", reported)], client="10.0.0.1")

    result = explain_request(request, decoded).result

    assert (result["status"] if result["action"] == "refuse" else None) == status
