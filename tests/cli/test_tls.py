"""The CLI over TLS: server verification, client certificates, and error messages."""

import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest
import trustme
from click.testing import CliRunner, Result

from harness.fake_admin import FakeAdmin, fake_admin
from lb.cli.root import lb


@pytest.fixture(scope="module")
def ca() -> trustme.CA:
    return trustme.CA()


@pytest.fixture
def files(ca: trustme.CA, tmp_path: Path) -> Path:
    """Return a directory with a CA, a server certificate and a client certificate."""
    ca.cert_pem.write_to_path(str(tmp_path / "ca.pem"))
    for name, names in (("server", ("127.0.0.1",)), ("named", ("lb.example",)), ("me", ("me",))):
        cert = ca.issue_cert(*names)
        cert.private_key_pem.write_to_path(str(tmp_path / f"{name}.key"))
        with open(tmp_path / f"{name}.pem", "wb") as file:
            file.writelines(blob.bytes() for blob in cert.cert_chain_pems)
    return tmp_path


def serving(files: Path, name: str = "server", *, demands: bool = False) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files / f"{name}.pem", files / f"{name}.key")
    if demands:
        context.maximum_version = ssl.TLSVersion.TLSv1_2  # With TLS 1.2 the handshake itself fails.
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(files / "ca.pem")
    return context


@pytest.fixture
def fake(files: Path) -> Iterator[FakeAdmin]:
    with fake_admin(serving(files)) as opened:
        opened.respond("GET /v1/cluster/ok-to-stop", {"ok": True, "reason": "it may"})
        yield opened


def ok_to_stop(*words: str, **env: str) -> Result:
    return CliRunner().invoke(lb, ["cluster", "ok-to-stop", *words], env=env, prog_name="lb")


def test_specified_ca_is_trusted(fake: FakeAdmin) -> None:
    url = f"https://{fake.address}"

    stranger = ok_to_stop(LB_ADMIN=url)
    known = ok_to_stop(LB_ADMIN=url, LB_CA="ca.pem")

    assert stranger.exit_code == 12
    assert "cannot verify the certificate" in stranger.stderr
    assert "$LB_CA" in stranger.stderr
    assert known.exit_code == 0


def test_a_timeout_is_not_blamed_on_a_client_certificate(
    fake: FakeAdmin, monkeypatch: pytest.MonkeyPatch
) -> None:
    def time_out(_: object) -> None:
        raise TimeoutError("timed out")

    monkeypatch.setattr("http.client.HTTPConnection.getresponse", time_out)

    message = ok_to_stop(LB_ADMIN=f"https://{fake.address}", LB_CA="ca.pem").stderr

    assert ("process is stuck" in message, "certificate" in message) == (True, False)


def test_certificate_for_another_name_is_rejected(files: Path) -> None:
    with fake_admin(serving(files, "named")) as fake:
        result = ok_to_stop(LB_ADMIN=f"https://{fake.address}", LB_CA="ca.pem")

    assert result.exit_code == 12
    assert "a host name that the certificate covers" in result.stderr


def test_certificate_from_the_config_file_is_trusted(files: Path) -> None:
    """It is the exact certificate that the instance presents, so its names do not matter."""
    with fake_admin(serving(files, "named")) as fake:
        fake.respond("GET /v1/cluster/ok-to-stop", {"ok": True, "reason": "it may"})
        text = f'[admin]\naddress = "{fake.address}"\ntls = {{ cert = "%s.pem", key = "x.key" }}\n'
        (files / "lb.toml").write_text(text % "named")
        (files / "other.toml").write_text(text % "server")

        assert ok_to_stop().exit_code == 0
        assert ok_to_stop(LB_CA="ca.pem").exit_code == 0  # LB_CA applies only to remote instances.
        assert ok_to_stop("-c", "other.toml").exit_code == 12


def test_client_certificate_is_presented(files: Path) -> None:
    with fake_admin(serving(files, demands=True)) as fake:
        fake.respond("GET /v1/cluster/ok-to-stop", {"ok": True, "reason": "it may"})
        url = f"https://{fake.address}"
        shown = {"LB_ADMIN": url, "LB_CA": "ca.pem", "LB_CERT": "me.pem", "LB_KEY": "me.key"}

        anonymous = ok_to_stop(LB_ADMIN=url, LB_CA="ca.pem")
        me = ok_to_stop(**shown)
        missing = ok_to_stop(**{**shown, "LB_CERT": "no.pem"})

    assert anonymous.exit_code == 12
    assert "$LB_CERT" in anonymous.stderr
    assert me.exit_code == 0
    assert missing.exit_code == 12
    assert "cannot read a certificate" in missing.stderr


def test_plain_http_to_a_tls_address_is_a_one_line_error(fake: FakeAdmin) -> None:
    result = ok_to_stop(LB_ADMIN=fake.address)

    assert result.exit_code == 4
    assert "Traceback" not in result.output
    assert "put https://" in result.stderr


def test_write_passes_a_proxy_that_closes_after_each_response(fake: FakeAdmin) -> None:
    """The fake admin API behaves this way because it uses HTTP/1.0."""
    fake.respond("GET /livez", {"ok": True})
    fake.respond("POST /v1/cluster/transfer-leader", {"leader": "b"})

    result = CliRunner().invoke(
        lb,
        ["cluster", "transfer-leader", "b"],
        env={"LB_ADMIN": f"https://{fake.address}", "LB_CA": "ca.pem"},
    )

    assert "closed the connection" not in result.stderr
    assert fake.last("POST").path == "/v1/cluster/transfer-leader"
