"""The recipes in the CDN guide, with each vendor's documented headers and a visitor's forged ones."""

import http.client
import json
import re
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path
from threading import Thread

import pytest
import trustme

from e2e.conftest import Shared
from harness.daemons.daemon import ROOT, WAIT_TIMEOUT_S, Backend
from harness.needs import program
from lb.config.files.list_files import parse_proxy_list

PAGE = (ROOT / "docs/guides/cdn.md").read_text()
RECIPES = re.findall(r"^```toml\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
FRONT, STRANGER = "127.0.0.1", "127.0.0.9"
FORGED_ADDRESS = "198.51.100.66"
FORGED = {
    **dict.fromkeys(("X-Forwarded-For", "X-Real-IP", "CF-Connecting-IP", "True-Client-IP"), FORGED_ADDRESS),
    **dict.fromkeys(("X-Forwarded-Host", "X-Original-URL", "X-Forwarded-Port"), "forged"),
    **dict.fromkeys(("Remote-User", "X-WebAuth-User", "X-Forwarded-User", "X-Forwarded-Email"), "forged"),
    "Forwarded": f"for={FORGED_ADDRESS};host=forged",
}


@dataclass(frozen=True)
class Vendor:
    """A recipe, the network in it that the test replaces with its own, and the vendor's headers."""

    recipe: str
    network: str
    headers: dict[str, str]


APPENDED = {"X-Forwarded-For": f"{FORGED_ADDRESS}, {{client}}", "X-Forwarded-Proto": "{scheme}"}
VENDORS = {
    "cloudflare": Vendor(RECIPES[0], "", APPENDED | {"CF-Connecting-IP": "{client}"}),
    "cloudfront": Vendor(
        RECIPES[1],
        "",
        {
            "X-Forwarded-For": APPENDED["X-Forwarded-For"],
            "CloudFront-Viewer-Address": "{client}:4653",  # An IPv6 address has no brackets.
            "CloudFront-Forwarded-Proto": "{scheme}",
        },
    ),
    "aws": Vendor(RECIPES[2], "10.0.0.0/24", APPENDED),
    "google": Vendor(
        RECIPES[3], "35.191.0.0/16", APPENDED | {"X-Forwarded-For": f"{FORGED_ADDRESS},{{client}},192.0.2.10"}
    ),
    "oauth2-proxy": Vendor(
        RECIPES[4],
        "",
        {
            "X-Forwarded-For": APPENDED["X-Forwarded-For"],
            "X-Forwarded-User": "ada",
            "X-Forwarded-Email": "ada@example.com",
        },
    ),
}


@pytest.mark.parametrize("name", VENDORS)
def test_a_recipe_reports_the_visitor_and_nothing_that_the_visitor_forged(
    name: str, shared: Shared, backends: list[Backend], tmp_path: Path
) -> None:
    vendor, backend, ca = VENDORS[name], backends[0], trustme.CA()
    cert = ca.issue_cert("example.com", FRONT)
    cert.cert_chain_pems[0].write_to_path(tmp_path / "example.pem")
    cert.private_key_pem.write_to_path(tmp_path / "example.key")
    (tmp_path / "cdn-networks.txt").write_text(FRONT)
    config = re.sub(r"(?m)^address = .*", 'address = "127.0.0.1:{port}"', vendor.recipe)
    config = re.sub(r'"([\w-]+\.(?:pem|key|txt))"', rf'"{tmp_path}/\1"', config)
    config = config.replace(f'"{vendor.network}"', f'"{FRONT}"').replace("10.0.1.11:8000", backend.address)
    port = shared(config).port
    context = ssl.create_default_context(cadata=ca.cert_pem.bytes().decode())
    has_tls = "example.pem" in config
    connect = partial(http.client.HTTPSConnection, context=context) if has_tls else http.client.HTTPConnection

    def received(source: str, client: str, scheme: str) -> dict[str, str]:
        headers = FORGED | {
            "Host": "example.com",
            "X-Forwarded-Proto": "http" if scheme == "https" else "https",
        }
        headers |= {key: value.format(client=client, scheme=scheme) for key, value in vendor.headers.items()}
        with closing(connect(FRONT, port, timeout=WAIT_TIMEOUT_S, source_address=(source, 0))) as connection:
            connection.request("GET", "/", headers=headers)
            assert connection.getresponse().status == 200
        assert not re.search(f"forged|{FORGED_ADDRESS}", str(backend.asked))
        assert backend.asked["x-forwarded-host"] == "example.com"
        return backend.asked

    for client in ("203.0.113.7", "2001:db8::7"):
        for scheme in ("https",) if "\nscheme =" in config else ("https", "http"):
            seen = received(FRONT, client, scheme)
            assert (seen["x-real-ip"], seen["x-forwarded-proto"]) == (client, scheme)
            assert seen.get("x-forwarded-user") == vendor.headers.get("X-Forwarded-User")

    seen = received(STRANGER, "203.0.113.7", "http" if has_tls else "https")
    assert (seen["x-real-ip"], seen["x-forwarded-proto"]) == (STRANGER, "https" if has_tls else "http")
    assert "x-forwarded-user" not in seen


@pytest.fixture
def vendor_site(tmp_path: Path) -> Iterator[str]:
    """Serve the published lists, in the vendors' formats, from `tmp_path`."""
    origin_facing = {"service": "CLOUDFRONT_ORIGIN_FACING"}
    ranges = {
        "prefixes": [
            {"ip_prefix": "10.0.0.0/8", "service": "EC2"},
            {"ip_prefix": "192.0.2.0/24"} | origin_facing,
        ],
        "ipv6_prefixes": [{"ipv6_prefix": "2001:db8::/32"} | origin_facing],
    }
    (tmp_path / "ip-ranges.json").write_text(json.dumps(ranges))
    (tmp_path / "ips-v4").write_text("192.0.2.0/24")  # These have no final line feed.
    (tmp_path / "ips-v6").write_text("2001:db8::/32")
    with HTTPServer((FRONT, 0), partial(SimpleHTTPRequestHandler, directory=str(tmp_path))) as server:
        thread = Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        yield f"http://{FRONT}:{server.server_port}"
        server.shutdown()
        thread.join()


@pytest.mark.needs("bash", "curl", "jq")
@pytest.mark.parametrize(("vendor", "source"), [("cloudflare", "ips-v4"), ("cloudfront", "ip-ranges.json")])
def test_the_script_replaces_the_list_only_after_a_complete_download(
    vendor: str, source: str, vendor_site: str, tmp_path: Path
) -> None:
    [script] = re.findall(r"^```bash\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
    script = re.sub(r"https://[\w.-]+", vendor_site, script).replace("/etc/lb", str(tmp_path))

    def succeeds(name: str = vendor) -> bool:
        command = ["env", "no_proxy=*", program("bash"), "-c", script, "cdn-networks", name]
        status = subprocess.run(command, check=False, timeout=WAIT_TIMEOUT_S).returncode
        assert parse_proxy_list((tmp_path / "cdn-networks.txt").read_bytes()) == (
            "192.0.2.0/24",
            "2001:db8::/32",
        )
        return status == 0

    assert succeeds()
    assert not succeeds("misspelt")
    for name in (source, "ips-v6"):
        (tmp_path / name).write_text("<html>Try again later</html>")
    assert not succeeds()
    (tmp_path / source).unlink()
    assert not succeeds()
