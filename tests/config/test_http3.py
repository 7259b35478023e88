"""The settings that turn on HTTP/3, and the combinations that are refused."""

import sys
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from config.harness import ConfigDir
from config.test_sites import SHOP, TWO_LISTENERS, write_certificate
from lb.net.quic_support import missing_http3_reason

BLOG = '[site.blog]\nhost = "blog.example.com"\nrespond.status = 200\n'
LISTENER = 'upstream.app.backends = "127.0.0.1:8000"\n[listener.web]\naddress = ":443"\nhttp3 = true\n'
ACME = 'tls.acme = "example.com"\n'


@pytest.fixture(autouse=True)
def _has_binding(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lb.config.sections.listeners.missing_http3_reason", lambda: "")


def listeners_with_http3(workdir: ConfigDir, text: str) -> list[str]:
    return [name for name, each in workdir.load(text).config.listener.items() if each.http3]


def test_a_site_turns_on_http3_for_the_implicit_listener(workdir: ConfigDir) -> None:
    assert listeners_with_http3(workdir, f"{BLOG}{SHOP}http3 = true") == ["https"]
    assert workdir.load(f"{BLOG}{SHOP}http3 = true").warnings == ()
    assert listeners_with_http3(workdir, f"{BLOG}{SHOP}") == []


def test_a_site_turns_on_http3_only_for_its_own_tls_listeners(workdir: ConfigDir) -> None:
    listeners = f'{TWO_LISTENERS}listener.c = {{ address = ":9443", tls = true, http3_port = 443 }}\n'

    assert listeners_with_http3(workdir, f'{listeners}{BLOG}{SHOP}http3 = true\nlistener = ["a", "c"]') == [
        "c"
    ]


@pytest.mark.parametrize(
    ("text", "line", "message"),
    [
        (LISTENER, 4, "http3 requires tls"),
        (f"{SHOP}tls = false\nhttp3 = true", 5, "http3 requires tls"),
        (f'{LISTENER}{ACME}client_auth = "request"\nclient_ca = "ca.pem"', 4, "would bypass client_auth"),
        (f'{LISTENER}{ACME}proxy_protocol = true\ntrusted_proxies = "::1"', 4, "has no PROXY protocol"),
        (LISTENER.replace(":443", "unix:/run/web.sock") + ACME, 4, "no effect on a Unix socket"),
        (LISTENER.replace("http3 = true", "http3_port = 443") + ACME, 4, "no effect without http3"),
        (f'{LISTENER}{ACME}protocol = "tcp"', 4, "http3"),
        (f"{BLOG}http3 = false\n{SHOP}http3 = true", 4, "listener.https serves HTTP/3 for all its sites"),
        (
            f'listener.b = {{ address = ":443", tls = true, http3 = false }}\n{SHOP}http3 = true',
            5,
            "listener.b.http3 is false",
        ),
        (
            'listener.b = { address = ":443", tls = true, proxy_protocol = true, trusted_proxies = "::1" }\n'
            f"{SHOP}http3 = true",
            5,
            "has no PROXY protocol",
        ),
    ],
)
def test_refused_combinations(workdir: ConfigDir, text: str, line: int, message: str) -> None:
    [problem] = workdir.errors(text)

    assert (problem.line, message in problem.message) == (line, True), problem


@pytest.mark.parametrize(
    ("text", "hint"),
    [
        (f"{SHOP}http3 = true\nhttp3_port = 443", "set http3_port in [listener.NAME]"),
        (LISTENER.replace("http3 = true", "http3_port = 443") + ACME, "remove it"),
    ],
)
def test_hint_for_a_misplaced_http3_port(workdir: ConfigDir, text: str, hint: str) -> None:
    [problem] = workdir.errors(text)

    assert hint in problem.hint


def test_without_the_binding_the_error_says_where_to_get_it(
    workdir: ConfigDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("lb.config.sections.listeners.missing_http3_reason", missing_http3_reason)
    monkeypatch.setitem(sys.modules, "lb.net.quic", None)

    [problem] = workdir.errors(f"{SHOP}http3 = true")

    assert (problem.line, "without HTTP/3" in problem.message) == (4, True), problem
    assert "ACCORD_HTTP3=1" in problem.hint


def test_without_gnutls_the_error_says_to_install_it(
    workdir: ConfigDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The standalone bundle has the binding, so the usual advice would not help."""
    reason = "the libraries for HTTP/3 cannot be loaded: libgnutls.so.30: cannot open shared object file"
    monkeypatch.setattr("lb.config.sections.listeners.missing_http3_reason", lambda: reason)

    [problem] = workdir.errors(f"{SHOP}http3 = true")

    assert "install GnuTLS" in problem.hint


def write_public_certificate(workdir: ConfigDir) -> str:
    """Write a certificate with the extension for Certificate Transparency, although its list is empty."""
    key, name, now = ec.generate_private_key(ec.SECP256R1()), x509.Name([]), datetime.now(UTC)
    proofs = x509.oid.ExtensionOID.PRECERT_SIGNED_CERTIFICATE_TIMESTAMPS
    cert = (
        x509.CertificateBuilder(name, name, key.public_key(), 1, now - timedelta(1), now + timedelta(1))
        .add_extension(x509.SubjectAlternativeName([x509.DNSName("example.com")]), critical=True)
        .add_extension(x509.UnrecognizedExtension(proofs, b"\x04\x02\0\0"), critical=False)
        .sign(key, hashes.SHA256())
    )
    setting, pem = write_certificate(workdir, "example.com"), serialization.Encoding.PEM
    workdir.write(cert.public_bytes(pem), "c.pem")
    workdir.write(
        key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()), "k.pem"
    )
    return setting


def test_check_warns_about_certificates_with_which_chromium_ignores_alt_svc(workdir: ConfigDir) -> None:
    def reasons(text: str) -> list[str]:
        return [each.split(", ")[1] for each in workdir.load(text).warnings]

    site, files = f"{SHOP}http3 = true\n", write_certificate(workdir, "example.com")
    private_acme = 'acme = { directory = "https://ca.internal/", ca = "c.pem" }\n'

    assert reasons(site + files) == [f"but {workdir.path}/c.pem is not from a public CA"]
    assert reasons(SHOP + files) == []
    assert reasons(site.replace("example.com", "a.test")) == ["but the certificate for a.test is self-signed"]
    assert reasons(private_acme + site) == ["but its certificates are from a private ACME CA"]
    assert reasons(site + write_public_certificate(workdir)) == []
