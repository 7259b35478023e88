"""Recognises what is wrong with a file that should have a certificate chain or a key in PEM format."""

import os
import re
from codecs import BOM_UTF8
from typing import TYPE_CHECKING, Final

from lb.support.lazy_import import LazyModule
from lb.support.text_files import NOT_UTF8

if TYPE_CHECKING:
    from cryptography import x509
else:
    x509 = LazyModule("cryptography.x509")

_BEGIN: Final = re.compile(rb"-----BEGIN (?:X509 )?CERTIFICATE-----")
# OpenSSL skips a block that does not start its line, except after the mark of a file that was appended.
_BEFORE_BLOCK: Final = (b"\n", b"-----\n" + BOM_UTF8, b"-----\r\n" + BOM_UTF8)
_DER_SEQUENCE: Final = b"\x30"


def has_issuer(leaf: x509.Certificate, others: list[x509.Certificate], pem: bytes) -> bool:
    """Whether clients receive the issuer of `leaf`, given the further certificates in the file `pem`."""
    starts = [found.start() for found in _BEGIN.finditer(pem)][1:]
    blocks = zip(others, starts, strict=False)
    sent = (each for each, start in blocks if pem.endswith(_BEFORE_BLOCK, 0, start))
    return any(each.subject == leaf.issuer and _may_have_signed(each, leaf) for each in sent)


def _may_have_signed(issuer: x509.Certificate, leaf: x509.Certificate) -> bool:
    """Compare the key identifiers, because a CA can keep its name when it changes its key."""
    try:
        wanted = leaf.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value.key_identifier
        found = issuer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value.digest
    except x509.ExtensionNotFound, x509.DuplicateExtension, x509.UnsupportedGeneralNameType, ValueError:
        return True  # The name has to suffice.
    return wanted in (None, found)


def conversion_hint(name: str, content: bytes, command: str = "x509") -> str:
    """Say what a file has instead, and how to convert it. `command` is OpenSSL's for the expected kind."""
    file = os.path.basename(name)
    if b"-----BEGIN" not in content and content.startswith(_DER_SEQUENCE):
        return (
            f"it is binary, so convert it: DER with `openssl {command} -inform der -in {file}`,"
            f" or PKCS #12 (.pfx) with `openssl pkcs12 -nodes -in {file}`"
        )
    if b"\0" in content:
        return NOT_UTF8
    if b"BEGIN PKCS7" in content:
        return f"it is a PKCS #7 bundle, so convert it with `openssl pkcs7 -print_certs -in {file}`"
    if b"CERTIFICATE REQUEST-----" in content:
        return "it is a signing request, which is only used to order a certificate"
    if command == "x509" and b"PRIVATE KEY-----" in content and not _BEGIN.search(content):
        return "it has only a private key; check whether cert and key are swapped"
    return ""
