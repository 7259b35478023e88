"""The admin API over TLS: server certificates, client certificates and non-TLS clients."""

import contextlib
import http.client
import json
import socket
import ssl
import time
from pathlib import Path
from typing import Any

import pytest
import trustme
from click.testing import CliRunner, Result

from admin.conftest import TOKENS, author_of, bearer, read_all, tokens, with_admin
from harness.admin_api import FIRST, WAIT_TIMEOUT_S, AdminHarness, AdminResponse
from harness.wire.tls import announced_cas
from lb.admin.framework import connections
from lb.admin.server import ProbeAndMetricsServer
from lb.certificates.store import CertificateStore
from lb.cli.root import lb
from lb.config.sections.admin import AdminTls

pytestmark = pytest.mark.core


class TlsAdminApi(AdminHarness):
    """An admin API that uses the TLS files in its config."""

    def __init__(self, workdir: Path, tls: AdminTls, **more: str) -> None:
        super().__init__(workdir)
        self.instance.config = with_admin(self.instance.config, tokens=tokens(), tls=tls, **more)
        self.certificates = CertificateStore(time.time, lambda: None)

    def __enter__(self) -> TlsAdminApi:
        super().__enter__()
        return self

    async def _open(self) -> None:
        await self.instance.apply_file()
        await self.certificates.preload(self.instance.config)
        self.certificates.activate(self.instance.config)
        self._build_admin(lambda: self.certificates.admin_tls_context(self.instance.config))
        self._probe = ProbeAndMetricsServer(self.admin.probes)
        await self.admin.start(self._sock)
        await self._probe.start(self._probe_sock)

    def securely(
        self, context: ssl.SSLContext, method: str, path: str, body: Any = None, **headers: str
    ) -> AdminResponse:
        data = None if body is None else json.dumps(body).encode()
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        if data is not None:
            named["Content-Type"] = "application/json"
        connection = http.client.HTTPSConnection(
            "127.0.0.1", self.port, timeout=WAIT_TIMEOUT_S, context=context
        )
        with contextlib.closing(connection):
            connection.request(method, path, body=data, headers=named)
            with contextlib.closing(connection.getresponse()) as response:
                return AdminResponse(response)


CA = trustme.CA()
OTHERS = trustme.CA()


def put(workdir: Path, cert: trustme.LeafCert) -> AdminTls:
    (workdir / "a.pem").write_bytes(b"".join(each.bytes() for each in cert.cert_chain_pems))
    (workdir / "a.key").write_bytes(cert.private_key_pem.bytes())
    (workdir / "ca.pem").write_bytes(CA.cert_pem.bytes())
    return AdminTls(cert=str(workdir / "a.pem"), key=str(workdir / "a.key"))


def client(ca: trustme.CA = CA, shows: trustme.LeafCert | None = None) -> ssl.SSLContext:
    context = ssl.create_default_context()
    ca.configure_trust(context)
    if shows is not None:
        shows.configure_cert(context)
    return context


def test_admin_serves_tls_and_the_cookie_is_secure(tmp_path: Path) -> None:
    with TlsAdminApi(tmp_path, put(tmp_path, CA.issue_cert("127.0.0.1"))) as admin_api:
        assert admin_api.securely(client(), "GET", "/v1/status").status == 401
        assert admin_api.securely(client(), "GET", "/v1/status", **bearer("read")).status == 200
        session = admin_api.securely(client(), "POST", "/v1/session", {"token": TOKENS["read"]})
        assert "Secure" in session.headers["Set-Cookie"]
        with pytest.raises(ssl.SSLCertVerificationError):
            admin_api.securely(client(OTHERS), "GET", "/")


