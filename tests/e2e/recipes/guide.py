"""Reads the recipes from the documentation, and adapts them to a test's addresses and directories."""

import re
import tomllib
from collections.abc import Sequence
from pathlib import Path

from harness.daemons.daemon import ROOT
from harness.wire.tls import CA, pem_of

GUIDE = (ROOT / "docs/guides/recipes.md").read_text()
# tests/e2e/php/test_php_guide.py runs these sites, with Debian's packages of the applications.
WITH_DEBIAN_PACKAGES = ("git", "guarded", "packaged", "shop", "tools", "wiki")
WITH_SEVERAL_BACKENDS = ("models", "vault")  # test_choice_of_server.py runs these sites.
RECIPES: dict[str, str] = {
    name: text
    for text, name in re.findall(r"^```toml\n(\[site\.([\w-]+)\].*?)^```", GUIDE, re.M | re.S)
    if name not in WITH_DEBIAN_PACKAGES + WITH_SEVERAL_BACKENDS
}
CERTIFICATE = pem_of(CA.issue_cert("example.com", "*.example.com"))
OFFICE = "127.0.0.2"  # Stands for the network that a recipe allows.


def host_of(name: str) -> str:
    """Return the host name of a recipe."""
    return str(tomllib.loads(RECIPES[name])["site"][name]["host"])


def config_of(name: str, directory: Path, *backends: str) -> str:
    """Return a recipe with an HTTPS listener, `directory/app` for `/srv/NAME`, and these backends."""
    addresses = iter(backends)
    text = re.sub(r'backends = ".*?"', lambda _: f'backends = "{next(addresses)}"', RECIPES[name])
    text = text.replace(f"/srv/{name}", f"{directory}/app").replace("192.0.2.0/24", OFFICE)
    return _with_https_listener(text, directory)


def config_with_servers(table: str, directory: Path, servers: Sequence[str]) -> str:
    """Return the recipe that starts with `[table]`, with a loopback listener and these servers."""
    [text] = re.findall(rf"^```toml\n(\[{re.escape(table)}\].*?)^```", GUIDE, re.M | re.S)
    addresses = iter(servers)
    text = re.sub(r"10\.0\.0\.\d+:\d+", lambda _: next(addresses), text)
    CA.cert_pem.write_to_path(directory / "internal-ca.pem")
    text = text.replace("internal-ca.pem", f"{directory}/internal-ca.pem")
    if table.startswith("site."):
        return _with_https_listener(text, directory)
    return re.sub(r'address = ":\d+"', 'address = "127.0.0.1:{port}"', text)


def certificate_file(directory: Path) -> Path:
    """Write the certificate for the recipes' host names, with its key, and return the file."""
    pem = directory / "site.pem"
    pem.write_bytes(CERTIFICATE)
    pem.chmod(0o600)
    return pem


def _with_https_listener(site: str, directory: Path) -> str:
    pem = certificate_file(directory)
    site = site.replace("\n", f'\ntls = {{ cert = "{pem}", key = "{pem}" }}\n', 1)
    return f'[listener.https]\naddress = "127.0.0.1:{{port}}"\ntls = true\n{site}'
