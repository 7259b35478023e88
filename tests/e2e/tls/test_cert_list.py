"""`lb cert list` shows every kind of certificate of a running instance."""

import json
from pathlib import Path

import trustme

from e2e.conftest import Make
from harness.daemons.daemon import free_ports, until
from harness.daemons.programs import lb

CONFIG = """
[acme]
directory = "https://127.0.0.1:{closed}/directory"

[listener.secure]
address = "127.0.0.1:{port}"
tls = true
client_auth = "request"
client_ca = "{directory}/ca.pem"

[site.own]
host = "own.example.com"
tls = { cert = "{directory}/own.pem", key = "{directory}/own.pem" }
respond.status = 204

[site.local]
host = "shop.localhost"
respond.status = 204

[site.public]
host = "shop.example.com"
runtime_hosts.allow = "*"
respond.status = 204
"""


def test_certificates_are_listed_with_source_expiry_and_last_error(daemon: Make, tmp_path: Path) -> None:
    ca = trustme.CA()
    ca.cert_pem.write_to_path(tmp_path / "ca.pem")
    ca.issue_cert("own.example.com").private_key_and_cert_chain_pem.write_to_path(tmp_path / "own.pem")
    one = daemon(CONFIG.replace("{directory}", str(tmp_path)).replace("{closed}", str(free_ports(1)[0])))
    one.start()
    one.admin("/v1/sites/public/hosts/alice.example.org", "PUT")
    until(lambda: any(each["error"] for each in one.admin("/v1/status").json()["certificates"]), "an error")

    listed = json.loads(lb(one, "cert", "list", "-o", "json").out)["certificates"]
    text = lb(one, "cert", "list").out

    by_name = {",".join(each["names"]): each for each in listed}
    assert by_name.pop("alice.example.org")["source"] == "acme"
    assert {name: (each["source"], each["state"]) for name, each in by_name.items()} == {
        "": ("ca-bundle", "valid"),
        "own.example.com": ("file", "valid"),
        "shop.localhost": ("self-signed", "valid"),
        "shop.example.com": ("acme", "failed"),
    }
    lines = {line.split()[0]: line for line in text.splitlines()}
    assert lines["own.example.com"].split()[1:5] == ["file", f"{tmp_path}/own.pem", "valid", "3000-01-01"]
    assert by_name["shop.example.com"]["error"] in lines["shop.example.com"]
