"""
Reads and validates the certificates, private keys and CA bundles that a config names.

Each error names the file and, where possible, how to fix it.
"""

from __future__ import annotations

import os
import ssl
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from hashlib import blake2b
from typing import Any, Final

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import AuthorityInformationAccessOID, NameOID

from lb.config.cross_checks import Finding
from lb.config.permission_hints import cure
from lb.config.schema import Certificate, Config, GroupTls
from lb.config.toml_positions import Path
from lb.errors import OperatorError
from lb.net.tls import load_pair
from lb.support.safe_open import excuse, read_named

BYTES_MAX: Final = 1024 * 1024  # Per file. A system CA bundle is about a quarter of this.
LOOK_AGAIN: Final = 0.25  # seconds between rereads of a mismatched certificate and key
# OpenSSL reasons for a key mismatch. The second occurs if only one of the two is RSA.
MISMATCHES: Final = frozenset({"KEY_VALUES_MISMATCH", "NO_CERTIFICATE_ASSIGNED"})


class BadCertificateError(OperatorError):
    """
    An unusable certificate, key or CA file.

    `key` is true if the key file is at fault. `match` is false if the key does not match the
    certificate.
    """

    def __init__(self, message: str, hint: str = "", *, key: bool = False, match: bool = True):
        super().__init__(message, hint)
        self.key = key
        self.match = match


@dataclass(frozen=True, slots=True)
class Pair:
    """
    A certificate and its private key. `starts` and `ends` are Unix times in seconds.

    `missing` names the issuer whose intermediate certificate the file lacks, if any.
    """

    digest: str
    names: tuple[str, ...]
    starts: float
    ends: float
    pem: bytes = field(repr=False)
    missing: str = ""


@dataclass(frozen=True, slots=True)
class Bundle:
    """A bundle of CA certificates."""

    digest: str
    pem: bytes = field(repr=False)


def read_pair(cert: str, key: str) -> Pair:
    """Read a certificate chain and its private key. Raises BadCertificateError."""
    chain, secret = _read(cert, key), _read(key, key=True)
    if b"ENCRYPTED" in secret:
        raise BadCertificateError(
            f"{key} is encrypted with a passphrase, which is not supported",
            f"decrypt it with `openssl pkey -in {os.path.basename(key)}`",
            key=True,
        )
    try:
        leaf, *others = x509.load_pem_x509_certificates(chain)
        missing = "" if others else _issuer_elsewhere(leaf)
        names, ends = _names(leaf), leaf.not_valid_after_utc.timestamp()
        starts = leaf.not_valid_before_utc.timestamp()
    except ValueError:
        raise BadCertificateError(f"{cert} contains no PEM certificate") from None
    except (x509.DuplicateExtension, x509.InvalidVersion, x509.UnsupportedGeneralNameType) as error:
        raise BadCertificateError(f"{cert} cannot be used: {error}") from None
    if b"PRIVATE KEY-----" not in secret:
        raise BadCertificateError(f"{key} contains no PEM private key", key=True)
    pem = chain.rstrip() + b"\n" + secret
    _fit(pem, cert, key)
    return Pair(_digest(pem), names, starts, ends, pem, missing)


def read_bundle(name: str) -> Bundle:
    """Read a PEM file of CA certificates. Raises BadCertificateError."""
    content = _read(name)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        found = x509.load_pem_x509_certificates(content)
        # Re-encode, because system bundles contain comments in arbitrary encodings.
        pem = "".join(ssl.DER_cert_to_PEM_cert(each.public_bytes(Encoding.DER)) for each in found)
        context.load_verify_locations(cadata=pem)
    except (ValueError, ssl.SSLError):
        raise BadCertificateError(f"{name} contains no PEM certificates") from None
    return Bundle(_digest(pem.encode()), pem.encode())


def pairs_of(config: Config) -> set[tuple[str, str]]:
    """Return the (certificate, key) paths for listeners, admin API, cluster and upstreams."""
    shown = {
        files for each in config.listener.values() for pair in each.tls for files in pair.files()
    }
    shown |= {(each.cert, each.key) for each in (config.admin.tls, group_tls(config)) if each}
    return shown | {
        (each.tls.cert, each.tls.key) for each in config.upstream.values() if each.tls.cert
    }


def group_tls(config: Config) -> GroupTls | None:
    """Return the cluster's mTLS settings, if any."""
    return config.cluster.tls if config.cluster else None


def check_certificates(
    config: Config, tree: Mapping[str, Any], patience: float, *, at_start: bool = False
) -> tuple[list[Finding], list[str]]:
    """
    Validate the config's certificate files and return (errors, warnings).

    Args:
        config: The validated config.
        tree: The config as written, used to locate errors.
        patience: Seconds to keep rereading a mismatched certificate and key. This blocks.
        at_start: Downgrade errors to warnings, except for `cluster.tls`, so that one bad file does
            not keep unrelated traffic from being served.
    """
    if at_start:
        wrong = list(_errors(config, tree))
        return (
            [Finding(path, each.message, each.hint)
             for path, each in wrong if path[:2] == ("cluster", "tls")],
            [f"{each.message}: {_place(path)} runs without this file until it can be loaded"
             for path, each in wrong if path[:2] != ("cluster", "tls")] + list(_oddities(config)),
        )  # fmt: skip
    until = time.monotonic() + patience
    while True:
        findings, hopeful = [], False
        for path, error in _errors(config, tree):
            findings.append(Finding(path, error.message, error.hint))
            hopeful |= not error.match
        if not hopeful or time.monotonic() >= until:
            return findings, list(_oddities(config)) if not findings else []
        time.sleep(LOOK_AGAIN)