def test_tls_error_during_a_request_body_is_not_logged_as_a_bug(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    head = "POST /v1/session HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\n"
    with (
        TlsAdminApi(tmp_path, put(tmp_path, CA.issue_cert("127.0.0.1"))) as admin_api,
        socket.create_connection(("127.0.0.1", admin_api.port), WAIT_TIMEOUT_S) as sock,
        client().wrap_socket(sock.dup(), server_hostname="127.0.0.1") as secure,
    ):
        secure.sendall(f"{head}Content-Length: 9\r\nExpect: 100-continue\r\n\r\n".encode())
        assert secure.recv(1024).startswith(b"HTTP/1.1 100 ")
        sock.sendall(b"This is not a TLS record.")
        read_all(sock)
        assert admin_api.securely(client(), "GET", "/").status == 200
    assert not [each.getMessage() for each in caplog.records if each.levelname == "ERROR"]


def test_plain_http_on_the_tls_port_is_closed_silently(tmp_path: Path) -> None:
    with (
        TlsAdminApi(tmp_path, put(tmp_path, CA.issue_cert("127.0.0.1"))) as admin_api,
        socket.create_connection(("127.0.0.1", admin_api.port), WAIT_TIMEOUT_S) as sock,
    ):
        sock.sendall(b"GET /v1/status HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
        assert b"HTTP" not in read_all(sock)
        assert admin_api.securely(client(), "GET", "/").status == 200


def test_failed_handshakes_use_no_connection_slots(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "CONNECTIONS_MAX", 3)
    with TlsAdminApi(tmp_path, put(tmp_path, CA.issue_cert("127.0.0.1"))) as admin_api:
        for _ in range(4):
            with socket.create_connection(("127.0.0.1", admin_api.port), WAIT_TIMEOUT_S) as sock:
                sock.sendall(b"GET /v1/status HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
                assert b"HTTP" not in read_all(sock)

        assert admin_api.securely(client(), "GET", "/").status == 200


def test_stalled_handshake_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(connections.TLS_TIMEOUTS, "ssl_handshake_timeout", 0.2)
    with (
        TlsAdminApi(tmp_path, put(tmp_path, CA.issue_cert("127.0.0.1"))) as admin_api,
        socket.create_connection(("127.0.0.1", admin_api.port), WAIT_TIMEOUT_S) as sock,
    ):
        assert read_all(sock) == b""
        assert admin_api.securely(client(), "GET", "/").status == 200


def test_replaced_files_apply_from_the_next_handshake(tmp_path: Path) -> None:
    with TlsAdminApi(tmp_path, put(tmp_path, CA.issue_cert("127.0.0.1"))) as admin_api:
        put(tmp_path, OTHERS.issue_cert("127.0.0.1"))
        admin_api.run(admin_api.certificates.poll_files())

        assert admin_api.securely(client(OTHERS), "GET", "/").status == 200
        (tmp_path / "a.key").write_bytes(CA.issue_cert("x").private_key_pem.bytes())
        admin_api.run(admin_api.certificates.poll_files())
        assert admin_api.securely(client(OTHERS), "GET", "/").status == 200


def test_client_certificate_is_required_and_identifies_the_client(tmp_path: Path) -> None:
    tls = put(tmp_path, CA.issue_cert("127.0.0.1"))
    alice = CA.issue_cert("alice@example.org", common_name="alice")
    stranger = OTHERS.issue_cert("mallory@example.org", common_name="alice")
    with TlsAdminApi(tmp_path, tls, client_ca=str(tmp_path / "ca.pem")) as admin_api:
        for shows in (None, stranger):
            with pytest.raises((ssl.SSLError, ConnectionError)):
                admin_api.securely(client(shows=shows), "GET", "/")
        context = client(shows=alice)
        assert admin_api.securely(context, "GET", "/v1/status").status == 401
        response = admin_api.securely(context, "PATCH", FIRST, {"weight": 2}, **bearer("write"))

        assert response.status == 200
        token = author_of(admin_api)["token"]
        assert token.startswith("write (CN=alice,")


@pytest.mark.needs("openssl")
def test_certificate_request_names_the_ca(tmp_path: Path) -> None:
    tls = put(tmp_path, CA.issue_cert("127.0.0.1"))
    with TlsAdminApi(tmp_path, tls, client_ca=str(tmp_path / "ca.pem")) as admin_api:
        assert len(announced_cas(admin_api.port)) == 1


def test_admin_key_never_reaches_workers(tmp_path: Path) -> None:
    with TlsAdminApi(tmp_path, put(tmp_path, CA.issue_cert("127.0.0.1"))) as admin_api:
        store = admin_api.certificates
        assert store.current.parts == {}
        assert store.current.pairs == {}
        assert [each["used_by"] for each in store.status()] == [["admin"]]

        # If the files are invalid, the next controller starts with this controller's copy.
        again = CertificateStore(time.time, lambda: None)
        again.restore({"control/certificates": store.serialize()})
        (tmp_path / "a.pem").write_text("broken")
        admin_api.run(again.preload(admin_api.instance.config, lenient=True))
        again.activate(admin_api.instance.config)
        assert again.admin_tls_context(admin_api.instance.config) is not None


# --- CLI --------------------------------------------------------------------------------------


def lb_says(admin_api: TlsAdminApi, *words: str, **env: str) -> Result:
    named = {"LB_ADMIN": f"https://127.0.0.1:{admin_api.port}", **env}
    return CliRunner().invoke(lb, words, env=named, prog_name="lb")


@pytest.fixture
def nothing_set(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Isolate the tests from the user's own instance and config."""
    monkeypatch.chdir(tmp_path)
    for name in ("ADMIN", "CONFIG", "TOKEN", "TOKEN_FILE", "CA", "CERT", "KEY"):
        monkeypatch.delenv(f"LB_{name}", raising=False)


@pytest.mark.usefixtures("nothing_set")
def test_cli_sends_its_token(tmp_path: Path) -> None:
    with TlsAdminApi(tmp_path, put(tmp_path, CA.issue_cert("127.0.0.1"))) as admin_api:
        (tmp_path / "my.token").write_text(f"{TOKENS['read']}\n")
        ca = ("--ca", "ca.pem")

        assert lb_says(admin_api, "status").exit_code == 12
        assert lb_says(admin_api, "status", *ca).exit_code == 12
        assert lb_says(admin_api, "status", *ca, LB_TOKEN=TOKENS["read"]).exit_code == 0
        assert lb_says(admin_api, "status", LB_CA="ca.pem", LB_TOKEN_FILE="my.token").exit_code == 0
        waiting = lb_says(admin_api, "status", "--wait", "60s", *ca)
        drain = ("backend", "drain", "app", "127.0.0.1:9001", *ca)
        refused = lb_says(admin_api, *drain, LB_TOKEN=TOKENS["read"])

        assert waiting.exit_code == 12
        assert "this request requires a token" in waiting.stderr
        assert refused.exit_code == 12
        assert "role read" in refused.stderr


@pytest.mark.usefixtures("nothing_set")
def test_cli_presents_its_certificate(tmp_path: Path) -> None:
    tls = put(tmp_path, CA.issue_cert("127.0.0.1"))
    alice = CA.issue_cert("alice@example.org", common_name="alice")
    alice.private_key_and_cert_chain_pem.write_to_path(str(tmp_path / "alice.pem"))
    env = {"LB_TOKEN": TOKENS["write"], "LB_CA": "ca.pem"}
    drain = ("backend", "drain", "app", "127.0.0.1:9001")
    with TlsAdminApi(tmp_path, tls, client_ca=str(tmp_path / "ca.pem")) as admin_api:
        for words in (("status",), drain):
            anonymous = lb_says(admin_api, *words, **env)
            assert anonymous.exit_code == 12
            assert "LB_CERT" in anonymous.stderr
        assert lb_says(admin_api, *drain, **env, LB_CERT="alice.pem").exit_code == 0
        assert author_of(admin_api)["token"].startswith("write (CN=alice,")


def test_stalled_handshake_is_evicted_for_new_connections(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "CONNECTIONS_MAX", 8)
    with contextlib.ExitStack() as stack:
        admin_api = stack.enter_context(TlsAdminApi(tmp_path, put(tmp_path, CA.issue_cert("127.0.0.1"))))
        silent = [
            stack.enter_context(
                socket.create_connection(("127.0.0.1", admin_api.port), WAIT_TIMEOUT_S, ("127.0.0.9", 0))
            )
            for _ in range(20)
        ]
        response = admin_api.securely(client(), "GET", "/v1/status", **bearer("read"))
        assert response.status == 200
        assert silent[0].recv(1) == b"", "the oldest went at once"
