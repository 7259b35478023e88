"""TLS helpers: creating contexts, loading certificates from memory, and describing peers and alerts."""

import re
import ssl
from collections.abc import Iterable
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

from lb.net.openssl import UNAVAILABLE, load_ca_announcer, load_context_control, load_system_configurer
from lb.support.linux import create_memfd

HTTP2: Final = "h2"
ALPN: Final = ["http/1.1"]
# The default TLS 1.2 cipher suites of a server: forward secrecy and AEAD only, so no CBC (RFC 9325 4.2).
SERVER_CIPHERS: Final = "ECDHE+AESGCM:ECDHE+CHACHA20"
# The key exchange groups of a server. The second list is for a FIPS provider that lacks X25519 and X448.
_SERVER_GROUPS: Final = (b"X25519:P-256:X448:P-521:P-384", b"P-256:P-521:P-384")
_SET_GROUPS_LIST: Final = 92  # SSL_CTRL_SET_GROUPS_LIST in <openssl/ssl.h>
_SPECIAL: Final = frozenset(',+"\\<>;=')
_SHORT_NAMES: Final = {  # RFC 4514 3
    "commonName": "CN",
    "localityName": "L",
    "stateOrProvinceName": "ST",
    "organizationName": "O",
    "organizationalUnitName": "OU",
    "countryName": "C",
    "streetAddress": "STREET",
    "domainComponent": "DC",
    "userId": "UID",
}
# OpenSSL's text for an alert from the peer. Some alerts lack the word "alert".
_ALERT: Final = re.compile(r"\] (?:sslv3|ssl/tls|tlsv1|tlsv13) (?:alert )?([a-z ]*[a-z])")
_CHECK_CERT: Final = "the backend rejected the client certificate in the upstream's tls.cert"
_ADD_CERT: Final = "configure a client certificate with the upstream's tls.cert and tls.key"
_SET_SNI: Final = "if the backend requires a different SNI name, set the upstream's tls.server_name"
# The alerts with which a server rejects a client's certificate (RFC 8446 6.2), and hints for them.
CLIENT_CERT_ALERTS: Final = {
    "access_denied": _CHECK_CERT,
    "bad_certificate": f"{_CHECK_CERT}, or requires one",
    "certificate_expired": f"{_CHECK_CERT}: renew it",
    "certificate_required": _ADD_CERT,
    "certificate_revoked": _CHECK_CERT,
    "certificate_unknown": _CHECK_CERT,
    "handshake_failure": f"if the backend requires mTLS, {_ADD_CERT}",
    "unknown_ca": f"{_CHECK_CERT}: check that it trusts the CA and that the file has the whole chain",
    "unsupported_certificate": f"{_CHECK_CERT}: check that its extendedKeyUsage includes clientAuth",
}
_ALERT_HINTS: Final = {**CLIENT_CERT_ALERTS, "internal_error": _SET_SNI, "unrecognized_name": _SET_SNI}


def alert_name_from_error(error: BaseException | None) -> str:
    """
    Return the name (RFC 8446 6.2) of the peer's alert that caused an error, or "" if none did.
    """
    found = _ALERT.search(str(error))
    return found[1].replace(" ", "_") if found else ""


def alert_hint(alert: str) -> str:
    """Return advice for an alert from a backend, starting with "; ", or "" if there is none."""
    return f"; {_ALERT_HINTS[alert]}" if alert in _ALERT_HINTS else ""


def new_context(side: int) -> ssl.SSLContext:
    """
    Create a TLS context with Accord's defaults. `side` is ssl.PROTOCOL_TLS_CLIENT or _SERVER.

    `ssl.create_default_context` rejects CA certificates that lack extensions required by RFC 5280.
    Those from `openssl req -x509` lack some, and curl, nginx and browsers accept them, so strict
    verification is off.

    Each trusted certificate ends a chain, as in curl and Go. By default, OpenSSL demands a root, which the
    CA file of a Kubernetes cluster or a company's department may lack.
    """
    context = ssl.SSLContext(side)
    _use_system_policy(context)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if side == ssl.PROTOCOL_TLS_SERVER:
        context.set_ciphers(SERVER_CIPHERS)
        _disable_large_groups(context)
    return context


def _use_system_policy(context: ssl.SSLContext) -> None:
    """
    Use the cipher suites and the security level of OpenSSL and its config file, as curl and nginx do.

    Unlike Debian's, most builds of Python substitute their own, which exclude some older backends and
    override an operator's stricter policy.
    """
    try:
        configure = load_system_configurer()
    except UNAVAILABLE:
        return
    if context.protocol != ssl.PROTOCOL_TLS_SERVER:  # A server has its own list.
        context.set_ciphers("DEFAULT")
    configure(context)


