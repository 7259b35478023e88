"""
Keeps a valid certificate for a name that an edit hands to ACME, until the CA has issued its replacement.

Such a stand-in is a copy in the data directory, so it survives a restart and the removal of the original.
For a name in the config, it takes the place of the ACME certificate's files. It lacks their line with the
CA's URL, so an order is due at once. Runtime names can be added later, and thousands can share a wildcard,
so workers look up their stand-ins in a separate directory. The functions block.
"""

import logging
import os
import re
import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

from lb.config.files.certificates import BadCertificateError, CertKeyPair, read_cert_and_key
from lb.config.values.addresses import is_host_name
from lb.errors import error_reason
from lb.http.routes.host_patterns import wildcard_for
from lb.storage.atomic_file import AtomicFileIo, CorruptFileError, NotDurableError, encode_checksummed
from lb.storage.data_dir import DIRECTORY_MODE
from lb.storage.data_format import DATA_FORMAT
from lb.support.host_shards import (
    REMOVED,
    acme_directory_in,
    certificate_path,
    stand_in_directory,
    stand_in_path,
)
from lb.support.lazy_import import LazyModule

if TYPE_CHECKING:
    from cryptography import exceptions, x509
    from cryptography.hazmat.primitives import serialization
else:  # A config without TLS never needs these.
    exceptions = LazyModule("cryptography.exceptions")
    serialization = LazyModule("cryptography.hazmat.primitives.serialization")
    x509 = LazyModule("cryptography.x509")

log = logging.getLogger(__name__)

SERVED_FILE: Final = "listener-certificates.json"
STAND_INS_MAX: Final = 50_000  # For runtime names. Beyond that, those that expire first are deleted.
KEY_MARKER: Final = b"-----BEGIN PRIVATE KEY-----"

FilePair = tuple[str, str]

_HEADER: Final = re.compile(rb"# stand-in for (\S+)\n")
_writing: Final = threading.RLock()  # A reload and an order may write the files of one name.


def stand_in_name(pem: bytes) -> str:
    """Return the name for which a certificate stands in, or "" if it is not a stand-in."""
    header = _HEADER.match(pem)
    return header[1].decode(errors="replace") if header else ""


def limit_to_own_name(pair: CertKeyPair) -> CertKeyPair:
    """Keep a stand-in from being served for its other names, which may have their own certificates."""
    name = stand_in_name(pair.pem)
    return replace(pair, names=(name,)) if name else pair


def write_cert_and_key(cert: str, key: str, pem: bytes) -> None:
    """Replace the key, then the certificate. A reader in between sees a mismatched pair."""
    chain, mark, secret = pem.partition(KEY_MARKER)
    with _writing:
        Path(cert).parent.mkdir(DIRECTORY_MODE, exist_ok=True)
        AtomicFileIo().replace(Path(key), mark + secret)
        AtomicFileIo().replace(Path(cert), chain)


def record_served_files(data_dir: str, files: Iterable[FilePair]) -> None:
    """Record the listeners' certificates, in case the config is edited while the instance is stopped."""
    path, data = Path(data_dir, SERVED_FILE), encode_checksummed(DATA_FORMAT, sorted(files))
    try:
        if AtomicFileIo().read(path) != data:
            AtomicFileIo().replace(path, data)
    except (OSError, NotDurableError) as error:
        log.warning("cannot write %s: %s", path, error_reason(error))


def read_served_files(data_dir: str) -> list[FilePair]:
    """Return what `record_served_files` has last recorded."""
    path = Path(data_dir, SERVED_FILE)
    try:
        return [(cert, key) for cert, key in AtomicFileIo().read_checksummed(path, DATA_FORMAT) or ()]
    except (OSError, CorruptFileError, TypeError, ValueError) as error:
        log.warning("ignoring %s: %s", path, error_reason(error))
        return []


def read_pair(cert: str, key: str) -> CertKeyPair | None:
    """Return a certificate with its key, or None if the files are missing or unusable."""
    try:
        return read_cert_and_key(cert, key) if os.path.exists(cert) else None
    except BadCertificateError:
        return None