def _errors(config: Config, tree: Mapping[str, Any]) -> Iterator[tuple[Path, BadCertificateError]]:
    for name, listener in config.listener.items():
        several = isinstance(tree.get("listener", {}).get(name, {}).get("tls"), list)
        for index, pair in enumerate(listener.tls):
            where: Path = ("listener", name, "tls", *([index] if several else []))
            try:
                _judge(pair)
            except BadCertificateError as error:
                yield (*where, "key" if error.key else "cert"), error
        if listener.client_ca:
            try:
                read_bundle(listener.client_ca)
            except BadCertificateError as error:
                yield ("listener", name, "client_ca"), error
    for path, cert, secret, authority, ca in _others(config):
        key = "cert"
        try:
            if cert:
                read_pair(cert, secret)
            key = authority
            if ca:
                read_bundle(ca)
        except BadCertificateError as error:
            yield (*path, "key" if error.key else key), error


def _judge(pair: Certificate) -> None:
    """Validate a listener certificate. ACME ones are skipped, as they may not exist yet."""
    if not pair.acme:
        read_pair(pair.cert, pair.key)


def _others(config: Config) -> Iterator[tuple[Path, str, str, str, str | None]]:
    """Yield (table path, cert, key, name of the CA setting, CA file) outside listeners."""
    if tls := config.admin.tls:
        yield ("admin", "tls"), tls.cert, tls.key, "", None
        yield ("admin",), "", "", "client_ca", config.admin.client_ca
    if group := group_tls(config):
        yield ("cluster", "tls"), group.cert, group.key, "ca", group.ca
    if config.cluster and (store := config.cluster.store_tls):
        yield ("cluster", "store_tls"), store.cert, store.key, "ca", store.ca
    yield ("acme",), "", "", "ca", config.acme.ca
    for name, upstream in config.upstream.items():
        where: Path = ("upstream", name, "tls")
        yield where, upstream.tls.cert, upstream.tls.key, "ca", upstream.tls.ca


def _oddities(config: Config) -> Iterator[str]:
    now = time.time()  # noqa: TID251  # certificate validity is in wall-clock time
    for cert, key in sorted(pairs_of(config)):
        try:
            pair = read_pair(cert, key)
        except BadCertificateError:
            continue  # Already reported by `_errors`.
        if pair.ends <= now:
            yield f"{cert} expired at {day_of(pair.ends)}, so clients will reject it: renew it"
        if pair.starts > now:
            yield f"{cert} is not valid yet according to this machine's clock"
        if pair.missing:
            yield (
                f"{cert} lacks the intermediate certificate of {pair.missing}, so clients such as"
                " curl and Java will reject it; use a file with the full chain, such as certbot's"
                " fullchain.pem"
            )
        if os.stat(key).st_mode & 0o007:
            yield f"{key} is world-readable: restrict it with `chmod o=`"
        tls = group_tls(config)
        if tls is None or (tls.cert, tls.key) != (cert, key):
            continue
        names = pair.names
        if config.node.name.lower() not in names:
            yield (
                f"{tls.cert} is issued for {', '.join(names) or 'no host name'}: other cluster"
                f' members will reject it for "{config.node.name}"'
            )


def _read(name: str, *beside: str, key: bool = False) -> bytes:
    """Return a file's content. `beside` are related files to include in a permissions hint."""
    try:
        content = read_named(name, BYTES_MAX)
    except OSError as error:
        raise BadCertificateError(
            f"{name}: {excuse(error)}", cure(error, name, *beside), key=key
        ) from None
    if len(content) > BYTES_MAX:
        raise BadCertificateError(f"{name} is larger than 1 MiB", key=key)
    return content


def _fit(pem: bytes, cert: str, key: str) -> None:
    try:
        load_pair(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), pem)
    except ssl.SSLError as error:
        if error.reason in MISMATCHES:
            raise BadCertificateError(
                f"private key {key} does not match certificate {cert}",
                "check the key, and that the certificate comes before its chain in the file",
                match=False,
            ) from None
        reason = (error.reason or "invalid PEM").replace("_", " ").lower()
        raise BadCertificateError(
            f"{cert} and {key} cannot be used: {reason}",
            'each "-----BEGIN" and "-----END" marker must be on its own line'
            if not error.reason
            else "",
        ) from None


def _names(leaf: x509.Certificate) -> tuple[str, ...]:
    """Return the DNS subject alternative names, or the common name if there is no SAN."""
    try:
        extension = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName)
    except x509.ExtensionNotFound:
        common = leaf.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
        return tuple(str(each.value).lower() for each in common[:1])
    return tuple(name.lower() for name in extension.value.get_values_for_type(x509.DNSName))


def _issuer_elsewhere(leaf: x509.Certificate) -> str:
    """
    Return the issuer's name if the certificate has an HTTP caIssuers URL, as public ones do.

    A Windows enterprise CA gives an LDAP URL instead, and its clients already trust it.
    """
    try:
        access = leaf.extensions.get_extension_for_class(x509.AuthorityInformationAccess).value
    except x509.ExtensionNotFound:
        return ""
    on_the_web = any(
        each.access_method == AuthorityInformationAccessOID.CA_ISSUERS
        and str(each.access_location.value).startswith("http")
        for each in access
    )
    return f'"{leaf.issuer.rfc4514_string()}"' if on_the_web else ""


def _digest(content: bytes) -> str:
    return blake2b(content, digest_size=16).hexdigest()


def day_of(when: float) -> str:
    """Format a Unix time as a UTC date and time."""
    return datetime.fromtimestamp(when, UTC).strftime("%Y-%m-%d %H:%M UTC")


def _place(path: Path) -> str:
    return ".".join(map(str, path[:2]))
