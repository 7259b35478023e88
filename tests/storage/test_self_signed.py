"""Self-signed certificates."""

import subprocess
from pathlib import Path

import pytest

from lb.storage.self_signed import ensure_self_signed_cert


@pytest.mark.needs("openssl")
def test_one_bundle_can_trust_the_certificates_of_all_members(tmp_path: Path) -> None:
    certs, bundle = [tmp_path / "a.pem", tmp_path / "b.pem"], tmp_path / "bundle.pem"
    for cert in certs:
        ensure_self_signed_cert("shop.localhost", cert, cert.with_suffix(".key"))
    bundle.write_text("".join(cert.read_text() for cert in certs))
    assert subprocess.run(["openssl", "verify", "-CAfile", bundle, *certs], check=False).returncode == 0
