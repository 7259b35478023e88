"""
Derives the ACME account key, and a key for sharing certificates, from one secret.

The CA may send an HTTP-01 challenge to any member, and the response must contain the thumbprint of
the account key. Every member therefore derives the same key, and no key has to be exchanged.
Thumbprints are public, so the derivation uses scrypt to make guessing the secret expensive.
"""

import base64
import hashlib
import json
import logging
import os
import secrets
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Final

from lb.config.sections.schema import Config
from lb.errors import error_reason
from lb.storage.atomic_file import AtomicFileIo, NotDurableError
from lb.storage.data_dir import DIRECTORY_MODE
from lb.support.lazy_import import LazyModule

if TYPE_CHECKING:
    from cryptography import exceptions
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.ciphers import aead
    from cryptography.hazmat.primitives.kdf import hkdf
else:  # A config without ACME never needs these.
    exceptions = LazyModule("cryptography.exceptions")
    hashes = LazyModule("cryptography.hazmat.primitives.hashes")
    serialization = LazyModule("cryptography.hazmat.primitives.serialization")
    ec = LazyModule("cryptography.hazmat.primitives.asymmetric.ec")
    aead = LazyModule("cryptography.hazmat.primitives.ciphers.aead")
    hkdf = LazyModule("cryptography.hazmat.primitives.kdf.hkdf")

log = logging.getLogger(__name__)

SALT: Final = b"accord acme 1"
SCRYPT_N: Final = 2**15  # scrypt N. With r=8 it needs 32 MiB.
SCRYPT_P: Final = 3  # scrypt p. A derivation takes about 0.25 s.
MEMORY_MAX: Final = 64 << 20
# Order of the P-256 curve.
CURVE_ORDER: Final = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
NONCE_BYTES: Final = 12
SEEDS_MAX: Final = 4  # Cache size: covers the active config and a candidate that may be rejected.


class AcmeAccount:
    """The keys derived from one seed. The constructor blocks while scrypt runs."""

    def __init__(self, seed: bytes) -> None:
        root = hashlib.scrypt(seed, salt=SALT, n=SCRYPT_N, r=8, p=SCRYPT_P, maxmem=MEMORY_MAX)
        # 64 extra bits make the modulo bias negligible (FIPS 186-5 A.2.1).
        number = int.from_bytes(_hkdf_expand(root, b"account key", 40)) % (CURVE_ORDER - 1) + 1
        key = ec.derive_private_key(number, ec.SECP256R1())
        point = key.public_key().public_numbers()
        jwk = {
            "crv": "P-256",
            "kty": "EC",
            "x": _encode_coordinate(point.x),
            "y": _encode_coordinate(point.y),
        }
        text = json.dumps(jwk, separators=(",", ":"), sort_keys=True)  # RFC 7638
        self.thumbprint = _base64url(hashlib.sha256(text.encode()).digest())
        self.pem = key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        ).decode()
        self._cipher = aead.AESGCM(_hkdf_expand(root, b"certificates", 32))

    def encrypt(self, content: bytes, name: str) -> str:
        """Encrypt `content` for other members, with the hostname `name` as associated data."""
        nonce = os.urandom(NONCE_BYTES)
        return _base64url(nonce + self._cipher.encrypt(nonce, content, name.encode()))

    def decrypt(self, text: str, name: str) -> bytes | None:
        """Decrypt the result of `encrypt`. Return None if the secret or the hostname differs."""
        try:
            data = base64.urlsafe_b64decode(text + "==")
            return self._cipher.decrypt(data[:NONCE_BYTES], data[NONCE_BYTES:], name.encode())
        except ValueError, exceptions.InvalidTag:
            return None


def acme_account_for(config: Config) -> AcmeAccount | None:
    """
    Return the config's ACME account, or None if it uses no ACME or no secret is available.

    The first call for a secret blocks. The result is then cached.
    """
    entries = (entry for listener in config.listener.values() for entry in listener.tls)
    directory = next((entry.directory for entry in entries if entry.uses_acme), None)
    if directory is None:
        return None
    if config.acme.secret:
        return _cached_account(config.acme.secret.encode())
    if config.cluster is not None:
        return _cached_account(config.cluster.secret[0].encode()) if config.cluster.secret else None
    try:
        return _cached_account(_load_or_create_seed(directory))
    except (OSError, NotDurableError) as error:
        log.error("cannot request ACME certificates: %s: %s", directory, error_reason(error))
        return None


def is_derived_from_cluster_secret(config: Config) -> bool:
    """Return whether the account belongs to the cluster alone, and so follows a rotation of its secret."""
    return config.cluster is not None and bool(config.cluster.secret) and not config.acme.secret


def second_account_for(config: Config) -> AcmeAccount | None:
    """Return the keys from the second cluster secret, which may own the account. This blocks likewise."""
    listed = config.cluster.secret if config.cluster and is_derived_from_cluster_secret(config) else ()
    return _cached_account(listed[1].encode()) if len(listed) > 1 and acme_account_for(config) else None


_cached_account = lru_cache(maxsize=SEEDS_MAX)(AcmeAccount)


@lru_cache(maxsize=SEEDS_MAX)
def _load_or_create_seed(directory: str) -> bytes:
    """Return the secret of a standalone instance, generating and storing it on first use."""
    path, disk = Path(directory, "account.secret"), AtomicFileIo()
    path.parent.mkdir(DIRECTORY_MODE, exist_ok=True)
    seed = disk.read(path)
    if not seed:
        seed = secrets.token_hex(32).encode()
        disk.replace(path, seed)
    return seed


def _hkdf_expand(root: bytes, purpose: bytes, length: int) -> bytes:
    return hkdf.HKDFExpand(hashes.SHA256(), length, purpose).derive(root)


def _encode_coordinate(value: int) -> str:
    return _base64url(value.to_bytes(32))


def _base64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()
