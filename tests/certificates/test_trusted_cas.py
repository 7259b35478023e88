"""Requests to a CA or a DNS provider trust the same CAs as Accord's other TLS clients."""

import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
import trustme

from certificates.test_acme_invalid_responses import FaultyCa, answer, faulty_ca, order_request
from lb.certificates.order import dns_providers
from lb.certificates.order import order_messages as msg
from lb.certificates.order.order import run_order

__all__ = ["faulty_ca"]


def openssl(directory: Path, words: str) -> None:
    subprocess.run(["openssl", *words.split()], cwd=directory, check=True, capture_output=True)


def use_issuer(ca: FaultyCa, issuer: trustme.CA) -> None:
    """Give the server a certificate from `issuer`, and make that the only CA in its file."""
    issuer.issue_cert("127.0.0.1").configure_cert(ca.socket.context)
    issuer.cert_pem.write_to_path(ca.ca)


def test_an_intermediate_ca_is_a_trust_anchor(faulty_ca: FaultyCa) -> None:
    use_issuer(faulty_ca, trustme.CA().create_child_ca())

    assert isinstance(run_order(order_request(faulty_ca)), msg.Issued)


@pytest.mark.needs("openssl")
@pytest.mark.parametrize("is_configured", [True, False])
def test_a_root_without_key_usage_is_found_in_the_file_or_in_the_systems_directory(
    faulty_ca: FaultyCa, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_configured: bool
) -> None:
    (certs := tmp_path / "certs").mkdir()
    key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout root.key"
    openssl(tmp_path, f"req -x509 {key} -subj /CN=root -out certs/root.pem")
    openssl(tmp_path, "rehash certs")
    pems = (certs / "root.pem").read_bytes(), (tmp_path / "root.key").read_bytes()
    use_issuer(faulty_ca, trustme.CA.from_pem(*pems))
    request = order_request(faulty_ca)
    if not is_configured:
        monkeypatch.setenv("SSL_CERT_DIR", str(certs))
        request = replace(request, ca=None)

    assert isinstance(run_order(request), msg.Issued)


@pytest.mark.parametrize("variable", ["REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"])
def test_the_variables_of_requests_neither_replace_nor_add_cas(
    faulty_ca: FaultyCa, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variable: str
) -> None:
    request, other = order_request(faulty_ca), tmp_path / "other.pem"
    trustme.CA().cert_pem.write_to_path(other)
    monkeypatch.setenv(variable, str(other))
    assert isinstance(run_order(request), msg.Issued)

    monkeypatch.setenv(variable, str(faulty_ca.ca))
    for ca in (str(other), None):
        assert "certificate verify failed" in str(run_order(replace(request, ca=ca)))


def test_cloudflare_is_verified_with_the_systems_cas(
    faulty_ca: FaultyCa, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_issuer(faulty_ca, trustme.CA().create_child_ca())
    faulty_ca.overrides["/zones"] = lambda: answer({"success": True, "result": ["zone"]})
    monkeypatch.setattr(dns_providers, "CLOUDFLARE_API", faulty_ca.url)
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(faulty_ca.ca))
    with pytest.raises(dns_providers.DnsChallengeError, match="certificate verify failed"):
        dns_providers._call_cloudflare("token", "GET", "/zones")

    monkeypatch.setenv("SSL_CERT_FILE", str(faulty_ca.ca))
    assert dns_providers._call_cloudflare("token", "GET", "/zones") == ["zone"]