class StandIns:
    """
    Stores the stand-ins for one new config. Its methods raise BadCertificateError and disk errors.

    Args:
        dropped: The certificates that the listeners have served, and that the new config lacks.
        now: Unix time.
    """

    def __init__(self, data_dir: str, dropped: Iterable[CertKeyPair], now: float) -> None:
        self._directory = acme_directory_in(data_dir)
        self._now = now
        self._dropped: dict[str, CertKeyPair] = {}  # For each name, the one that is valid for longest.
        for pair in sorted(filter(self._is_valid, dropped), key=lambda each: each.not_after):
            self._dropped |= dict.fromkeys(pair.names, pair)

    def provide_for(self, name: str, files: FilePair, current: CertKeyPair | None) -> bool:
        """Store a stand-in in the `files` of a config's name, if it needs one. Return whether it has one."""
        if not self._is_replaceable(current):
            return False
        best = max(filter(self._is_valid, self._candidates(name)), key=_expiry, default=None)
        if best is None or _expiry(best) <= _expiry(current):
            return False
        with _writing:
            if self._is_replaceable(read_pair(*files)):  # Otherwise an order has just been completed.
                write_cert_and_key(*files, _as_stand_in(name, best))
        return True

    def keep_for_runtime_names(self, served: Mapping[str, CertKeyPair]) -> None:
        """Store the dropped certificates, except for names that `served` has a valid certificate for."""
        for name, pair in self._dropped.items():
            # The name becomes part of a path.
            if not is_host_name(name.removeprefix("*.")) or self._is_valid(served.get(name)):
                continue
            path = Path(stand_in_path(self._directory, name))
            if _expiry(read_pair(str(path), str(path))) < pair.not_after:
                for directory in reversed(path.parents[:2]):
                    directory.mkdir(DIRECTORY_MODE, exist_ok=True)
                AtomicFileIo().replace(path, _as_stand_in(name, pair))
                os.utime(path, (pair.not_after, pair.not_after))  # So `remove_expired` parses nothing.
                self._remove_expired_own_files(name)

    def remove_expired(self) -> None:
        """Delete the runtime names' stand-ins that have expired, or that exceed the limit."""
        with suppress(OSError):  # The directory is usually missing, and the next reload tries again.
            paths = Path(stand_in_directory(self._directory)).iterdir()
            by_expiry = sorted(((path.stat().st_mtime, path) for path in paths), reverse=True)
            for index, (expires_at, path) in enumerate(by_expiry):
                if expires_at <= self._now or index >= STAND_INS_MAX:
                    path.unlink()

    def _remove_expired_own_files(self, name: str) -> None:
        """Workers prefer a runtime name's own file, which is not renewed while the config covers the name."""
        paths: Iterable[str] = [certificate_path(self._directory, name)]
        if name.startswith("*."):
            paths = map(str, Path(self._directory).glob(f"hosts/*/{name}.pem"))
        for path in paths:
            if (own := read_pair(path, path)) and own.not_after <= self._now:
                Path(path).unlink(missing_ok=True)

    def _candidates(self, name: str) -> Iterator[CertKeyPair]:
        covering = dict.fromkeys((name, wildcard_for(name)))
        yield from (self._dropped[each] for each in covering if each in self._dropped)
        own = certificate_path(self._directory, name)
        for path in (own, own + REMOVED, *(stand_in_path(self._directory, each) for each in covering)):
            if (pair := read_pair(path, path)) and not covering.keys().isdisjoint(pair.names):
                yield pair

    def _is_replaceable(self, pair: CertKeyPair | None) -> bool:
        return pair is None or pair.not_after <= self._now or bool(stand_in_name(pair.pem))

    def _is_valid(self, pair: CertKeyPair | None) -> bool:
        return pair is not None and pair.not_before <= self._now < pair.not_after


def _expiry(pair: CertKeyPair | None) -> float:
    return pair.not_after if pair else 0.0


def _as_stand_in(name: str, pair: CertKeyPair) -> bytes:
    """Return the chain and the key in the form of Accord's own files, which backups require."""
    pem = serialization.Encoding.PEM
    try:
        chain = b"".join(each.public_bytes(pem) for each in x509.load_pem_x509_certificates(pair.pem))
        # OpenSSL has accepted the pair, and a second check of an RSA key is slow.
        key = serialization.load_pem_private_key(pair.pem, None, unsafe_skip_rsa_key_validation=True)
    except (ValueError, exceptions.UnsupportedAlgorithm) as error:
        raise BadCertificateError(
            f"the certificate for {name} cannot be copied: {error}",
            "remove the name from the config in one reload, and add it again in the next",
        ) from None
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return f"# stand-in for {name}\n".encode() + chain + secret