def _disable_large_groups(context: ssl.SSLContext) -> None:
    """
    Accept only elliptic curves for the key exchange, if OpenSSL's defaults include large finite field groups.

    The client chooses the group, and the largest one costs the server as much as hundreds of handshakes.
    OpenSSL 3.5 has dropped those groups and added post-quantum ones, so its defaults are kept.
    """
    if ssl.OPENSSL_VERSION_INFO >= (3, 5):
        return
    try:
        control = load_context_control()
    except UNAVAILABLE:
        context.set_ecdh_curve("prime256v1")  # The ssl module can set only one. RFC 8446 9.1 requires P-256.
        return
    for groups in _SERVER_GROUPS:
        if control(context, _SET_GROUPS_LIST, groups):
            return


def load_client_cas(context: ssl.SSLContext, pem: bytes) -> None:
    """Trust these CAs, and name them so that clients can choose a certificate (RFC 8446 4.2.4)."""
    context.load_verify_locations(cadata=pem.decode())
    try:
        announce = load_ca_announcer()
    except UNAVAILABLE:
        return  # The names are only a hint, and the verification is the same without them.
    announce(context)


def set_server_ciphers(context: ssl.SSLContext, entries: Iterable[str]) -> None:
    """
    Select the TLS 1.2 cipher suites with the entries of an OpenSSL cipher list.

    Suites without encryption or without a server certificate are never selected.

    Raises:
        ssl.SSLError: The entries select no cipher suite.
    """
    context.set_ciphers(":".join((*entries, "!aNULL", "!eNULL")))


def usable_server_ciphers(entries: Iterable[str]) -> list[str]:
    """Return the TLS 1.2 cipher suites that a listener could negotiate with this cipher list."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        set_server_ciphers(context, entries)
    except ssl.SSLError:
        return []
    # The other key exchanges need DH parameters, a pre-shared key or a password.
    return [each["name"] for each in context.get_ciphers() if each["kea"] in ("kx-ecdhe", "kx-rsa")]


def client_context(
    *, verify: bool = True, ca_certs: bytes | None = None, pair: bytes = b""
) -> ssl.SSLContext:
    """
    Create a context for connecting to HTTP servers. For backends, use `backend_tls.backend_context`.

    Args:
        verify: Verify the server's certificate and name.
        ca_certs: The trusted CAs as PEM. None uses the system's CAs, and b"" trusts none.
        pair: A client certificate and key as PEM, presented if the server requests one.
    """
    context = new_context(ssl.PROTOCOL_TLS_CLIENT)
    if not verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    elif ca_certs is None:
        context.load_default_certs()
    elif ca_certs:
        # The parser rejects other characters, such as a byte order mark or those of a comment.
        context.load_verify_locations(cadata=ca_certs.decode("ascii", "ignore") or "\n")
    if pair:
        load_cert_and_key(context, pair)
    context.set_alpn_protocols(ALPN)
    return context


def load_cert_and_key(context: ssl.SSLContext, pem: bytes) -> None:
    """
    Load a certificate, its chain and its key from PEM data.

    The ssl module only reads files, so the data passes through a temporary memfd.

    Raises:
        ssl.SSLError: The data is invalid, the key does not match, or the key is encrypted. OpenSSL
            would otherwise prompt for the passphrase on the terminal.
    """
    fd = create_memfd("pem")
    with open(fd, "wb", buffering=0) as file:
        file.write(pem)
        context.load_cert_chain(f"/proc/self/fd/{fd}", password=_no_passphrase)


def format_subject_dn(subject: Iterable[Iterable[tuple[str, str]]]) -> bytes:
    """Format a subject as an RFC 4514 string: most specific part first, in header-safe ASCII."""
    parts = [
        "+".join(f"{_SHORT_NAMES.get(kind, kind)}={_escape_dn_value(value)}" for kind, value in each)
        for each in subject
    ]
    return ",".join(reversed(parts)).encode("ascii")


def format_sans(names: Iterable[tuple[str, object]]) -> tuple[str, ...]:
    """Format the `subjectAltName` of `getpeercert`, omitting names that have no standard text form."""
    found = []
    for kind, value in names:
        if kind in ("DNS", "URI", "email"):
            found.append(f"{kind}:{value}")
        elif kind == "IP Address":
            with suppress(ValueError):  # Its length is neither 4 nor 16 bytes.
                found.append(f"IP:{ip_address(str(value).strip())}")
    return tuple(found)


def _no_passphrase() -> bytes:
    return b""


def _escape_dn_value(value: str) -> str:
    """Escape a value (RFC 4514 2.4). Characters outside printable ASCII become hex UTF-8 bytes."""
    out = []
    for index, char in enumerate(value):
        outer = index in (0, len(value) - 1)
        if char in _SPECIAL or (char == " " and outer) or (char == "#" and index == 0):
            out.append(f"\\{char}")
        elif " " <= char <= "~":
            out.append(char)
        else:
            out.append("".join(f"\\{byte:02X}" for byte in char.encode()))
    return "".join(out)
